//! Restores the attributes of *implied* directories: those that a layer's tar needs but has no
//! entry for, such as `tmp/` in a layer that lists only `tmp/file`.
//!
//! containerd copies the mode, owner and extended attributes of such a directory from the lower
//! layers (`mkparent`). In Caravel, images with different lower layers share one unpacked layer, so
//! that layer cannot hold the inherited attributes. Instead, an image that needs them gets an extra
//! top layer, which contains only these directories:
//!
//! ```text
//! extra layer   tmp/ (1777)             restores the mode
//! layer 2       tmp/ (0755, implied)    would hide the mode of layer 1
//! layer 1       tmp/ (1777)
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use crate::unpack::rooted;

/// The extended attribute with which the unpacker marks an implied directory.
pub(crate) const IMPLIED_XATTR: &str = "trusted.caravel.implied";
/// The marker that replaces `IMPLIED_XATTR` if the directory's own entry comes later in the tar.
/// The entry sets the mode and owner, so only the extended attributes are inherited.
pub(crate) const LISTED_LATE_XATTR: &str = "trusted.caravel.listed-late";
pub(crate) const OPAQUE_XATTR: &str = "trusted.overlay.opaque";

/// A directory with a longer path is not restored, because that path could exceed `PATH_MAX` once
/// it is joined to the layer's path.
const MAX_PATH_BYTES: usize = 3072;
/// Deeper directories are not restored, since the cost of a directory grows with its depth.
const MAX_DEPTH: usize = 128;
/// The work on one image stops after this many lookups. A lookup is one path component in one
/// layer.
const MAX_LOOKUPS: usize = 20_000_000;
const SET_GROUP_ID: u32 = 0o2000;

#[derive(PartialEq, Eq)]
struct Attributes {
    mode: u32,
    uid: u32,
    gid: u32,
    xattrs: BTreeMap<OsString, Vec<u8>>,
}

impl Attributes {
    fn of(directory: &Path) -> io::Result<Self> {
        let metadata = directory.symlink_metadata()?;
        let names = xattr::list(directory).into_iter().flatten();
        let names = names.filter(|name| !name.as_encoded_bytes().starts_with(b"trusted."));
        let xattrs = names.filter_map(|name| {
            let value = xattr::get(directory, &name).ok()??;
            Some((name, value))
        });
        Ok(Self {
            mode: metadata.mode(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            xattrs: xattrs.collect(),
        })
    }

    fn apply(&self, directory: &Path) -> io::Result<()> {
        chown(directory, Some(self.uid), Some(self.gid))?;
        // Remove the ACLs that the new directory got from its parent's default ACL, if any.
        for name in ["system.posix_acl_access", "system.posix_acl_default"] {
            let _ = xattr::remove(directory, name);
        }
        for (name, value) in &self.xattrs {
            xattr::set(directory, name, value)?;
        }
        fs::set_permissions(directory, Permissions::from_mode(self.mode))
    }
}

/// Builds the extra layer in the empty directory `top`, and returns whether the image needs that
/// layer. `layers` are listed lowest first. An error from `check_cancelled` cancels the work.
pub(crate) fn restore(
    layers: &[PathBuf],
    top: &Path,
    check_cancelled: impl Fn() -> io::Result<()>,
) -> io::Result<bool> {
    let mut lookups = 0;
    let mut is_needed = false;
    'layers: for (level, layer) in layers.iter().enumerate() {
        let (this_and_lower, upper) = layers.split_at(level + 1);
        let mut pending = vec![PathBuf::new()];
        while let Some(path) = pending.pop() {
            check_cancelled()?;
            let depth = path.iter().count();
            let directory = layer.join(&path);
            let mut has_whiteout = false;
            for entry in fs::read_dir(&directory)? {
                let entry = entry?;
                let kind = entry.file_type()?;
                if kind.is_dir() && depth < MAX_DEPTH && path.as_os_str().len() <= MAX_PATH_BYTES {
                    pending.push(path.join(entry.file_name()));
                }
                has_whiteout |= kind.is_char_device() && entry.metadata()?.rdev() == 0;
            }
            let is_inheriting = level > 0 && inherits(&directory);
            if is_inheriting || has_whiteout {
                lookups += depth * layers.len();
            }
            if lookups > MAX_LOOKUPS {
                tracing::warn!(
                    "an image has too many directories without an entry: the rest keep the default mode"
                );
                break 'layers;
            }
            // If a directory exists in only one layer, overlayfs lists its whiteouts as if they
            // were files. With a copy of the directory in the extra layer, overlayfs merges the two
            // directories and hides the whiteouts.
            let is_in_no_lower_layer = || {
                !layers[..level]
                    .iter()
                    .any(|lower| is_directory(&lower.join(&path)))
            };
            let shows_whiteout = has_whiteout && path.parent().is_some() && is_in_no_lower_layer();
            let has_wrong_attributes =
                is_inheriting && intended(this_and_lower, &path)? != Attributes::of(&directory)?;
            if (shows_whiteout || has_wrong_attributes)
                && !upper.iter().any(|layer| covers(layer, &path))
            {
                crate::store::space::ensure_free(fs::File::open(top)?)?;
                create(layers, &path, top)?;
                is_needed = true;
            }
        }
    }
    fs::set_permissions(top, Permissions::from_mode(0o755))?;
    Ok(is_needed)
}

/// Creates the directory `path` and its ancestors in `top`, each with the attributes that
/// [`intended`] computes for the topmost layer that contains the directory.
fn create(layers: &[PathBuf], path: &Path, top: &Path) -> io::Result<()> {
    let mut ancestor = PathBuf::new();
    for name in path {
        ancestor.push(name);
        if !top.join(&ancestor).exists() {
            let level = layers
                .iter()
                .rposition(|layer| is_directory(&layer.join(&ancestor)));
            let attributes = intended(&layers[..=level.unwrap_or_default()], &ancestor)?;
            fs::create_dir(top.join(&ancestor))?;
            attributes.apply(&top.join(&ancestor))?;
        }
    }
    Ok(())
}

/// The attributes that containerd gives to the directory `path` of the last of `layers`.
fn intended(layers: &[PathBuf], path: &Path) -> io::Result<Attributes> {
    let mut inheritance_chain = inheritance_chain(layers, path);
    let (level, lowest) = inheritance_chain.pop().ok_or(io::ErrorKind::NotFound)?;
    let directory = layers[level].join(&lowest);
    let mut attributes = Attributes::of(&directory)?;
    // A new directory takes the group of a set-group-ID parent, which may itself inherit its
    // attributes from a lower layer.
    if has_xattr(&directory, IMPLIED_XATTR)
        && let Some(parent) = lowest.parent()
        && let Some((level, parent)) = self::inheritance_chain(&layers[..=level], parent).pop()
        && let Ok(parent) = Attributes::of(&layers[level].join(parent))
        && parent.mode & SET_GROUP_ID != 0
    {
        attributes.gid = parent.gid;
    }
    for (level, path) in inheritance_chain.iter().rev() {
        let directory = layers[*level].join(path);
        if has_xattr(&directory, LISTED_LATE_XATTR) {
            let inherited = std::mem::replace(&mut attributes, Attributes::of(&directory)?);
            for (name, value) in inherited.xattrs {
                attributes.xattrs.entry(name).or_insert(value);
            }
        }
    }
    Ok(attributes)
}

/// Returns the chain of inheritance as (layer index, path): first the directory `path` of the last
/// layer, then the one that it inherits from, and so on.
fn inheritance_chain(layers: &[PathBuf], path: &Path) -> Vec<(usize, PathBuf)> {
    let mut inheritance_chain: Vec<(usize, PathBuf)> = Vec::new();
    for (level, layer) in layers.iter().enumerate().rev() {
        let wanted = inheritance_chain.last().map_or(path, |(_, path)| path);
        let Ok(resolved) = resolve(layer, wanted) else {
            break;
        };
        let candidate = layer.join(&resolved);
        match candidate.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(metadata) if metadata.is_dir() => {
                inheritance_chain.push((level, resolved));
                if !inherits(&candidate) {
                    break;
                }
            }
            _ => break,
        }
    }
    inheritance_chain
}

/// Resolves the symlinks in `path` within `layer`. A path without symlinks needs only one `openat2`
/// call.
fn resolve(layer: &Path, path: &Path) -> io::Result<PathBuf> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    match openat2(
        fs::File::open(layer)?,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    ) {
        Ok(_) | Err(Errno::NOENT | Errno::NOTDIR) => Ok(path.to_owned()),
        Err(_) => rooted::resolve(path, |link| fs::read_link(layer.join(link))),
    }
}

fn inherits(directory: &Path) -> bool {
    has_xattr(directory, IMPLIED_XATTR) || has_xattr(directory, LISTED_LATE_XATTR)
}

/// Whether `layer` contains `path`, or hides the lower layers' `path` with a whiteout, a file or an
/// opaque directory.
fn covers(layer: &Path, path: &Path) -> bool {
    let mut ancestor = layer.to_owned();
    for name in path {
        ancestor.push(name);
        match ancestor.symlink_metadata() {
            Err(_) => return false,
            Ok(metadata) if !metadata.is_dir() || has_xattr(&ancestor, OPAQUE_XATTR) => {
                return true;
            }
            Ok(_) => {}
        }
    }
    true
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata()
        .is_ok_and(|metadata| metadata.is_dir())
}

fn has_xattr(path: &Path, attribute: &str) -> bool {
    matches!(xattr::get(path, attribute), Ok(Some(_)))
}
