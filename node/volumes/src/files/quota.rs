//! Project quotas on XFS and ext4, which limit the size of a directory tree.
//!
//! The owner of a directory can change the directory's project ID. The assigned ID is therefore
//! also stored in a `trusted.` extended attribute, which only root can write. Only the stored ID is
//! used to change a limit. This module needs `quotactl_fd` (Linux 5.14).

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Mutex;

use nix::errno::Errno;
use nix::libc;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

/// The extended attribute of a directory that holds its project ID.
pub const ATTRIBUTE: &str = "trusted.caravel.project";
/// IDs are taken from `FIRST_ID..2 * FIRST_ID`, above the IDs that administrators, containerd and
/// the kubelet use.
const FIRST_ID: u32 = 1 << 30;
/// A project gets one inode for this many bytes of its limit. Inodes need a limit too, because
/// empty files use no blocks.
const BYTES_PER_INODE: u64 = 1024;
const MIN_INODES: u64 = 4096;

// These constants are from the kernel's headers. `FS_QUOTA_PDQ_ENFD` means that project quotas are
// enforced. With `FS_XFLAG_PROJINHERIT`, new files inherit their directory's project.
const PRJQUOTA: libc::c_int = 2;
const Q_XGETQSTATV: libc::c_int = 0x5808;
const FS_QUOTA_PDQ_ENFD: u16 = 1 << 5;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

/// `struct fs_quota_statv`
#[repr(C)]
#[derive(Default)]
struct Status {
    version: [u8; 2],
    flags: u16,
    cached: u32,
    rest: [u64; 19],
}

/// `struct if_dqblk`. Block limits are in KiB.
#[repr(C)]
#[derive(Default)]
struct Limits {
    blocks_hard: u64,
    blocks_soft: u64,
    bytes_used: u64,
    inodes_hard: u64,
    inodes_soft: u64,
    inodes_used: u64,
    grace: [u64; 2],
    valid: u32,
}

/// `struct fsxattr`
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extents: [u32; 2],
    project: u32,
    rest: [u32; 3],
}

enum Request<'a> {
    Status(&'a mut Status),
    Get(u32, &'a mut Limits),
    Set(u32, &'a mut Limits),
}

#[allow(unsafe_code)]
fn quotactl(file: &File, request: Request<'_>) -> Result<(), Errno> {
    let (command, id, data): (_, _, *mut libc::c_void) = match request {
        Request::Status(status) => (Q_XGETQSTATV, 0, std::ptr::from_mut(status).cast()),
        Request::Get(id, limits) => (libc::Q_GETQUOTA, id, std::ptr::from_mut(limits).cast()),
        Request::Set(id, limits) => (libc::Q_SETQUOTA, id, std::ptr::from_mut(limits).cast()),
    };
    let command = libc::QCMD(command, PRJQUOTA);
    // SAFETY: `data` points to the structure that the command reads or writes, borrowed for this call.
    let result =
        unsafe { libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, id, data) };
    Errno::result(result).map(drop)
}

#[derive(Clone, Copy)]
enum Access {
    /// `FS_IOC_FSGETXATTR`
    Read,
    /// `FS_IOC_FSSETXATTR`
    Write,
}

#[allow(unsafe_code)]
fn fsxattr(file: &File, access: Access, attributes: &mut Attributes) -> Result<(), Errno> {
    let request = match access {
        Access::Write => nix::request_code_write!(b'X', 32, size_of::<Attributes>()),
        Access::Read => nix::request_code_read!(b'X', 31, size_of::<Attributes>()),
    };
    // SAFETY: both requests take a `struct fsxattr`, which is borrowed for this call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request, std::ptr::from_mut(attributes)) };
    Errno::result(result).map(drop)
}

/// Whether directories created in `parent` can have a quota. They cannot if `parent` is already in
/// a project, because a new project would bypass the limit that the administrator has set.
pub(crate) fn is_available(parent: &File) -> bool {
    let (mut status, mut attributes) = (Status::default(), Attributes::default());
    // The kernel requires the version of the structure, `FS_QSTATV_VERSION1`.
    status.version[0] = 1;
    quotactl(parent, Request::Status(&mut status)).is_ok()
        && status.flags & FS_QUOTA_PDQ_ENFD != 0
        && fsxattr(parent, Access::Read, &mut attributes).is_ok()
        && attributes.project == 0
}

/// Returns the project ID that [`assign`] recorded for the directory.
fn assigned(directory: &File) -> Option<u32> {
    let mut text = [0; 10];
    let length = fgetxattr(directory, ATTRIBUTE, &mut text).ok()?;
    std::str::from_utf8(&text[..length]).ok()?.parse().ok()
}

/// Puts an empty directory into a new project that is limited to `bytes`. If a call is interrupted,
/// calling it again completes the work.
pub(crate) fn assign(directory: &File, bytes: u64) -> io::Result<()> {
    // An ID counts as used only once it has a limit, so allocations are serialized.
    static ALLOCATING: Mutex<()> = Mutex::new(());
    let _guard = ALLOCATING.lock();
    let id = match assigned(directory) {
        Some(id) => id,
        None => unused_id(directory)?,
    };
    let text = id.to_string();
    fsetxattr(directory, ATTRIBUTE, text.as_bytes(), XattrFlags::empty())?;
    set_limit(directory, id, Some(bytes))?;
    let mut attributes = Attributes::default();
    fsxattr(directory, Access::Read, &mut attributes)?;
    attributes.project = id;
    attributes.flags |= FS_XFLAG_PROJINHERIT;
    fsxattr(directory, Access::Write, &mut attributes)?;
    directory.sync_all()
}

/// Changes the limit, or removes it if `bytes` is `None`. Returns false for a directory that was
/// never assigned a project.
pub(crate) fn resize(directory: &File, bytes: Option<u64>) -> io::Result<bool> {
    let Some(id) = assigned(directory) else {
        return Ok(false);
    };
    set_limit(directory, id, bytes)?;
    Ok(true)
}

fn set_limit(file: &File, id: u32, bytes: Option<u64>) -> io::Result<()> {
    let mut limits = Limits {
        // The limit is in KiB, rounded up to 4 KiB blocks. It is at least one block, because zero
        // means no limit.
        blocks_hard: bytes.map_or(0, |bytes| bytes.div_ceil(4096).max(1) * 4),
        inodes_hard: bytes.map_or(0, |bytes| (bytes / BYTES_PER_INODE).max(MIN_INODES)),
        valid: libc::QIF_LIMITS,
        ..Limits::default()
    };
    Ok(quotactl(file, Request::Set(id, &mut limits))?)
}

fn unused_id(file: &File) -> io::Result<u32> {
    for attempt in 0..64 {
        let random = RandomState::new().hash_one(attempt) % u64::from(FIRST_ID);
        let id = FIRST_ID + u32::try_from(random).unwrap_or_default();
        let mut limits = Limits::default();
        match quotactl(file, Request::Get(id, &mut limits)) {
            // XFS returns ENOENT for an unused ID.
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
        if [
            limits.blocks_hard,
            limits.blocks_soft,
            limits.inodes_hard,
            limits.inodes_used,
        ] == [0; 4]
        {
            return Ok(id);
        }
    }
    Err(io::Error::other("no unused project ID was found"))
}

const _: () = assert!(size_of::<Status>() == 160 && size_of::<Limits>() == 72);
const _: () = assert!(size_of::<Attributes>() == 28);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_project_id_recorded_by_an_earlier_release_is_read() {
        if caravel_support::skip::without_root() {
            return;
        }
        // The fixture is the output of `getfattr --dump`, since git stores no extended attributes.
        let dump = include_str!("../../../../tests/upgrade/local-path/attributes");
        let (name, value) = dump.lines().find_map(|line| line.split_once('=')).unwrap();
        let volume = tempfile::tempdir().unwrap();
        let directory = File::open(volume.path()).unwrap();
        assert_eq!(assigned(&directory), None);
        let value = value.trim_matches('"').as_bytes();
        fsetxattr(&directory, name, value, XattrFlags::empty()).unwrap();
        assert_eq!(assigned(&directory), Some(1_873_452_109));
    }
}
