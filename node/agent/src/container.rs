//! A container's configuration, derived from its pod: command, environment, resolver and resources.

pub(crate) mod apparmor;
pub(crate) mod env;
mod env_file;
pub(crate) mod expand;
pub(crate) mod handler;
pub(crate) mod hosts;
pub(crate) mod label;
pub(crate) mod node_info;
mod non_root;
pub(crate) mod qos;
pub(crate) mod spec;
