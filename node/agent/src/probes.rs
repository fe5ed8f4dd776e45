//! Probe and lifecycle hook handlers: exec, HTTP, TCP and gRPC.

pub(crate) mod client;
pub(crate) mod grpc_health;
pub(crate) mod handler;
pub(crate) mod insecure_tls;
