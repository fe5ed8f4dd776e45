//! The port of a Service that a route has chosen for a request.

use std::sync::Arc;

use crate::pool::backend_tls::BackendTls;
use crate::routing::upstreams::UpstreamSlot;
use crate::telemetry::traffic::Counter;

pub(crate) struct Destination<'a> {
    /// The current pods behind the port.
    pub upstream: &'a UpstreamSlot,
    /// The request metrics of this route and Service.
    pub counter: &'a Arc<Counter>,
    pub tls: Option<BackendTls>,
    /// Whether to use HTTP/2 to the pods, regardless of the Service's `appProtocol`.
    pub is_grpc: bool,
    /// Identifies the Service in an affinity cookie.
    pub affinity_key: u64,
}
