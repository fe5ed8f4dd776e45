//! The ways in which requests arrive: over HTTPS, over gRPC, and from callers in this process.

pub mod grpc;
pub mod housekeeping;
pub mod internal;
pub mod listener;
