//! The interface to the clients of shared file systems.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use caravel_pod::shared_fs::Share;

use crate::error::Cause;

/// The data of a class's Secret.
pub type Secret = BTreeMap<String, String>;

/// The clients of shared file systems, by their homes: an edge with a fake.
pub trait Clients {
    /// Starts a client unless a live one exists, and opens the root of its file system. `cgroup_parent` is the node's setting.
    fn connect(
        &self,
        share: &Share,
        secret: &Secret,
        home: &Path,
        cgroup_parent: &str,
    ) -> Result<File, Cause>;
    /// False once the client has exited or was aborted. Never waits for a server.
    fn is_live(&self, home: &Path) -> bool;
    /// Stops the client. Success means that it has no writes left.
    fn disconnect(&self, home: &Path) -> io::Result<()>;
    /// Discards the client's pending writes, and makes later ones fail. Never waits for a server.
    fn abort(&self, home: &Path) -> io::Result<()>;
}
