//! The interface to the clients that mount shared file systems (NFS, CephFS and GlusterFS).
//!
//! A *client* is a FUSE process or a kernel NFS mount. To *abort* a client is to disconnect it from
//! the file server without flushing its writes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use caravel_pod::shared_fs::Share;

use crate::error::Cause;

/// The data of the Secret that a StorageClass names.
pub type Secret = BTreeMap<String, String>;

/// Starts and stops the clients of shared file systems. A client is identified by its `home`, the
/// local directory that holds its mounts and state. Tests use a fake implementation.
pub trait Clients {
    /// Starts a client unless a live one exists, and opens the root of its file system. A FUSE
    /// client gets a cgroup below `cgroup_parent`.
    fn connect(
        &self,
        share: &Share,
        secret: &Secret,
        home: &Path,
        cgroup_parent: &str,
    ) -> Result<File, Cause>;
    /// Makes the empty directory `home` another home of the live client at `other`.
    fn join(&self, home: &Path, other: &Path) -> io::Result<()>;
    /// Whether the client has other homes, and was not aborted.
    fn has_other_users(&self, home: &Path) -> bool;
    /// Returns false once the client has exited or was aborted. It never waits for the file server.
    fn is_live(&self, home: &Path) -> bool;
    /// Leaves the client, and stops it unless it has other users. If it is stopped, success means
    /// that it has flushed all its writes.
    fn disconnect(&self, home: &Path) -> io::Result<()>;
    /// Discards the client's pending writes, and makes later writes fail, for all its users. It
    /// never waits for the file server.
    fn abort(&self, home: &Path) -> io::Result<()>;
}
