//! Sets up each type of volume that a pod can have.

pub mod content;
pub mod downward;
pub mod host_path;
pub mod image;
pub mod local;
pub mod local_path;
pub mod persistent;
pub mod raw_block;
