//! Where a request goes, and within which limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use crate::backend_tls::BackendTls;
use crate::hold::{Queue, Refusal};
use crate::pool::Pool;
use crate::traffic::Counter;
use crate::upstreams::Upstream;

pub(crate) struct Destination {
    pub upstream: Arc<Upstream>,
    pub counter: Arc<Counter>,
    pub tls: Option<BackendTls>,
    /// Whether the pods get HTTP/2, whatever their Service says.
    pub is_grpc: bool,
    pub max_body: u64,
    /// The longest silence of the backend, or of either side in the middle of a body.
    pub timeout: Duration,
}

impl Destination {
    /// Whether a request has to wait until the Service has a pod that listens.
    pub fn is_asleep(&self) -> bool {
        let upstream = &self.upstream;
        upstream.can_sleep
            && (upstream.addresses.is_empty() || !upstream.load.is_listening.load(SeqCst))
    }

    /// The pods, once the Service is awake.
    pub async fn wake(
        &self,
        queue: &Queue,
        pool: &Pool,
        namespace: &str,
    ) -> Result<Arc<[SocketAddr]>, Refusal> {
        let accepts = |pods: Arc<[SocketAddr]>| async move {
            pool.open(namespace, &pods, None).await.is_ok()
        };
        queue.hold(&self.upstream.load, self.timeout, accepts).await
    }
}
