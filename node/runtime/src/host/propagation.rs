//! Makes the node's mounts shared, so that new mounts propagate between the node and its
//! containers.
//!
//! systemd shares all mounts at boot; OpenRC, runit and container engines leave them private. With
//! private mounts, a mount that a CSI driver makes in its container would never reach the node, and
//! pods would write to the empty mount point instead.

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};

/// Makes the mount that contains `path` shared, with all mounts below it. Does nothing if it is already shared.
///
/// # Errors
/// The mount table cannot be read or changed.
pub fn share(path: &Path) -> io::Result<()> {
    let table = caravel_tree::mounts::table()?;
    let existing = path.ancestors().find_map(|above| above.canonicalize().ok());
    let Some(point) = existing.and_then(|path| unshared_mount(&table, &path)) else {
        return Ok(());
    };
    let none = None::<&str>;
    mount(
        none,
        &point,
        none,
        MsFlags::MS_REC | MsFlags::MS_SHARED,
        none,
    )?;
    tracing::info!(mount = %point.display(), "made a mount shared, for mount propagation");
    Ok(())
}

/// Returns the mount point that contains `path`, unless its mount is shared. `table` is the mount
/// table in the format of `/proc/self/mountinfo`. Of several mounts at one point, the last is on
/// top.
fn unshared_mount(table: &[u8], path: &Path) -> Option<PathBuf> {
    let (point, line) = caravel_tree::mounts::mount_points(table)
        .filter(|(point, _)| path.starts_with(point))
        .max_by_key(|(point, _)| point.components().count())?;
    // A line's optional tags come after its first six fields, and end at a `-`.
    let fields = line.split(|byte| *byte == b' ').skip(6);
    let mut tags = fields.take_while(|field| *field != b"-");
    (!tags.any(|tag| tag.starts_with(b"shared:"))).then_some(point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_of_a_path_decides() {
        let table = b"1 0 8:1 / / rw - ext4 shared:9 rw\n\
            2 1 8:2 / /var rw shared:2 - ext4 /dev/b rw\n\
            3 2 8:3 / /var/lib rw shared:3 - ext4 /dev/c rw\n\
            4 3 8:4 / /var/lib rw master:3 - ext4 /dev/d rw\n";
        for (path, expected) in [
            // In the first line, `shared:9` is the source of the mount, and not a tag.
            ("/etc", Some("/")),
            ("/var/library", None),
            // Mount 4, which is not shared, hides mount 3.
            ("/var/lib/kubelet", Some("/var/lib")),
        ] {
            let found = unshared_mount(table, Path::new(path));
            assert_eq!(found, expected.map(PathBuf::from), "{path}");
        }
    }
}
