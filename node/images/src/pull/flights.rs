//! Deduplicates concurrent pulls of the same image with the same credentials ("single flight").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::OnceCell;

use crate::image::Image;
use crate::mutex::lock;
use crate::pull::credentials::Credential;
use crate::sharing::Origin;

/// The kubelet's `reason` for a container that is waiting for its image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    InvalidImageName,
    ErrImagePull,
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InvalidImageName => "InvalidImageName",
            Self::ErrImagePull => "ErrImagePull",
        }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct PullError {
    pub reason: Reason,
    pub message: String,
}

#[derive(Clone, Debug)]
pub struct Pulled {
    pub image: Image,
    /// Where the layers that this pull downloaded came from.
    pub origins: BTreeSet<Origin>,
    /// The name of the node that resolved the tag to an image, or `None` if a registry did.
    pub resolved_by: Option<String>,
}

/// The key by which equal pulls are recognized: the image's name, the credentials, and whether the whole image
/// may come from other nodes if the registry fails.
type Key = (String, Vec<Credential>, bool);
type Outcome = Result<Pulled, PullError>;

#[derive(Default)]
pub(crate) struct Flights(Mutex<BTreeMap<Key, Weak<OnceCell<Outcome>>>>);

impl Flights {
    /// Runs `pull`, or waits for the result of a running pull with the same key. If the running
    /// pull is cancelled, one of the waiting callers runs its own `pull`.
    pub async fn join(&self, key: Key, pull: impl Future<Output = Outcome>) -> Outcome {
        let cell = self.cell(key);
        cell.get_or_init(|| pull).await.clone()
    }

    fn cell(&self, key: Key) -> Arc<OnceCell<Outcome>> {
        let mut flights = lock(&self.0);
        flights.retain(|_, cell| cell.upgrade().is_some_and(|cell| !cell.initialized()));
        let entry = flights.entry(key).or_default();
        let cell = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&cell);
        cell
    }
}
