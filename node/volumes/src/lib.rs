//! What pods mount: from a Pod's volumes to directories on this machine.
//!
//! `needs` says which objects a pod's volumes are made from, `content::files` what files they become (both
//! pure); `setup` puts them there and returns where each volume lies; `teardown` removes them and never
//! deletes through a mount. The kernel's mount table is an edge: `Mounter`, with a fake.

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
pub use needs::{Claimed, Needs, Objects, Source, TokenRequest, env_needs, needs};
pub use ownership::apply_fs_group;
pub use persistent::source as bound_volume;
pub use quota::ATTRIBUTE as QUOTA_ATTRIBUTE;
pub use setup::{refresh, setup};
pub use sub_path::sub_path;
pub use teardown::teardown;
