//! Limits the memory of CRI responses that clients have not read yet, for each connection and in
//! total.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limit for one connection, in bytes. It is the largest message that Kubernetes' CRI client
/// accepts.
pub(crate) const CONNECTION_LIMIT: usize = 16 << 20;
/// The limit for all connections together, in bytes.
pub(crate) const TOTAL_LIMIT: usize = 64 << 20;
/// A response up to this size is not counted, so that it is sent even when large responses have
/// used up the budget.
pub(crate) const MAX_UNCOUNTED_BYTES: usize = 16 << 10;

/// The memory that one connection may still use. Each permit stands for one byte.
#[derive(Clone)]
pub struct Budget {
    total: Arc<Semaphore>,
    connection: Arc<Semaphore>,
}

/// A response that returns its permits when it is dropped.
struct CountedResponse {
    bytes: Bytes,
    _permits: [OwnedSemaphorePermit; 2],
}

impl AsRef<[u8]> for CountedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            total: Arc::new(Semaphore::new(TOTAL_LIMIT)),
            connection: Arc::new(Semaphore::new(CONNECTION_LIMIT)),
        }
    }
}

impl Budget {
    /// Returns a budget that has a new per-connection limit, and shares the total limit with
    /// `self`.
    #[must_use]
    pub fn for_another_connection(&self) -> Self {
        Self {
            total: self.total.clone(),
            connection: Arc::new(Semaphore::new(CONNECTION_LIMIT)),
        }
    }

    /// Wraps `bytes` so that they count against the budget until they are written or dropped. Returns `None` if they do not fit.
    pub fn hold(&self, bytes: Bytes) -> Option<Bytes> {
        if bytes.len() <= MAX_UNCOUNTED_BYTES {
            return Some(bytes);
        }
        let length = u32::try_from(bytes.len()).ok()?;
        let take = |pool: &Arc<Semaphore>| pool.clone().try_acquire_many_owned(length).ok();
        let _permits = [take(&self.connection)?, take(&self.total)?];
        Some(Bytes::from_owner(CountedResponse { bytes, _permits }))
    }
}
