//! Reads the kernel's mount table. Unlike `stat`, reading the table never blocks on an unresponsive
//! file system.

use std::io;
use std::path::{Path, PathBuf};

use caravel_tree::mounts;

/// The prefixes of the file system types that depend on a server or on a FUSE process.
const REMOTE: [&str; 7] = ["nfs", "fuse", "ceph", "cifs", "smb", "9p", "lustre"];

/// A line of the mount table.
#[derive(Clone, Debug, Default)]
pub struct MountEntry {
    /// The file system type, such as `ext4`.
    pub(crate) kind: String,
    /// The options of the mount and of its file system.
    pub(crate) options: Vec<String>,
    /// Whether the kernel considers the mount's source directory deleted, so that it cannot be
    /// bind-mounted again. A FUSE file system can cause that by invalidating the directory's entry.
    pub(crate) is_unlinked: bool,
}

impl MountEntry {
    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        let line = String::from_utf8_lossy(line);
        let (mount, file_system) = line.split_once(" - ")?;
        let mount = Vec::from_iter(mount.split(' '));
        let mut file_system = file_system.split(' ');
        let kind = file_system.next()?.to_owned();
        // In a line of `mountinfo`, index 3 is the mount's source directory, and index 5 has its
        // options.
        let options = mount.get(5)?.split(',');
        // The file system's options follow its type and its source.
        let options = options.chain(file_system.nth(1)?.split(','));
        Some(Self {
            kind,
            options: options.map(str::to_owned).collect(),
            is_unlinked: mount.get(3)?.ends_with("//deleted"),
        })
    }

    pub(crate) fn is_remote(&self) -> bool {
        REMOTE.iter().any(|prefix| self.kind.starts_with(prefix))
    }

    pub(crate) fn is_nfs(&self) -> bool {
        self.kind.starts_with("nfs")
    }

    pub(crate) fn has(&self, wanted: &str) -> bool {
        self.options.iter().any(|option| option == wanted)
    }
}

/// Returns the topmost mount at `target`.
pub(crate) fn find(target: &Path) -> io::Result<Option<MountEntry>> {
    let table = mounts::table()?;
    let target = as_in_mount_table(target);
    let found = mounts::mount_points(&table).filter(|(path, _)| *path == target);
    Ok(found.last().and_then(|(_, line)| MountEntry::parse(line)))
}

/// Resolves the symlinks in `path`, so that it can be compared with the mount table. The node's
/// directories may be links to another disk. The last component is not resolved: it may be the
/// mount point of a file system that does not respond.
pub(crate) fn as_in_mount_table(path: &Path) -> PathBuf {
    let resolved = path.ancestors().skip(1).find_map(|ancestor| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_tells_whether_a_mount_is_remote_or_unlinked() {
        for (line, is_remote, is_unlinked) in [
            ("1 0 8:1 /a /m rw shared:1 - ext4 /dev/a rw", false, false),
            ("1 0 0:9 / /m rw - nfs4 a:/b\\040-\\040c rw", true, false),
            (
                "1 0 0:9 /a//deleted /m rw - fuse.ceph-fuse c rw",
                true,
                true,
            ),
            (
                "1 0 0:9 /a/deleted /m rw - fuse.glusterfs g rw",
                true,
                false,
            ),
        ] {
            let entry = MountEntry::parse(line.as_bytes()).unwrap();
            assert_eq!(entry.is_remote(), is_remote, "{line}");
            assert_eq!(entry.is_unlinked, is_unlinked, "{line}");
        }
    }
}
