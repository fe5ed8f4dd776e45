//! Requests that are forwarded to a node, a pod or a Service.

pub(crate) mod kubelet;
mod links;
pub(crate) mod node_proxy;
mod node_requests;
pub(crate) mod node_shares;
pub(crate) mod node_volumes;
mod path;
pub(crate) mod pod_network;
pub(crate) mod pod_proxy;
pub(crate) mod websocket;
