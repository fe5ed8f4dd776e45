//! Limits how much of the proxy's connections, memory and request rate one client or namespace can use.

pub mod backlog;
pub mod rate_limit;
pub mod shares;
