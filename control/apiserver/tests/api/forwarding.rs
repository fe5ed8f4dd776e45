//! Tests of requests that the API server passes to another server, a node or a pod.

pub mod aggregation;
pub mod computed;
pub mod stock_kubelet;
