//! The paths of the container runtime's files. The run directory (`/run/caravel`) describes running
//! processes, and is cleared by a reboot. The data directory (`/var/lib/caravel/node`) holds each
//! container's writable layer, and its *run record*, which says that the container started and how
//! it exited. A *shim* is the process that supervises one container.

use std::path::{Path, PathBuf};

// These names are in a container's run directory, which the shim and the node daemon share.

/// The `ContainerSpec`.
pub const SPEC: &str = "spec.json";
/// The shim's other inputs: the sandbox, the container's cgroup, and the path of the container's
/// writable layer.
pub const SHIM_INPUTS: &str = "sandbox.json";
/// The shim's own PID and start time, which it writes first.
pub const SHIM_PID: &str = "shim.json";
/// The container's PID and start time, which the shim writes once the process runs.
pub const STARTED: &str = "started.json";
/// The container's exit status, which the shim writes last.
pub const EXIT: &str = "exit.json";
pub const SOCKET: &str = "shim.sock";
pub const ROOTFS: &str = "rootfs";

// These names are below the data directory.

/// The subdirectory of the data directory that has a directory for each container.
pub const LAYERS: &str = "containers";
/// The directory beside a writable layer that holds the image's `VOLUME`s.
pub const VOLUMES: &str = "volumes";
/// The file beside a writable layer that counts the bytes and inodes that were copied from the
/// image into `VOLUMES`.
pub const COPIED_USAGE_FILE: &str = "copied.json";

/// libcontainer keeps its own state in `<dir>/<LIBCONTAINER_ID>`. The name is short, because the
/// directory contains sockets, whose paths are limited to 107 bytes.
pub const LIBCONTAINER_ID: &str = "c";

#[derive(Clone, Debug)]
pub struct Paths {
    run: PathBuf,
    data: PathBuf,
}

impl Paths {
    pub fn new(run: impl Into<PathBuf>, data: impl Into<PathBuf>) -> Self {
        Paths {
            run: run.into(),
            data: data.into(),
        }
    }
    pub fn containers(&self) -> PathBuf {
        self.run.join("containers")
    }
    pub fn container(&self, id: &str) -> PathBuf {
        self.containers().join(id)
    }
    pub fn sandboxes(&self) -> PathBuf {
        self.run.join("sandboxes")
    }
    pub fn sandbox(&self, pod_uid: &str) -> PathBuf {
        self.sandboxes().join(pod_uid)
    }
    pub fn layers(&self) -> PathBuf {
        self.data.join(LAYERS)
    }
    /// Holds `upper` and `work` of the container's overlay, and its run record.
    pub fn layer(&self, id: &str) -> PathBuf {
        self.layers().join(id)
    }
}

/// Whether a string is safe as a file name. Container IDs and pod UIDs are used as file names, and
/// are not trusted.
pub fn safe_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 64
        && !name.starts_with('.')
        && name.bytes().all(|byte| {
            byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'.' || byte == b'_'
        })
}

/// Writes a file so that a reader sees the old or the new content, never a part.
pub fn write_atomic(path: &Path, content: &[u8]) -> std::io::Result<()> {
    caravel_host::files::replace_unflushed(path, content, 0o644)
}

/// Reads a JSON file. Returns `None` if it does not exist.
pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> std::io::Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_plain_file_names_are_safe() {
        for (name, safe) in [
            ("abc-1", true),
            ("", false),
            ("..", false),
            ("a/b", false),
            (".x", false),
        ] {
            assert_eq!(super::safe_name(name), safe, "{name}");
        }
    }
}
