//! Where a request goes, and within which limits.

use std::sync::Arc;
use std::time::Duration;

use crate::backend_tls::BackendTls;
use crate::upstreams::Upstream;

pub(crate) struct Destination {
    pub upstream: Arc<Upstream>,
    pub tls: Option<BackendTls>,
    /// Whether the pods get HTTP/2, whatever their Service says.
    pub is_grpc: bool,
    pub max_body: u64,
    /// The longest silence of the backend, or of either side in the middle of a body.
    pub timeout: Duration,
}
