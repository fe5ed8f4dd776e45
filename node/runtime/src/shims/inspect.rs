//! Reads a container's user from its OCI bundle, and measures how much it has written to disk.

use std::path::Path;

use serde::Deserialize;

use crate::disk::paths::{COPIED_USAGE_FILE, VOLUMES, read_json};
use crate::host::cgroup::stats::disk;
use crate::state::{DiskUsage, User};

/// Reads the user from the OCI bundle. That also works for containers that an earlier release
/// started.
pub(super) fn user(directory: &Path) -> Option<User> {
    #[derive(Deserialize)]
    struct Bundle {
        process: Process,
    }
    #[derive(Deserialize)]
    struct Process {
        user: User,
    }
    let bundle: Bundle = read_json(&directory.join("config.json")).ok()??;
    Some(bundle.process.user)
}

/// Measures the writable layer, plus what the image's `VOLUME`s have grown by since they were
/// copied from the image. It blocks the thread while it walks the directories.
pub(super) fn written(layer: &Path) -> DiskUsage {
    let (upper, volumes) = (disk(&layer.join("upper")), disk(&layer.join(VOLUMES)));
    let copied = read_json::<[u64; 2]>(&layer.join(COPIED_USAGE_FILE))
        .ok()
        .flatten();
    let [bytes, inodes] = copied.unwrap_or_default();
    DiskUsage {
        bytes: upper.bytes + volumes.bytes.saturating_sub(bytes),
        inodes: upper.inodes + volumes.inodes.saturating_sub(inodes),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn content_that_was_copied_from_the_image_is_not_counted() {
        let layer = tempfile::tempdir().unwrap();
        let fixture = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/upgrade/image-volumes/copied.json"
        );
        fs::create_dir_all(layer.path().join("volumes/0/new")).unwrap();
        fs::create_dir_all(layer.path().join("upper/new")).unwrap();
        assert_eq!(written(layer.path()).inodes, 3);
        // The fixture records that one inode was copied from the image.
        fs::copy(fixture, layer.path().join(COPIED_USAGE_FILE)).unwrap();
        assert_eq!(written(layer.path()).inodes, 2);
    }
}
