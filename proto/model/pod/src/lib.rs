//! A pod's resource requests and state, as the API server, scheduler, controllers and nodes must
//! all compute them.
//!
//! Pure functions of a Pod or its spec.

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
