//! Directories that a layer needs and does not carry: `tmp/file` without `tmp/`.
//!
//! They must keep the mode and owner that the layers below gave them, but overlayfs shows the topmost one's. A layer is
//! shared by images with different layers below it, so such an image gets one more layer that holds only these directories.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

/// The attribute that marks such a directory when it is unpacked.
pub(crate) const IMPLIED: &str = "trusted.caravel.implied";
pub(crate) const OPAQUE: &str = "trusted.overlay.opaque";

/// Longer paths, joined to the layer's own, might not fit into `PATH_MAX`. Such directories stay as they were unpacked.
const LONGEST_PATH: usize = 3072;

struct Directory {
    meant: Metadata,
    /// The topmost layer shows another mode or owner.
    hidden: bool,
}

/// Makes the layer `top` if `layers` (lowest first) need it.
pub(crate) fn restore(layers: &[PathBuf], top: &Path) -> io::Result<()> {
    if layers.len() < 2 || top.exists() {
        return Ok(());
    }
    let mut directories = BTreeMap::new();
    for layer in layers {
        overlay(layer, &mut directories)?;
    }
    if !directories.values().any(|directory| directory.hidden) {
        return Ok(());
    }
    let work = crate::scratch::Scratch(tempfile::tempdir_in(top.parent().unwrap_or(top))?.keep());
    let root = work.0.join("root");
    for (path, _) in directories.iter().filter(|(_, directory)| directory.hidden) {
        fs::create_dir_all(root.join(path))?;
        for (path, Directory { meant, .. }) in path
            .ancestors()
            .filter_map(|path| directories.get_key_value(path))
        {
            chown(root.join(path), Some(meant.uid()), Some(meant.gid()))?;
            fs::set_permissions(root.join(path), meant.permissions())?;
        }
    }
    rustix::fs::syncfs(fs::File::open(&root)?)?;
    fs::rename(root, top).or_else(|error| if top.exists() { Ok(()) } else { Err(error) })
}

fn overlay(layer: &Path, directories: &mut BTreeMap<PathBuf, Directory>) -> io::Result<()> {
    let has = |path: &Path, name| matches!(xattr::get(layer.join(path), name), Ok(Some(_)));
    let rights = |of: &Metadata| (of.mode(), of.uid(), of.gid());
    let mut waiting = vec![PathBuf::new()];
    while let Some(parent) = waiting.pop() {
        if has(&parent, OPAQUE) {
            forget_below(directories, &parent);
        }
        for entry in fs::read_dir(layer.join(&parent))? {
            let entry = entry?;
            let path = parent.join(entry.file_name());
            if !entry.file_type()?.is_dir() {
                if directories.remove(&path).is_some() {
                    forget_below(directories, &path);
                }
                continue;
            }
            if path.as_os_str().len() > LONGEST_PATH {
                continue;
            }
            let own = entry.metadata()?;
            match directories.get_mut(&path) {
                Some(below) if has(&path, IMPLIED) => {
                    below.hidden = rights(&below.meant) != rights(&own)
                }
                _ => {
                    directories.insert(
                        path.clone(),
                        Directory {
                            meant: own,
                            hidden: false,
                        },
                    );
                }
            }
            waiting.push(path);
        }
    }
    Ok(())
}

fn forget_below(directories: &mut BTreeMap<PathBuf, Directory>, parent: &Path) {
    let from_here = directories
        .range(parent.to_owned()..)
        .map(|(path, _)| path.clone());
    let below: Vec<PathBuf> = from_here
        .take_while(|path| path.starts_with(parent))
        .filter(|path| path != parent)
        .collect();
    for path in below {
        directories.remove(&path);
    }
}
