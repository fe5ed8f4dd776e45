//! Detects a mount that ignores some of its volume's mount options, or an NFS mount whose file
//! locks are only local, so that the node can warn about it.

use nix::mount::MsFlags;

use crate::mounts::mount_options;
use crate::mounts::mount_table::MountEntry;

/// The options that protect data or the node. Bind mounts and FUSE mounts ignore `sync` and
/// `dirsync`.
const PROTECTIONS: [(&str, MsFlags); 6] = [
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", MsFlags::MS_DIRSYNC),
];
const NO_LOCKS: &str = "the server's file locks, so pods may not see each other's locks. \
    Use NFS 4, or run rpc.statd on this node and the lock manager on the server, and create the pod again";

/// Describes what the mount lacks, as a phrase that completes "is mounted without". `options` are
/// the volume's `mountOptions`.
pub fn missing_guarantees(mount: &MountEntry, options: &[String]) -> Option<String> {
    let (flags, other_options) = mount_options::split(options);
    let ignored = PROTECTIONS
        .iter()
        .filter(|(name, flag)| flags.contains(*flag) && !mount.has(name));
    let ignored = Vec::from_iter(ignored.map(|(name, _)| *name));
    let mut missing = Vec::new();
    if !ignored.is_empty() {
        let names = ignored.join(", ");
        missing.push(format!(
            "these mountOptions, which its kind of volume ignores: {names}"
        ));
    }
    // `nolock` is reported only if the user did not choose a locking option.
    if mount.is_nfs() && mount.has("nolock") && !mount_options::specifies_locking(&other_options) {
        missing.push(NO_LOCKS.to_owned());
    }
    (!missing.is_empty()).then(|| missing.join("; and without "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_options_and_an_unrequested_nolock_are_reported() {
        // The end of the line in mountinfo, the `mountOptions`, and a part of the expected message.
        for (mounted, options, expected) in [
            ("rw - nfs4 a:/ rw,vers=4.2,local_lock=none", "", None),
            ("rw - nfs a:/ rw,vers=3,local_lock=none", "", None),
            ("rw - nfs a:/ rw,vers=3,nolock", "", Some("file locks")),
            (
                "rw - nfs a:/ rw,vers=3,nolock",
                "vers=3",
                Some("file locks"),
            ),
            ("rw - nfs a:/ rw,vers=3,nolock", "vers=3,nolock", None),
            ("rw,noexec - nfs4 a:/ rw,sync", "sync,noexec", None),
            ("ro - fuse.glusterfs a rw", "ro,sync", Some("ignores: sync")),
            ("rw - ext4 /dev/a rw", "noexec,ro", Some(": ro, noexec")),
            ("rw - ext4 /dev/a rw", "noexec,exec,noatime", None),
        ] {
            let mount = MountEntry::parse(format!("1 0 0:9 / /m {mounted}").as_bytes()).unwrap();
            match (missing_guarantees(&mount, &[options.into()]), expected) {
                (Some(text), Some(part)) => assert!(text.contains(part), "{text}"),
                (text, _) => assert_eq!(text.as_deref(), expected, "{mounted} {options}"),
            }
        }
    }
}
