//! Makes Services and host ports reachable on this node, as kube-proxy does, and announces load balancer addresses.

pub(crate) mod announcements;
mod busy_ports;
mod health_ports;
pub(crate) mod local;
pub(crate) mod rules;
