//! A PersistentVolume's `mountOptions`, split as mount(8) splits them: flags for the kernel, and options for the file system.

use nix::mount::MsFlags;

/// Each option's name, its flag, and whether it sets (`true`) or clears the flag.
const FLAGS: &[(&str, MsFlags, bool)] = &[
    ("ro", MsFlags::MS_RDONLY, true),
    ("rw", MsFlags::MS_RDONLY, false),
    ("nosuid", MsFlags::MS_NOSUID, true),
    ("suid", MsFlags::MS_NOSUID, false),
    ("nodev", MsFlags::MS_NODEV, true),
    ("dev", MsFlags::MS_NODEV, false),
    ("noexec", MsFlags::MS_NOEXEC, true),
    ("exec", MsFlags::MS_NOEXEC, false),
    ("sync", MsFlags::MS_SYNCHRONOUS, true),
    ("async", MsFlags::MS_SYNCHRONOUS, false),
    ("dirsync", MsFlags::MS_DIRSYNC, true),
    ("noatime", MsFlags::MS_NOATIME, true),
    ("atime", MsFlags::MS_NOATIME, false),
    ("nodiratime", MsFlags::MS_NODIRATIME, true),
    ("relatime", MsFlags::MS_RELATIME, true),
    ("strictatime", MsFlags::MS_STRICTATIME, true),
    ("lazytime", MsFlags::MS_LAZYTIME, true),
];
/// Options that only the programs mount(8) and `mount.nfs` interpret. The kernel would refuse them.
const IGNORED: &[&str] = &[
    "defaults", "auto", "noauto", "bg", "fg", "_netdev", "nofail", "nouser",
];
const IGNORED_PREFIXES: &[&str] = &["retry=", "x-", "comment="];

pub(crate) fn split(options: &[String]) -> (MsFlags, Vec<&str>) {
    let (mut flags, mut rest) = (MsFlags::empty(), Vec::new());
    let all = options.iter().flat_map(|option| option.split(','));
    for option in all.map(str::trim).filter(|option| !option.is_empty()) {
        if let Some((_, flag, on)) = FLAGS.iter().find(|(name, ..)| *name == option) {
            flags.set(*flag, *on);
        } else if !IGNORED.contains(&option)
            && !IGNORED_PREFIXES
                .iter()
                .any(|prefix| option.starts_with(prefix))
        {
            rest.push(option);
        }
    }
    (flags, rest)
}

/// Whether the options of an NFS mount say where its locks are kept, as `lock`, `nolock` and `local_lock` do.
pub(crate) fn specifies_locking(options: &[&str]) -> bool {
    options
        .iter()
        .any(|option| option.ends_with("lock") || option.starts_with("local_lock="))
}
