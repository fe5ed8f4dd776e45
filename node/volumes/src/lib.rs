//! Sets up a Pod's volumes as directories on this node, and tears them down.
//!
//! 1. `needs` lists the API objects that the volumes refer to, which the caller fetches.
//! 2. `content::files` computes the files of the volumes that project those objects.
//! 3. `setup` writes and mounts the volumes, and returns their paths.
//! 4. `teardown` unmounts and deletes them. It never deletes through a mount.
//!
//! The first two steps are pure. Mounts go through the `Mounter` trait, which has a fake for tests.

mod clients;
pub mod content;
mod deadline;
mod device;
pub mod downward;
mod error;
#[cfg(any(test, feature = "test-hooks"))]
mod fake;
mod guarantees;
pub mod health;
mod host_path;
pub mod image;
mod local;
pub mod local_path;
mod mount_options;
mod mount_table;
pub mod mounter;
mod needs;
mod nfs;
mod ownership;
mod persistent;
pub mod probe;
mod quota;
mod setup;
pub mod shared;
pub mod space;
mod sub_path;
mod teardown;
mod wait;
mod writer;

pub use caravel_tree::usage;
pub use deadline::{Operation, detached};
pub use downward::Facts;
pub use error::{Cause, VolumeError};
#[cfg(any(test, feature = "test-hooks"))]
pub use fake::{FakeMounter, ShareState};
pub use guarantees::missing_guarantees;
pub use mount_table::MountEntry;
pub use mounter::{FileSystem, KernelMounter, Mounter};
pub use needs::{Claimed, Needs, Objects, Source, TokenFailure, TokenRequest, env_needs, needs};
pub use ownership::apply_fs_group;
pub use persistent::source as bound_volume;
pub use quota::ATTRIBUTE as QUOTA_ATTRIBUTE;
pub use setup::{refresh, setup};
pub use sub_path::sub_path;
pub use teardown::teardown;
