//! Requests that are forwarded to a node, a pod or a Service.

pub(crate) mod kubelet;
mod links;
pub(crate) mod log_search;
pub(crate) mod node_proxy;
pub(crate) mod node_shares;
pub(crate) mod node_volumes;
mod path;
pub(crate) mod pod_network;
pub(crate) mod pod_proxy;
mod volume_jobs;
pub(crate) mod websocket;
