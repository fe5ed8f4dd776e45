//! A container's confinement: capabilities, seccomp, devices and its user.

pub(crate) mod capabilities;
pub(crate) mod confinement;
pub(crate) mod devices;
pub(crate) mod seccomp;
pub(crate) mod user;
