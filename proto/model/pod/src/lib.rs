//! Computations on pods that the API server, the scheduler, controllers and nodes must all do in
//! the same way, such as resource requests and QoS classes. This crate does no I/O.

pub mod apparmor;
pub mod fencing;
pub mod messages;
pub mod placement;
pub mod policy_feed;
pub mod qos;
pub mod resize;
pub mod resources;
pub mod restart;
pub mod shared_fs;
pub mod spec;
pub mod status;
pub mod unsupported;
pub mod volumes;
