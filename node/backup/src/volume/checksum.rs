//! Computes the checksum of a directory tree, which verifies a volume that was moved to another
//! node or restored from a backup. The checksum covers names, contents, file types, owners, modes,
//! modification times, links and extended attributes.
//!
//! The checksum does not depend on the file system, the order of directory entries, or the holes in
//! sparse files. Sockets and SELinux labels are ignored, since a move does not copy them.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use caravel_backup::mib;
use caravel_tree::Entry;
use caravel_volumes::QUOTA_ATTRIBUTE;
use rustix::fs::{self, Advice, AtFlags, FileType, Mode, OFlags, SeekFrom, Statx, StatxFlags};
use sha2::{Digest as _, Sha256};

use crate::context::Control;
use crate::error::JobError;
use crate::volume::scan::walk;

const BLOCK: u64 = 1 << 16;
static ZEROS: [u8; BLOCK as usize] = [0; _];

/// Returns the checksum of the tree at `top`. The job's progress message starts with `activity`.
pub(crate) fn checksum(top: &Path, control: &Control, activity: &str) -> Result<String, JobError> {
    // The walk visits a directory after its entries. Until then, this map holds the XOR of those
    // entries' hashes, by the directory's inode.
    let mut directories = BTreeMap::<_, [u8; 32]>::new();
    let inode = |stat: &Statx| (stat.stx_dev_minor, stat.stx_ino);
    let mut entry_hash = [0; 32];
    let mut done = 0;
    walk(top, control, |entry| {
        let stat = entry.stat;
        let mut hash = hash_metadata(entry)?;
        match entry.file_type() {
            FileType::Socket => return Ok(()),
            FileType::Directory => {
                hash.update(directories.remove(&inode(stat)).unwrap_or_default())
            }
            FileType::Symlink => {
                hash.update(fs::readlinkat(entry.parent, entry.name, Vec::new())?.as_bytes())
            }
            FileType::RegularFile => hash_content(entry, &mut hash, |bytes| {
                done += bytes;
                control.set_progress(format!("{activity}: {}", mib(done)));
                control.check_cancelled().map_err(io::Error::other)
            })?,
            _ => hash.update(format!("{}:{}", stat.stx_rdev_major, stat.stx_rdev_minor)),
        }
        entry_hash = hash.finalize().into();
        let parent = fs::statx(entry.parent, c".", AtFlags::empty(), StatxFlags::INO)?;
        for (sum, byte) in directories
            .entry(inode(&parent))
            .or_default()
            .iter_mut()
            .zip(entry_hash)
        {
            *sum ^= byte;
        }
        Ok(())
    })?;
    // The walk visits `top` last, so this hash covers the whole tree.
    Ok(hex::encode(entry_hash))
}

fn hash_metadata(entry: &Entry<'_>) -> io::Result<Sha256> {
    let stat = entry.stat;
    let mut hash = Sha256::new_with_prefix(entry.name.to_bytes_with_nul());
    hash.update(format!(
        "{} {} {} {};",
        stat.stx_mode, stat.stx_uid, stat.stx_gid, stat.stx_mtime.tv_sec
    ));
    let path = Path::new(&format!("/proc/self/fd/{}", entry.parent.as_raw_fd()))
        .join(OsStr::from_bytes(entry.name.to_bytes()));
    let mut names = match xattr::list(&path) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Vec::new(),
        names => Vec::from_iter(names?),
    };
    // Skip the attributes that differ between nodes: the project quota's ID, the SELinux label, and
    // copies of ACLs. XFS lists each ACL a second time, under `trusted.SGI_`.
    names.retain(|name| {
        name != QUOTA_ATTRIBUTE
            && name != "security.selinux"
            && !name.as_bytes().starts_with(b"trusted.SGI_")
    });
    names.sort();
    for name in names {
        hash.update(name.as_bytes());
        hash.update(Sha256::digest(
            xattr::get(&path, &name)?.unwrap_or_default(),
        ));
    }
    Ok(hash)
}

fn hash_content(
    entry: &Entry<'_>,
    hash: &mut Sha256,
    mut on_progress: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let size = entry.stat.stx_size;
    hash.update(format!("{size} {};", entry.stat.stx_nlink));
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(fs::openat(entry.parent, entry.name, flags, Mode::empty())?);
    // Drop cached pages, so that a copy is verified as it is on disk.
    let _ = fs::fadvise(&file, 0, None, Advice::DontNeed);
    let mut buffer = ZEROS;
    let mut offset = 0;
    while offset < size {
        // Skip holes. `NXIO` means that the rest of the file is a hole.
        let next_data = match fs::seek(&file, SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => break,
            result => result?,
        };
        offset = next_data - next_data % BLOCK;
        let length = size.saturating_sub(offset).min(BLOCK);
        let block = &mut buffer[..length as usize];
        file.read_exact_at(block, offset)?;
        // A block of zeros is skipped, so that it hashes the same as a hole.
        if !ZEROS.starts_with(block) {
            hash.update(offset.to_le_bytes());
            hash.update(block);
        }
        on_progress(length)?;
        offset += BLOCK;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checksum_after(change: &str) -> String {
        let top = tempfile::tempdir().unwrap();
        let script = format!(
            "mkdir a b; echo 1 > a/file; truncate -s 1M hole; ln -s /etc link; mkfifo fifo; {change}; find . -exec touch -hd @9 {{}} +"
        );
        let status = std::process::Command::new("sh")
            .args(["-ec", &script])
            .current_dir(&top)
            .status();
        assert!(status.unwrap().success());
        checksum(top.path(), &Control::default(), "").unwrap()
    }

    #[test]
    fn the_checksum_detects_every_change_except_holes_and_inode_numbers() {
        let original = checksum_after(":");
        for (change, is_equal) in [
            ("head -c 1M /dev/zero > hole", true),
            ("rm -r a; mkdir a; echo 1 > a/file", true),
            ("echo 2 > a/file", false),
            ("mv a/file b", false),
            ("truncate -s 1T hole", false),
            ("ln -sfn /usr link", false),
            ("chmod +t .", false),
            ("rm fifo", false),
        ] {
            assert_eq!(checksum_after(change) == original, is_equal, "{change}");
        }
    }
}
