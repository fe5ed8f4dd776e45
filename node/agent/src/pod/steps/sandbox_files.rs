//! The files that belong to a pod's sandbox: `/etc/resolv.conf` and `/etc/hostname`.
//!
//! As with containerd, they are written once for each sandbox, so a container's changes to them survive the start of another container.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub(super) const RESOLV_CONF: &str = "resolv.conf";
pub(super) const HOSTNAME: &str = "hostname";

/// Writes the file unless it exists, and returns its path. This function blocks.
pub(super) fn ensure(pod_directory: &Path, name: &str, text: &str) -> io::Result<PathBuf> {
    let path = pod_directory.join(name);
    let mut file = match File::create_new(&path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(path),
        created => created?,
    };
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.set_permissions(Permissions::from_mode(0o644)));
    if written.is_err() {
        // A partly written file would otherwise stay for the life of the sandbox.
        let _ = fs::remove_file(&path);
    }
    written.map(|()| path)
}

/// Removes the files, so that they are written again for a new sandbox, such as after a reboot.
/// This function blocks.
pub(crate) fn discard(pod_directory: &Path) {
    for name in [RESOLV_CONF, HOSTNAME] {
        let _ = fs::remove_file(pod_directory.join(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_written_once_for_each_sandbox() {
        let directory = tempfile::tempdir().unwrap();
        for name in [RESOLV_CONF, HOSTNAME] {
            let start = || ensure(directory.path(), name, "from the node").unwrap();
            fs::write(start(), "from a container").unwrap();
            assert_eq!(fs::read_to_string(start()).unwrap(), "from a container");
            discard(directory.path());
            assert_eq!(fs::read_to_string(start()).unwrap(), "from the node");
        }
    }
}
