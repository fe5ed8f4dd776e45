//! Unpacks a layer's tar stream into an overlayfs lower directory.
//!
//! The result matches containerd's overlay snapshotter (pkg/archive/tar.go), except that unsafe
//! items are omitted: most devices, and the extended attributes that control overlayfs. Nothing is
//! ever created or changed outside the layer's root. Format: OCI image-spec, layer.md.
//!
//! `unpack_observed` enforces the size limit, `unpack_entries` loops over the tar, and
//! `Unpacker::entry` applies one entry. In the helpers, `at` is the entry's open parent directory.

mod content;
mod root;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use crate::formats::tarball::{Header, Kind, Reader};
use crate::unpack::implied::{IMPLIED_XATTR, LISTED_LATE_XATTR, OPAQUE_XATTR};
use crate::unpack::rooted::clean;
use root::{Root, file_type, set_marker_xattr, set_mtime};

/// Limits on the size of one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The number of entries. It includes *implied* directories: parents that have no entry of
    /// their own.
    pub entries: u64,
    /// The size of the archive. It applies both before and after decompression.
    pub bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            entries: 10_000_000,
            bytes: 256 << 30,
        }
    }
}

/// The number of entries between two checks of the free disk space.
const SPACE_CHECK_INTERVAL: u64 = 64;

#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    #[error("read the layer: {0}")]
    Read(#[source] io::Error),
    #[error("the layer is larger than {0} bytes; the limit is set by --image-max-layer-size")]
    TooLarge(u64),
    #[error("the layer has more than {0} entries; the limit is set by --image-max-layer-entries")]
    TooMany(u64),
    #[error("create layer entry {path:?}: {source}")]
    Create { path: PathBuf, source: io::Error },
}

/// The events that unpacking reports to an observer. The observer stores a copy of the tar without the content
/// of files, so that the tar can later be rebuilt from that copy and the unpacked files.
#[derive(Clone, Copy)]
pub(crate) enum Event<'a> {
    /// The next `size` bytes of the stream are the whole content of the file at `path`. The path
    /// contains no symlinks.
    Content { path: &'a Path, size: u64 },
    /// An entry has replaced an earlier one.
    Replaced,
}

/// Unpacks the uncompressed `tar` into `root`, an empty directory that nobody else writes to. Reads `tar` to its end.
pub(crate) fn unpack(tar: impl BufRead, root: &Path, limits: Limits) -> Result<(), LayerError> {
    unpack_observed(tar, root, limits, None)
}

pub(crate) type Observer<'a> = Option<&'a dyn Fn(Event<'_>)>;

pub(crate) fn unpack_observed(
    tar: impl BufRead,
    root: &Path,
    limits: Limits,
    observer: Observer<'_>,
) -> Result<(), LayerError> {
    let mut tar = tar.take(limits.bytes.saturating_add(1));
    let unpacked = unpack_entries(&mut Reader::new(&mut tar), root, limits, observer);
    // Read past the end marker, since trailing bytes are part of the layer's digest.
    let drained =
        unpacked.and_then(|()| io::copy(&mut tar, &mut io::sink()).map_err(LayerError::Read));
    // The reader allows one byte more than the limit. A cut-off tar also causes other errors, so
    // this error takes precedence.
    if tar.limit() == 0 {
        return Err(LayerError::TooLarge(limits.bytes));
    }
    drained.map(drop)
}

fn unpack_entries(
    reader: &mut Reader<impl BufRead>,
    root: &Path,
    limits: Limits,
    observer: Observer<'_>,
) -> Result<(), LayerError> {
    let failed = |source| LayerError::Create {
        path: root.to_owned(),
        source,
    };
    let mut unpacker = Unpacker {
        root: Root::open(root).map_err(failed)?,
        observer,
    };
    let mut count = 0;
    let mut count_at_last_check = 0;
    while let Some(header) = reader.next_header().map_err(LayerError::Read)? {
        count += 1;
        if count > limits.entries {
            return Err(LayerError::TooMany(limits.entries));
        }
        let path = clean(Path::new(OsStr::from_bytes(&header.name)));
        if let Err(source) = unpacker.entry(&path, &header, reader) {
            return Err(LayerError::Create { path, source });
        }
        // Add the implied directories that were created for this entry.
        count += std::mem::take(&mut unpacker.root.implied);
        if count > limits.entries {
            return Err(LayerError::TooMany(limits.entries));
        }
        if count - count_at_last_check >= SPACE_CHECK_INTERVAL {
            count_at_last_check = count;
            crate::store::space::ensure_free(unpacker.root.fd()).map_err(failed)?;
        }
    }
    // This restores the mtime of the last directory that was entered.
    unpacker.root.leave().map_err(failed)
}

struct Unpacker<'a> {
    /// Opens directories without escaping the layer's root, and caches the last one. `invalidate`
    /// drops that cache, which is necessary whenever an entry is removed or a symlink is created.
    root: Root,
    observer: Observer<'a>,
}

impl Unpacker<'_> {
    /// Applies one entry. It replaces an earlier entry of the same name, except that a directory is
    /// merged into an existing directory.
    fn entry(
        &mut self,
        path: &Path,
        header: &Header,
        content: &mut impl BufRead,
    ) -> io::Result<()> {
        // The root's own entry is ignored.
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(());
        };
        let parent = self.root.enter(directory)?;
        if let Some(observer) = self.observer {
            observe(observer, &parent, name, header);
        }
        // A whiteout, `.wh.NAME`, hides `NAME` in the lower layers.
        if let Some(hidden) = name.as_bytes().strip_prefix(b".wh.") {
            self.root.invalidate();
            return apply_whiteout(parent.fd(), hidden);
        }
        let at = parent.fd();
        let existing = file_type(at, name);
        let is_merged = header.kind == Kind::Directory && existing == Some(FileType::Directory);
        if is_merged {
            // A directory that was created only as another entry's parent is marked to inherit its
            // metadata from the lower layers. This entry sets its mode and owner, so the new mark
            // makes it inherit only the extended attributes.
            let was_implied = fs::fremovexattr(root::open_child(at, name)?, IMPLIED_XATTR).is_ok();
            if was_implied {
                set_marker_xattr(at, name, LISTED_LATE_XATTR)?;
            }
        } else if header.kind == Kind::HardLink {
            self.root.invalidate();
            if !self.hard_link(at, &parent.path.join(name), header)? {
                return Ok(());
            }
        } else {
            if existing.is_some() || header.kind == Kind::Symlink {
                self.root.invalidate();
            }
            let replaces_whiteout = existing.is_some() && root::is_whiteout(at, name);
            if existing.is_some() {
                caravel_tree::remove_at(at, name)?;
            }
            create(at, name, header, content)?;
            // The whiteout hid the lower layers' content, so the new directory must hide it too.
            if replaces_whiteout && header.kind == Kind::Directory {
                set_marker_xattr(at, name, OPAQUE_XATTR)?;
            }
        }
        set_metadata(at, name, header, || {
            self.root.absolute(&parent.path.join(name))
        })
    }

    /// Creates a hard link. Returns false if the link is skipped, because it points to itself or
    /// outside the layer.
    fn hard_link(&self, at: BorrowedFd<'_>, path: &Path, header: &Header) -> io::Result<bool> {
        let link_target = Path::new(OsStr::from_bytes(&header.link));
        let (Some(directory), Some(target_name)) = (link_target.parent(), link_target.file_name())
        else {
            return Ok(false);
        };
        let target = self.root.resolve(directory)?.join(target_name);
        if target == path {
            return Ok(false);
        }
        let name = path.file_name().unwrap_or_default();
        if file_type(at, name).is_some() {
            caravel_tree::remove_at(at, name)?;
        }
        // A target that starts with `..` or passes through a symlink may be outside the layer.
        // `resolve` keeps it inside, where it usually does not exist. Such a link is skipped.
        let points_outside = link_target.starts_with("..") || target != clean(link_target);
        match fs::linkat(self.root.fd(), &target, at, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(Errno::NOENT) if points_outside => Ok(false),
            Err(Errno::NOENT) => Err(io::Error::other(format!(
                "its hard link target {target:?} is not in the same layer"
            ))),
            Err(error) => Err(error.into()),
        }
    }
}

/// Reports the entry `name` to the observer, before it is unpacked.
fn observe(observer: &dyn Fn(Event<'_>), parent: &root::Directory, name: &OsStr, header: &Header) {
    let hidden = name.as_bytes().strip_prefix(b".wh.").map(OsStr::from_bytes);
    let keeps_directory = hidden.is_some() || header.kind == Kind::Directory;
    // The observer must know if this entry destroys file content that was unpacked earlier. An
    // existing directory survives both a whiteout and a second entry for that directory.
    match file_type(parent.fd(), hidden.unwrap_or(name)) {
        Some(FileType::Directory) if keeps_directory => {}
        Some(FileType::Directory | FileType::RegularFile) => observer(Event::Replaced),
        _ => {}
    }
    // A sparse file, which has `extents`, is not stored as one run of bytes.
    if hidden.is_none() && header.kind == Kind::File && header.extents.is_none() && header.size > 0
    {
        observer(Event::Content {
            path: &parent.path.join(name),
            size: header.size,
        });
    }
}

fn apply_whiteout(at: BorrowedFd<'_>, hidden: &[u8]) -> io::Result<()> {
    let name = OsStr::from_bytes(hidden);
    match hidden {
        // `.wh..wh..opq` makes its directory opaque: it hides all that the lower layers have there.
        b".wh..opq" => Ok(fs::fsetxattr(
            at,
            OPAQUE_XATTR,
            b"y",
            fs::XattrFlags::empty(),
        )?),
        // Ignore invalid names, and the `.wh..wh.*` files that aufs uses internally.
        b"" | b"." | b".." => Ok(()),
        _ if hidden.starts_with(b".wh.") => Ok(()),
        _ => match file_type(at, name) {
            // A directory of this same layer stays, and hides the lower layers' contents.
            Some(FileType::Directory) => set_marker_xattr(at, name, OPAQUE_XATTR),
            existing => {
                if existing.is_some() {
                    fs::unlinkat(at, name, AtFlags::empty())?;
                }
                Ok(fs::mknodat(
                    at,
                    name,
                    FileType::CharacterDevice,
                    Mode::empty(),
                    0,
                )?)
            }
        },
    }
}

fn create(
    at: BorrowedFd<'_>,
    name: &OsStr,
    header: &Header,
    content: &mut impl BufRead,
) -> io::Result<()> {
    let mode = Mode::from_raw_mode(header.mode & 0o777);
    match (header.kind, header.device) {
        (Kind::Directory, _) => fs::mkdirat(at, name, mode)?,
        (Kind::File, _) => {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            content::write(
                content,
                header,
                &File::from(fs::openat(at, name, flags, mode)?),
            )?;
        }
        (Kind::Symlink, _) => fs::symlinkat(OsStr::from_bytes(&header.link), at, name)?,
        (Kind::Fifo, _) => fs::mknodat(at, name, FileType::Fifo, mode, 0)?,
        // The harmless devices: null, zero, full, random, urandom; tty, console, ptmx.
        (Kind::CharDevice, (1, 3 | 5 | 7 | 8 | 9) | (5, 0..=2)) => {
            let device = fs::makedev(header.device.0 as u32, header.device.1 as u32);
            fs::mknodat(at, name, FileType::CharacterDevice, mode, device)?;
        }
        // Any other device becomes a whiteout (device 0:0), so it still hides what the lower layers
        // have at its path.
        (Kind::CharDevice | Kind::BlockDevice, _) => {
            fs::mknodat(at, name, FileType::CharacterDevice, mode, 0)?
        }
        (Kind::HardLink, _) => unreachable!("a hard link is not a new file"),
        (Kind::Other(flag), _) => {
            return Err(io::Error::other(format!(
                "unhandled tar header type {flag}"
            )));
        }
    }
    Ok(())
}

/// Sets the owner, extended attributes, mode and mtime. The owner comes first, since changing it
/// clears set-ID bits and capabilities. The mode comes after the extended attributes, because the
/// mode also sets the mask of an ACL among them.
fn set_metadata(
    at: BorrowedFd<'_>,
    name: &OsStr,
    header: &Header,
    absolute: impl Fn() -> PathBuf,
) -> io::Result<()> {
    // The kernel's IDs have 32 bits, and -1 means "leave unchanged".
    let id = |id: i64| Some(id as u32).filter(|id| *id != u32::MAX);
    let owner = id(header.uid).map(Uid::from_raw);
    let group = id(header.gid).map(Gid::from_raw);
    match fs::chownat(at, name, owner, group, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::PERM) if !nix::unistd::geteuid().is_root() => {}
        other => other?,
    }
    for (key, value) in &header.xattrs {
        // An image must not set the attributes that control overlayfs.
        if key.starts_with(b"trusted.") || key.starts_with(b"user.overlay.") {
            continue;
        }
        let key = OsStr::from_bytes(key);
        if let Err(error) = fs::lsetxattr(absolute(), key, value, fs::XattrFlags::empty()) {
            tracing::debug!(?name, ?key, %error, "extended attribute ignored");
        }
    }
    // chmod follows symlinks, and a hard link may refer to a symlink.
    let is_symlink = match header.kind {
        Kind::HardLink => file_type(at, name).is_none_or(|kind| kind == FileType::Symlink),
        kind => kind == Kind::Symlink,
    };
    if !is_symlink {
        fs::chmodat(at, name, Mode::from_raw_mode(header.mode), AtFlags::empty())?;
    }
    // An mtime before 1970, or too large for 64 bits of nanoseconds, becomes zero.
    let is_in_range = (0..=i64::MAX / 1_000_000_000).contains(&header.mtime.0);
    set_mtime(at, name, if is_in_range { header.mtime } else { (0, 0) })
}

#[cfg(test)]
mod tests;
