//! A container's configuration, derived from its pod: command, environment, resolver and resources.

pub(crate) mod env;
pub(crate) mod expand;
pub(crate) mod hosts;
pub(crate) mod image_volumes;
pub(crate) mod qos;
pub(crate) mod spec;
