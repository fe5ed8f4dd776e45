//! The integration tests of the API server. They are modules of one binary, so that it is linked
//! only once.
#![allow(clippy::disallowed_methods)]

mod access;
mod forwarding;
mod grpc;
mod limits;
mod metrics;
mod reading;
mod requests;
#[path = "../../../registry/tests/support/samples.rs"]
mod samples;
mod server;
mod support;
mod writing;
