//! Reports the proxy's traffic: access and failure logs, request metrics, and the load that drives
//! autoscaling.

pub mod access_log;
pub mod busy;
pub mod failure_log;
pub mod load;
pub mod reporter;
pub mod traffic;
