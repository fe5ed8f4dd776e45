//! Keeps the machine's other users out of the node's directories, which hold pods' Secrets,
//! tokens and environments. Permissions that an earlier release left open are tightened at the next
//! start.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context;

use crate::config::NodeConfig;

/// The subdirectories that a kubelet creates in its directory. CSI drivers and device plugins mount
/// them as a `hostPath`, so they must exist.
pub const PLUGIN_DIRECTORIES: [&str; 5] = [
    "pods",
    "plugins",
    "plugins_registry",
    "device-plugins",
    "pod-resources",
];
/// The sockets that the node serves below the kubelet directory.
pub const PLUGIN_SOCKETS: [&str; 2] = ["device-plugins/kubelet.sock", "pod-resources/kubelet.sock"];

/// Creates the node's directories and restricts their permissions. Call this before anything is written to them.
///
/// # Errors
/// A directory cannot be created, or its permissions cannot be changed.
pub fn restrict_directories(config: &NodeConfig) -> anyhow::Result<()> {
    // The kubelet directory is readable by its group, as upstream's is, because drivers may run with that group.
    for (directory, allowed) in [
        (&config.kubelet_dir, 0o750),
        (&config.data_dir, 0o700),
        (&config.run_dir, 0o700),
    ] {
        restrict(directory, allowed)
            .with_context(|| format!("close {} to other users", directory.display()))?;
    }
    for directory in PLUGIN_DIRECTORIES.map(|name| config.kubelet_dir.join(name)) {
        fs::create_dir_all(&directory)
            .with_context(|| format!("create {}", directory.display()))?;
    }
    Ok(())
}

/// Creates the directory if necessary, and removes the permission bits that are not in `allowed`.
fn restrict(directory: &Path, allowed: u32) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let mode = fs::metadata(directory)?.permissions().mode() & 0o7777;
    let restricted = mode & allowed;
    if restricted == mode {
        return Ok(());
    }
    fs::set_permissions(directory, Permissions::from_mode(restricted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loose_permissions_are_tightened() {
        let top = tempfile::tempdir().unwrap();
        for (name, before, after) in [
            ("new", None, 0o750),
            ("old", Some(0o755), 0o750),
            ("stricter", Some(0o700), 0o700),
        ] {
            let directory = top.path().join(name);
            if let Some(mode) = before {
                fs::create_dir(&directory).unwrap();
                fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
            }
            restrict(&directory, 0o750).unwrap();
            let mode = fs::metadata(&directory).unwrap().permissions().mode();
            assert_eq!(mode & 0o7777, after, "{name}");
        }
    }
}
