//! Sets up a Pod's volumes as directories on this node, and tears them down.
//!
//! 1. `needs` lists the API objects that the volumes refer to. The caller fetches those objects.
//! 2. `content::files` computes the files of the volumes that project those objects.
//! 3. `setup` writes and mounts the volumes, and returns their paths.
//! 4. `teardown` unmounts and deletes them. It never deletes through a mount.
//!
//! The first two steps are pure. Mounts go through the `Mounter` trait, which has a fake for tests.

mod deadline;
mod error;
mod files;
mod mounts;
mod needs;
mod remote;
mod setup;
mod sources;
mod teardown;
mod wait;

pub use caravel_tree::usage;
pub use deadline::{Operation, detached};
pub use error::{Cause, VolumeError};
pub use files::ownership::apply_fs_group;
pub use files::quota::ATTRIBUTE as QUOTA_ATTRIBUTE;
pub use files::space;
#[cfg(any(test, feature = "test-hooks"))]
pub use mounts::fake::{FakeMounter, ShareState};
pub use mounts::mount_table::MountEntry;
pub use mounts::mounter;
pub use mounts::mounter::{FileSystem, KernelMounter, Mounter};
pub use mounts::sub_path::sub_path;
pub use needs::{
    Claimed, FetchedObjects, Needs, Source, TokenFailure, TokenRequest, env_needs, needs,
};
pub use remote::guarantees::missing_guarantees;
pub use remote::{health, probe, shared};
pub use setup::{refresh, setup};
pub use sources::downward::Facts;
pub use sources::persistent::source as bound_volume;
pub use sources::raw_block::release_devices;
pub use sources::{content, downward, image, local_path};
pub use teardown::teardown;
