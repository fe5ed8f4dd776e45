//! Creates mounts, and reads the kernel's mount table.

pub mod device;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fake;
pub mod loop_device;
pub mod mount_options;
pub mod mount_table;
pub mod mounter;
pub mod sub_path;
