//! Requests that the API server passes on: to an aggregated API server, a node, a pod or a Service.

pub mod aggregation;
pub mod proxy;
