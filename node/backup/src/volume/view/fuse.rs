//! Serves a *view*, a point-in-time image of a volume, as a read-only FUSE file system from which
//! restic makes a backup. It is mounted only in restic's mount namespace. The server's threads exit
//! when that namespace and the mount's descriptor are gone.
//!
//! A view has every file's metadata in `view.index`, but has copies of only the files that changed
//! since the last backup. The other files are read from the live volume. If one of those has
//! changed meanwhile, the view is *stale*, and the backup job kills restic.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenFlags, PollEvents, PollNotifier, ReplyAttr, ReplyData,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyPoll, ReplyStatx, ReplyXattr,
    Request, RequestId, Session, SessionACL, StatxMask,
};
use rustix::fs::FileType as Type;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};

use super::index::{Record, Time};
use super::{View, ViewError};
use crate::context::POLL;

/// A view never changes, so the kernel may cache its metadata for as long as a job can take.
const TTL: Duration = Duration::from_secs(86_400);
/// How long a read of a stale view waits for its reader to be killed.
const STALE_READ_DELAY: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 60 });

/// A FUSE mount that is not served yet.
pub(crate) struct Connection {
    device: File,
    mount: OwnedFd,
}

impl Connection {
    pub fn open() -> Result<Self, ViewError> {
        let open = || {
            let device = File::options().read(true).write(true).open("/dev/fuse")?;
            let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
            let descriptor = device.as_raw_fd().to_string();
            for (key, value) in [
                ("fd", descriptor.as_str()),
                // The mode is octal, and says that the root is a directory.
                ("rootmode", "40000"),
                ("user_id", "0"),
                ("group_id", "0"),
            ] {
                fsconfig_set_string(&context, key, value)?;
            }
            fsconfig_create(&context)?;
            let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY
                | MountAttrFlags::MOUNT_ATTR_NODEV
                | MountAttrFlags::MOUNT_ATTR_NOSUID;
            let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
            Ok(Self { device, mount })
        };
        open().map_err(ViewError::Fuse)
    }

    /// Starts to serve `view`, and returns the mount. The server holds only a weak reference to the
    /// view. Otherwise a restic process that cannot be killed would keep the view's file copies on
    /// disk. Every request fails once the view is dropped.
    pub fn serve(self, view: &Arc<View>) -> Result<OwnedFd, ViewError> {
        let server = Server {
            view: Arc::downgrade(view),
            has_xattrs: (view.index.details.values()).any(|file| !file.attributes.is_empty()),
        };
        let config = fuser::Config::default();
        let session = Session::from_fd(server, self.device.into(), SessionACL::Owner, config);
        let session = session.map_err(ViewError::Fuse)?;
        caravel_host::spawn_detached("backup-view", move || drop(session.run()))
            .map_err(ViewError::Fuse)?;
        Ok(self.mount)
    }
}

struct Server {
    view: Weak<View>,
    has_xattrs: bool,
}

impl Server {
    /// Calls `handler` with the view and the volume's inode number for `node`.
    fn with_view<T>(
        &self,
        node: INodeNo,
        handler: impl FnOnce(&View, u64) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let view = self.view.upgrade().ok_or(Errno::EIO)?;
        handler(&view, swap_root(&view, node.0))
    }
}

/// Converts between FUSE's and the volume's inode numbers. restic compares inode numbers with those
/// in its previous snapshot, so the numbers must be the volume's own. Only the root's number is
/// swapped with 1, which FUSE requires for its root.
fn swap_root(view: &View, number: u64) -> u64 {
    match number {
        1 => view.index.root,
        _ if number == view.index.root => 1,
        _ => number,
    }
}

fn file_metadata(view: &View, record: &Record) -> FileAttr {
    let (major, minor) = record.device;
    let modified = system_time(record.mtime);
    FileAttr {
        ino: INodeNo(swap_root(view, record.inode)),
        size: record.size,
        blocks: record.size.div_ceil(512),
        atime: modified,
        mtime: modified,
        ctime: system_time(record.ctime),
        crtime: UNIX_EPOCH,
        kind: match record.file_type() {
            Type::Directory => FileType::Directory,
            Type::Symlink => FileType::Symlink,
            Type::Fifo => FileType::NamedPipe,
            Type::CharacterDevice => FileType::CharDevice,
            Type::BlockDevice => FileType::BlockDevice,
            Type::Socket => FileType::Socket,
            Type::RegularFile | Type::Unknown => FileType::RegularFile,
        },
        perm: record.mode & 0o7777,
        nlink: record.links,
        uid: record.owner.0,
        gid: record.owner.1,
        // The kernel's 32-bit encoding of a device number.
        rdev: (minor & 0xff) | (major << 8) | ((minor & !0xff) << 12),
        blksize: 4096,
        flags: 0,
    }
}

fn system_time((seconds, nanoseconds): Time) -> SystemTime {
    let whole_seconds = Duration::from_secs(seconds.unsigned_abs());
    let time = if seconds < 0 {
        UNIX_EPOCH.checked_sub(whole_seconds)
    } else {
        UNIX_EPOCH.checked_add(whole_seconds)
    };
    time.and_then(|time| time.checked_add(Duration::from_nanos(nanoseconds.into())))
        .unwrap_or(UNIX_EPOCH)
}

/// Replies to an xattr request. A `size` of 0 requests only the value's length.
fn reply_sized(value: Result<Vec<u8>, Errno>, size: u32, reply: ReplyXattr) {
    match value {
        Ok(value) if size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(Errno::ERANGE),
        Ok(value) => reply.data(&value),
        Err(errno) => reply.error(errno),
    }
}

impl fuser::Filesystem for Server {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // With asynchronous direct I/O, the kernel would split a large read into several requests,
        // and on a stale view each of them would wait for `STALE_READ_DELAY`.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // With READDIRPLUS, a listing carries the files' metadata, which saves a request for each
        // file.
        let added = config.add_capabilities(InitFlags::FUSE_DO_READDIRPLUS);
        added.map_err(|_| io::ErrorKind::Unsupported.into())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.with_view(parent, |view, parent| {
            // `by_name` has the positions of the index's records, sorted by parent and name.
            let key = (parent, name.as_bytes());
            let Ok(rank) = view
                .by_name
                .binary_search_by_key(&key, |position| view.index.key(*position))
            else {
                return Err(Errno::ENOENT);
            };
            let position = view.by_name[rank];
            Ok(file_metadata(view, &view.index.records[position as usize]))
        });
        match found {
            Ok(metadata) => reply.entry(&TTL, &metadata, Generation(0)),
            Err(errno) => reply.error(errno),
        }
    }

    fn getattr(&self, _: &Request, node: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = self.with_view(node, |view, inode| {
            let record = view.index.record(inode).ok_or(Errno::EIO)?;
            Ok(file_metadata(view, record))
        });
        match found {
            Ok(metadata) => reply.attr(&TTL, &metadata),
            Err(errno) => reply.error(errno),
        }
    }

    fn readlink(&self, _: &Request, node: INodeNo, reply: ReplyData) {
        // `details` has the metadata that few files have: symlink targets and extended attributes.
        let target = self.with_view(node, |view, inode| {
            let details = view.index.details.get(&inode).ok_or(Errno::EIO)?;
            Ok(details.target.clone())
        });
        match target {
            Ok(target) => reply.data(&target),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // Bypass the page cache. It already caches the volume's own files, and would hold the same
        // data a second time.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        node: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let contents = self.with_view(node, |view, inode| {
            view.contents(inode, offset, size).map_err(|_| Errno::EIO)
        });
        match contents {
            Ok(contents) => reply.data(&contents),
            Err(errno) => {
                // restic must not receive the error, or it would save a snapshot without the file.
                // So wait until the backup job has killed restic and dropped the stale view.
                let failed = Instant::now();
                while self.view.strong_count() > 0 && failed.elapsed() < STALE_READ_DELAY {
                    std::thread::sleep(POLL);
                }
                reply.error(errno);
            }
        }
    }

    // The next four requests are not supported, and after one ENOSYS the kernel stops sending them.
    // They are implemented only because fuser's default implementations would log a warning.
    fn interrupt(&self, _: &Request, _: RequestId) -> Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn statx(
        &self,
        _: &Request,
        _: INodeNo,
        _: Option<FileHandle>,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn poll(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: PollEvents,
        _: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn readdirplus(
        &self,
        _: &Request,
        node: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let listed = self.with_view(node, |view, inode| {
            // A directory's entries are adjacent in `by_name`.
            let first = view.by_name.partition_point(|position| {
                let (parent, _name) = view.index.key(*position);
                parent < inode
            });
            let unlisted = view.by_name[first..].iter().skip(offset as usize);
            // Each entry carries the offset at which a later request continues after that entry.
            for (next_offset, position) in (offset + 1..).zip(unlisted) {
                let record = &view.index.records[*position as usize];
                if record.parent != inode {
                    break;
                }
                let name = OsStr::from_bytes(view.index.name(record));
                let metadata = file_metadata(view, record);
                let is_full = reply.add(next_offset, name, &TTL, &metadata, Generation(0));
                if is_full {
                    break;
                }
            }
            Ok(())
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }

    fn getxattr(&self, _: &Request, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let value = self.with_view(node, |view, inode| {
            let details = view.index.details.get(&inode).ok_or(Errno::ENODATA)?;
            let found = details.attributes.iter().find(|(key, _)| *key == name);
            let (_, value) = found.ok_or(Errno::ENODATA)?;
            Ok(value.clone())
        });
        reply_sized(value, size, reply);
    }

    fn listxattr(&self, _: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        if !self.has_xattrs {
            // After ENOSYS the kernel sends no more `listxattr` requests, which saves a request for
            // each file.
            return reply.error(Errno::ENOSYS);
        }
        let names = self.with_view(node, |view, inode| {
            // Each name in the list ends with a null byte.
            let mut list = Vec::new();
            if let Some(details) = view.index.details.get(&inode) {
                for (name, _) in &details.attributes {
                    list.extend_from_slice(name.as_bytes());
                    list.push(0);
                }
            }
            Ok(list)
        });
        reply_sized(names, size, reply);
    }
}
