//! Restores the attributes of *implied* directories: those that a layer's tar needs but has no
//! entry for, such as `tmp/` in a layer that lists only `tmp/file`.
//!
//! containerd copies the mode, owner and extended attributes of such a directory from the lower
//! layers (`mkparent`). Caravel cannot do that, because it unpacks a layer only once for all
//! images, whose lower layers may differ. Instead, an image gets an extra top layer that contains
//! only the directories to correct:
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
/// Marks an *opaque* directory, which hides the contents that it has in the lower layers.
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
            let Ok(Some(value)) = xattr::get(directory, &name) else {
                return None;
            };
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

/// Builds the extra layer in the empty directory `extra_layer`, and returns whether the image needs
/// it. `layers` are listed lowest first, and a layer's *level* is its index. An error from
/// `check_cancelled` cancels the work.
///
/// A directory is added if its attributes differ from those that containerd would give it. It is
/// also added if a container would see a *whiteout* in it, which is overlayfs's marker for a
/// deleted file (see [`would_list_whiteouts`]).
pub(crate) fn restore(
    layers: &[PathBuf],
    extra_layer: &Path,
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
            let has_whiteout = queue_subdirectories(&directory, &path, &mut pending)?;
            // The lowest layer has nothing to inherit from.
            let is_inheriting = level > 0 && inherits(&directory);
            // Checking such a directory may look up each component of its path in each layer.
            if is_inheriting || has_whiteout {
                lookups += depth * layers.len();
            }
            if lookups > MAX_LOOKUPS {
                tracing::warn!(
                    "an image has too many directories without an entry: the rest keep the default mode"
                );
                break 'layers;
            }
            let shows_whiteout = has_whiteout && would_list_whiteouts(&layers[..level], &path);
            let has_wrong_attributes =
                is_inheriting && intended(this_and_lower, &path)? != Attributes::of(&directory)?;
            // If a higher layer has or hides this directory, that layer decides what is visible.
            if (shows_whiteout || has_wrong_attributes)
                && !upper.iter().any(|layer| covers(layer, &path))
            {
                crate::store::space::ensure_free(fs::File::open(extra_layer)?)?;
                create(layers, &path, extra_layer)?;
                is_needed = true;
            }
        }
    }
    fs::set_permissions(extra_layer, Permissions::from_mode(0o755))?;
    Ok(is_needed)
}

/// Adds the subdirectories of `directory` to `pending`, and returns whether `directory` contains a
/// whiteout, which is the character device 0:0. `path` is the directory's path within its layer.
fn queue_subdirectories(
    directory: &Path,
    path: &Path,
    pending: &mut Vec<PathBuf>,
) -> io::Result<bool> {
    let may_descend = path.iter().count() < MAX_DEPTH && path.as_os_str().len() <= MAX_PATH_BYTES;
    let mut has_whiteout = false;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() && may_descend {
            pending.push(path.join(entry.file_name()));
        }
        if kind.is_char_device() && entry.metadata()?.rdev() == 0 {
            has_whiteout = true;
        }
    }
    Ok(has_whiteout)
}

/// Whether overlayfs would list the whiteouts in the directory `path` as if they were files. It
/// does so if the directory exists in only one layer. With a copy of the directory in the extra
/// layer, overlayfs merges the two and hides the whiteouts.
fn would_list_whiteouts(lower_layers: &[PathBuf], path: &Path) -> bool {
    let is_root = path.parent().is_none();
    !is_root
        && !lower_layers
            .iter()
            .any(|lower| is_directory(&lower.join(path)))
}

/// Creates the directory `path` and its ancestors in `extra_layer`, each with the attributes that
/// [`intended`] computes for the topmost layer that contains the directory.
fn create(layers: &[PathBuf], path: &Path, extra_layer: &Path) -> io::Result<()> {
    let mut ancestor = PathBuf::new();
    for name in path {
        ancestor.push(name);
        if !extra_layer.join(&ancestor).exists() {
            let level = layers
                .iter()
                .rposition(|layer| is_directory(&layer.join(&ancestor)));
            let attributes = intended(&layers[..=level.unwrap_or_default()], &ancestor)?;
            fs::create_dir(extra_layer.join(&ancestor))?;
            attributes.apply(&extra_layer.join(&ancestor))?;
        }
    }
    Ok(())
}

/// The attributes that containerd gives to the directory `path` of the last of `layers`.
///
/// ```text
/// layer 1   tmp/ (1777)                gives the initial attributes
/// layer 2   tmp/ (0700, listed late)   sets the mode and owner, and adds extended attributes
/// layer 3   tmp/ (implied)             changes nothing
/// ```
fn intended(layers: &[PathBuf], path: &Path) -> io::Result<Attributes> {
    let mut chain = inheritance_chain(layers, path);
    let (level, lowest) = chain.pop().ok_or(io::ErrorKind::NotFound)?;
    let directory = layers[level].join(&lowest);
    let mut attributes = Attributes::of(&directory)?;
    // If even the lowest directory is implied, there is nothing to inherit. containerd then creates
    // a new directory, which may take its parent's group.
    if has_xattr(&directory, IMPLIED_XATTR)
        && let Some(gid) = group_from_parent(&layers[..=level], &lowest)
    {
        attributes.gid = gid;
    }
    // Apply the higher directories of the chain, from the bottom up.
    for (level, path) in chain.iter().rev() {
        let directory = layers[*level].join(path);
        if has_xattr(&directory, LISTED_LATE_XATTR) {
            let inherited_xattrs = attributes.xattrs;
            attributes = Attributes::of(&directory)?;
            for (name, value) in inherited_xattrs {
                attributes.xattrs.entry(name).or_insert(value);
            }
        }
    }
    Ok(attributes)
}

/// The group that a new directory `path` takes from its parent, if the parent has the set-group-ID
/// bit. The parent's attributes may themselves be inherited.
fn group_from_parent(layers: &[PathBuf], path: &Path) -> Option<u32> {
    let (level, lowest_parent) = inheritance_chain(layers, path.parent()?).pop()?;
    let parent = Attributes::of(&layers[level].join(lowest_parent)).ok()?;
    (parent.mode & SET_GROUP_ID != 0).then_some(parent.gid)
}

/// Returns the chain of inheritance as (level, path): first the directory `path` of the last
/// layer, then the one that it inherits from, and so on.
fn inheritance_chain(layers: &[PathBuf], path: &Path) -> Vec<(usize, PathBuf)> {
    let mut chain: Vec<(usize, PathBuf)> = Vec::new();
    for (level, layer) in layers.iter().enumerate().rev() {
        // A symlink may have changed the path, so continue with the last path in the chain.
        let wanted = chain.last().map_or(path, |(_, path)| path);
        let Ok(resolved) = resolve(layer, wanted) else {
            break;
        };
        let candidate = layer.join(&resolved);
        match candidate.symlink_metadata() {
            // This layer does not have the directory, so try the next lower one.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Ok(metadata) if metadata.is_dir() => {
                chain.push((level, resolved));
                if !inherits(&candidate) {
                    break;
                }
            }
            // A file or a whiteout hides the lower layers' directory.
            _ => break,
        }
    }
    chain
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

/// Whether the directory takes some or all of its attributes from a lower layer.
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
