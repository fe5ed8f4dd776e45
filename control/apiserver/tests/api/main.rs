//! The integration tests of the API server. They are modules of one binary, so that it is linked
//! only once.
#![allow(clippy::disallowed_methods)]

mod admission;
mod aggregation;
mod allocations;
mod apply;
mod ask;
mod audit;
mod bootstrap_tokens;
mod cached_updates;
mod computed;
mod costs;
mod earlier_releases;
mod fan_out;
mod faults;
mod go_keys;
mod grpc;
mod indexes;
mod kinds;
mod leases;
mod loose_names;
mod metrics;
mod node_feed;
mod ownership;
mod policies;
mod protobuf;
mod requests;
mod revocation;
mod rights;
#[path = "../../../registry/tests/support/samples.rs"]
mod samples;
mod served;
mod server;
mod shares;
mod stock_kubelet;
mod verbs;
mod writes;
