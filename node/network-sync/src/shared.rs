//! The state and the small tools that several network components share.

pub(crate) mod api_servers;
pub(crate) mod bridge;
pub(crate) mod facts;
pub(crate) mod netlink;
pub(crate) mod residents;
pub(crate) mod warnings;
