//! Mounts image volumes. An image volume is a read-only overlay of an image's layers.
//!
//! The layers are listed in a file beside the mount, so that image garbage collection keeps them
//! even if the image's tag now refers to another image.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

use crate::error::{Cause, io};
use crate::mounts::mounter::{FileSystem, Mounter};
use crate::setup::create;

const DIRECTORY: &str = "volumes/kubernetes.io~image";

/// Returns the mount point if the volume is already mounted. The mount is reused, so a pod keeps
/// the image that was mounted first.
pub fn mounted(pod_dir: &Path, volume: &str, mounter: &dyn Mounter) -> Option<PathBuf> {
    let target = pod_dir.join(DIRECTORY).join(volume);
    let mount_points = mounter.mount_points_below(&target).ok()?;
    mount_points.contains(&target).then_some(target)
}

/// Mounts `layers`, which are listed topmost first, and returns the mount point.
///
/// # Errors
/// A layer cannot be opened, or the mount fails.
pub fn mount(
    pod_dir: &Path,
    volume: &str,
    layers: &[PathBuf],
    mounter: &dyn Mounter,
) -> Result<PathBuf, Cause> {
    let target = pod_dir.join(DIRECTORY).join(volume);
    create(&target)?;
    let list = target.with_extension("layers");
    let lines = layers.iter().map(|layer| format!("{}\n", layer.display()));
    fs::write(&list, lines.collect::<String>()).map_err(io("write", &list))?;
    // An overlay without an upper directory needs at least two lower directories, and rejects
    // duplicates. So add two empty directories, and skip repeated layers.
    let empty = ["empty-0", "empty-1"].map(|name| target.with_extension(name));
    empty.iter().try_for_each(|directory| create(directory))?;
    let mut lower: Vec<&PathBuf> = Vec::new();
    for layer in layers.iter().chain(&empty) {
        if !lower.contains(&layer) {
            lower.push(layer);
        }
    }
    // Mount options must fit in one memory page, so the layers are named by file descriptor, not by
    // path.
    let open = |layer: &PathBuf| File::open(layer).map_err(io("open", layer));
    let opened: Vec<File> = lower.into_iter().map(open).collect::<Result<_, _>>()?;
    let fd_paths = opened
        .iter()
        .map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()));
    let overlay = FileSystem {
        kind: "overlay",
        source: "overlay".into(),
        flags: MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        options: format!("lowerdir={}", Vec::from_iter(fd_paths).join(":")),
    };
    mounter
        .file_system(&overlay, &target)
        .map_err(io("mount an image on", &target))?;
    Ok(target)
}

/// The layers that the pod's image volumes use.
pub fn layers(pod_dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(pod_dir.join(DIRECTORY)) else {
        return Vec::new();
    };
    let mut all_layers = Vec::new();
    for entry in entries.flatten() {
        // Every entry that can be read as a file is a list of layers. The others are directories.
        if let Ok(list) = fs::read_to_string(entry.path()) {
            all_layers.extend(list.lines().map(PathBuf::from));
        }
    }
    all_layers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FakeMounter;

    #[test]
    fn a_repeated_layer_is_mounted_once_and_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let (pod, layer) = (dir.path().join("pod"), dir.path().to_owned());
        let (twice, mounter) = ([layer.clone(), layer], FakeMounter::default());
        assert_eq!(mounted(&pod, "v", &mounter), None);
        let target = mount(&pod, "v", &twice, &mounter).unwrap();
        // The lower directories are the layer and the two empty directories.
        assert_eq!(mounter.mounts()[&target].matches("/proc/").count(), 3);
        assert_eq!(mounted(&pod, "v", &mounter), Some(target));
        assert_eq!(layers(&pod), twice);
    }
}
