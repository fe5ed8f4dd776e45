//! Mounts the in-memory [`Disk`], which simulates power failures, with FUSE. The kernel caches
//! nothing, so processes see the effects of a power failure at once.
//!
//! Each line on standard input is a command, and gets one line of response:
//! - `slow MS`: each sync takes this many milliseconds.
//! - `lie`: syncs do nothing.
//! - `fail`: slow syncs fail at once, until the next power failure. A process cannot be killed
//!   while it waits for a sync, so a test needs this command to kill such a process.
//! - `limit N SECTORS`: the Nth change (a write, a sync or a change of a directory) and all later
//!   ones fail, until the next power failure. If SECTORS is above 0, only syncs of at least that
//!   many sectors count.
//! - `left`: responds with the number of changes until that limit.
//! - `cut SEED`: a power failure that loses a random part of the unsynced changes.
//! - `lose`: a power failure that loses all unsynced changes.
//! - `end`: unmounts the disk.

use super::{Disk, File, Node, ROOT};
use anyhow::Context as _;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

const CACHE_TTL: Duration = Duration::ZERO;
/// There are several threads, so that a slow sync does not block other requests.
const THREADS: usize = 4;
/// How often a slow sync checks whether it should fail.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct FuseDisk {
    disk: Arc<Mutex<Disk>>,
    sync_millis: Arc<AtomicU64>,
    slow_syncs_fail: Arc<AtomicBool>,
    limit: Arc<Mutex<Limit>>,
}

#[derive(Clone, Copy)]
struct Limit {
    /// The number of changes until the disk begins to fail.
    left: u64,
    /// If this is above 0, only syncs of at least this many sectors count as changes.
    sectors: usize,
}

#[derive(Clone, Copy)]
enum Change {
    Sync {
        inode: u64,
    },
    /// Any change of a file or a directory.
    Write,
}

const NO_LIMIT: Limit = Limit {
    left: u64::MAX,
    sectors: 0,
};

/// Mounts a copy of `dir` over `dir`, and runs commands until `end` or the end of standard input.
/// It then writes the disk's contents back to the real directory.
pub fn serve(dir: &Path) -> anyhow::Result<()> {
    let disk = Disk::load(dir).with_context(|| format!("read {}", dir.display()))?;
    let disk = Arc::new(Mutex::new(disk));
    let sync_millis = Arc::new(AtomicU64::new(0));
    let slow_syncs_fail = Arc::new(AtomicBool::new(false));
    let limit = Arc::new(Mutex::new(NO_LIMIT));
    let filesystem = FuseDisk {
        disk: disk.clone(),
        sync_millis: sync_millis.clone(),
        slow_syncs_fail: slow_syncs_fail.clone(),
        limit: limit.clone(),
    };
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        fuser::MountOption::FSName("caravel-chaos".to_owned()),
        fuser::MountOption::DefaultPermissions,
    ];
    config.n_threads = Some(THREADS);
    // Open the real directory before the mount covers it. If a broken Caravel server keeps the
    // mount busy at the end, `dir` still leads to this process's own FUSE file system. Writing the
    // contents back through that path would deadlock.
    let covered = std::fs::File::open(dir)?;
    let session =
        fuser::spawn_mount(filesystem, dir, &config).context("mount (is there /dev/fuse?)")?;
    let mut stdout = std::io::stdout();
    writeln!(stdout, "mounted")?;
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["slow", time] => {
                sync_millis.store(time.parse()?, Ordering::Relaxed);
                writeln!(stdout, "slow")?;
            }
            ["lie"] => {
                disk.lock().ignores_sync = true;
                writeln!(stdout, "lies")?;
            }
            ["fail"] => {
                slow_syncs_fail.store(true, Ordering::Relaxed);
                writeln!(stdout, "fails")?;
            }
            ["limit", left, sectors] => {
                let (left, sectors) = (left.parse()?, sectors.parse()?);
                *limit.lock() = Limit { left, sectors };
                writeln!(stdout, "limited")?;
            }
            ["left"] => writeln!(stdout, "{}", limit.lock().left)?,
            ["cut", _] | ["lose"] => {
                *limit.lock() = NO_LIMIT;
                slow_syncs_fail.store(false, Ordering::Relaxed);
                let losses = match words[..] {
                    ["cut", seed] => disk.lock().cut(seed.parse()?),
                    _ => disk.lock().lose(),
                };
                writeln!(
                    stdout,
                    "{} {} {}",
                    losses.unsynced, losses.lost, losses.undone_entries
                )?;
            }
            ["end"] => break,
            _ => anyhow::bail!("no such command: {line}"),
        }
        stdout.flush()?;
    }
    drop(session);
    let covered = format!("/proc/self/fd/{}", covered.as_raw_fd());
    copy_out(&disk.lock(), ROOT, Path::new(&covered))
        .with_context(|| format!("write {}", dir.display()))?;
    writeln!(stdout, "ended")?;
    Ok(())
}

/// Makes the real directory `to` an exact copy of the disk's directory with the inode `number`.
fn copy_out(disk: &Disk, number: u64, to: &Path) -> std::io::Result<()> {
    let Some(Node::Dir(names)) = disk.node(number) else {
        return Ok(());
    };
    for entry in std::fs::read_dir(to)? {
        let entry = entry?;
        let known = entry
            .file_name()
            .to_str()
            .is_some_and(|name| names.contains_key(name));
        match (known, entry.file_type()?.is_dir()) {
            (true, _) => {}
            (false, true) => std::fs::remove_dir_all(entry.path())?,
            (false, false) => std::fs::remove_file(entry.path())?,
        }
    }
    for (name, number) in names {
        let path = to.join(name);
        match disk.node(*number) {
            Some(Node::File(file)) => std::fs::write(path, &file.bytes)?,
            Some(Node::Dir(_)) => {
                if !path.exists() {
                    std::fs::create_dir(&path)?;
                }
                copy_out(disk, *number, &path)?;
            }
            None => {}
        }
    }
    Ok(())
}

fn attributes(number: u64, node: &Node) -> FileAttr {
    let (kind, perm, size) = match node {
        Node::File(file) => (FileType::RegularFile, 0o600, file.bytes.len() as u64),
        Node::Dir(_) => (FileType::Directory, 0o700, 0),
    };
    FileAttr {
        ino: INodeNo(number),
        size,
        blocks: size.div_ceil(512),
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

impl FuseDisk {
    /// Counts one change against the limit, and locks the disk for it. Returns `None` once the
    /// limit is reached.
    fn begin_change(&self, change: Change) -> Option<MutexGuard<'_, Disk>> {
        let (disk, mut limit) = (self.disk.lock(), self.limit.lock());
        let is_counted = match change {
            Change::Sync { inode } => disk.unsynced(inode) >= limit.sectors,
            Change::Write => limit.sectors == 0,
        };
        if is_counted {
            limit.left = limit.left.saturating_sub(1);
        }
        (limit.left > 0).then_some(disk)
    }

    fn entry(&self, number: u64, reply: ReplyEntry) {
        match self.disk.lock().node(number) {
            Some(node) => reply.entry(&CACHE_TTL, &attributes(number, node), Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn remove(&self, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        let name = name.to_string_lossy();
        if disk.child(parent.0, &name).is_none() {
            return reply.error(Errno::ENOENT);
        }
        disk.set_entry(parent.0, &name, None);
        reply.ok();
    }

    fn sync(&self, number: u64, reply: ReplyEmpty) {
        let until =
            Instant::now() + Duration::from_millis(self.sync_millis.load(Ordering::Relaxed));
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            if self.slow_syncs_fail.load(Ordering::Relaxed) {
                return reply.error(Errno::EIO);
            }
            std::thread::sleep(left.min(POLL_INTERVAL));
        }
        let Some(mut disk) = self.begin_change(Change::Sync { inode: number }) else {
            return reply.error(Errno::EIO);
        };
        disk.sync(number);
        reply.ok();
    }
}

impl Filesystem for FuseDisk {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // The parts of a large write must arrive in order, so that `limit` always fails the same
        // parts.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.disk.lock().child(parent.0, &name.to_string_lossy());
        match found {
            Some(number) => self.entry(number, reply),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.disk.lock().node(ino.0) {
            Some(node) => reply.attr(&CACHE_TTL, &attributes(ino.0, node)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        if let Some(size) = changes.size {
            disk.resize(ino.0, size as usize);
        }
        match disk.node(ino.0) {
            Some(node) => reply.attr(&CACHE_TTL, &attributes(ino.0, node)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        let inode = disk.create(
            parent.0,
            &name.to_string_lossy(),
            Node::Dir(BTreeMap::new()),
        );
        drop(disk);
        self.entry(inode, reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(parent, name, reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(parent, name, reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        let (old, new) = (name.to_string_lossy(), newname.to_string_lossy());
        let Some(number) = disk.child(parent.0, &old) else {
            return reply.error(Errno::ENOENT);
        };
        if flags == RenameFlags::RENAME_EXCHANGE && parent == newparent {
            disk.exchange(parent.0, &old, &new);
        } else if flags.is_empty() {
            disk.set_entry(newparent.0, &new, Some(number));
            disk.set_entry(parent.0, &old, None);
        } else {
            return reply.error(Errno::EINVAL);
        }
        reply.ok();
    }

    fn link(&self, _: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        disk.set_entry(parent.0, &name.to_string_lossy(), Some(ino.0));
        drop(disk);
        self.entry(ino.0, reply);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        let inode = disk.create(
            parent.0,
            &name.to_string_lossy(),
            Node::File(File::default()),
        );
        match disk.node(inode) {
            Some(node) => reply.created(
                &CACHE_TTL,
                &attributes(inode, node),
                Generation(0),
                FileHandle(0),
                FopenFlags::FOPEN_DIRECT_IO,
            ),
            None => reply.error(Errno::EIO),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.disk.lock().node(ino.0) {
            Some(Node::File(file)) => {
                let begin = (offset as usize).min(file.bytes.len());
                let end = (begin + size as usize).min(file.bytes.len());
                reply.data(&file.bytes[begin..end]);
            }
            _ => reply.error(Errno::EISDIR),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let Some(mut disk) = self.begin_change(Change::Write) else {
            return reply.error(Errno::EIO);
        };
        if disk.write(ino.0, offset as usize, data) {
            reply.written(data.len() as u32);
        } else {
            reply.error(Errno::EBADF);
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = 1 << 20;
        reply.statfs(blocks, blocks, blocks, blocks, blocks, 4096, 255, 4096);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.sync(ino.0, reply);
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.sync(ino.0, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let disk = self.disk.lock();
        let Some(Node::Dir(names)) = disk.node(ino.0) else {
            return reply.error(Errno::ENOTDIR);
        };
        for (at, (name, number)) in names.iter().enumerate().skip(offset as usize) {
            let kind = match disk.node(*number) {
                Some(Node::Dir(_)) => FileType::Directory,
                _ => FileType::RegularFile,
            };
            if reply.add(INodeNo(*number), at as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }
}
