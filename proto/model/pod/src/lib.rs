//! What a pod asks for and what state it is in. The API server, scheduler, controllers and nodes all ask here, so they agree.
//!
//! Pure functions of a Pod or its spec.

pub mod apparmor;
pub mod fencing;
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
