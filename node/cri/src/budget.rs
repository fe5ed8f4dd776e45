//! Limits the memory of responses that clients have not read yet, for each connection and in total.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limits in bytes. The one for a connection is the largest message that Kubernetes' CRI client accepts.
pub(crate) const OF_CONNECTION: usize = 16 << 20;
pub(crate) const OF_ALL: usize = 64 << 20;
/// A response up to this size is not counted, so that it is sent even when others have used up the budget.
pub(crate) const SMALL: usize = 16 << 10;

#[derive(Clone)]
pub struct Budget {
    all: Arc<Semaphore>,
    own: Arc<Semaphore>,
}

struct Held {
    bytes: Bytes,
    _permits: [OwnedSemaphorePermit; 2],
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(OF_ALL)),
            own: Arc::new(Semaphore::new(OF_CONNECTION)),
        }
    }
}

impl Budget {
    /// Returns a budget with its own per-connection limit, which shares the total limit with this one.
    #[must_use]
    pub fn for_another_connection(&self) -> Self {
        Self {
            all: self.all.clone(),
            own: Arc::new(Semaphore::new(OF_CONNECTION)),
        }
    }

    /// Wraps `bytes` so that they count against the budget until they are written or dropped. Returns `None` if they do not fit.
    pub fn hold(&self, bytes: Bytes) -> Option<Bytes> {
        if bytes.len() <= SMALL {
            return Some(bytes);
        }
        let length = u32::try_from(bytes.len()).ok()?;
        let take = |pool: &Arc<Semaphore>| pool.clone().try_acquire_many_owned(length).ok();
        let _permits = [take(&self.own)?, take(&self.all)?];
        Some(Bytes::from_owner(Held { bytes, _permits }))
    }
}
