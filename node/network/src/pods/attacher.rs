//! The operations on the built-in network that a pod's sandbox needs.

use std::path::Path;

use async_trait::async_trait;
use caravel_net::Cidrs;

use crate::pods::{Attached, NetworkError, PodNetwork};

/// A [`PodNetwork`] or its fake.
#[async_trait]
pub trait Attacher: Send + Sync {
    /// Returns this node's pod CIDRs.
    fn ranges(&self) -> Cidrs;
    /// Connects the pod's network namespace and returns its addresses. It is idempotent.
    async fn attach(&self, netns: &Path, uid: &str) -> Result<Attached, NetworkError>;
    /// Disconnects the pod and releases its addresses. An unknown pod is not an error.
    async fn detach(&self, uid: &str) -> Result<(), NetworkError>;
    /// Lists the allocated addresses by pod UID, including those allocated before the daemon
    /// restarted.
    async fn addresses(&self) -> Vec<(String, Attached)>;
}

#[async_trait]
impl Attacher for PodNetwork {
    fn ranges(&self) -> Cidrs {
        Self::ranges(self)
    }

    async fn attach(&self, netns: &Path, uid: &str) -> Result<Attached, NetworkError> {
        Self::attach(self, netns, uid).await
    }

    async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        Self::detach(self, uid).await
    }

    async fn addresses(&self) -> Vec<(String, Attached)> {
        Self::addresses(self).await
    }
}
