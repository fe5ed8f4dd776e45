//! Probe and lifecycle hook handlers: exec, HTTP, TCP and gRPC.

pub(crate) mod grpc_health;
pub(crate) mod handler;
