//! Requests that are forwarded to a node, a pod or a Service.

mod links;
pub(crate) mod node_proxy;
mod path;
pub(crate) mod pod_proxy;
pub(crate) mod websocket;
