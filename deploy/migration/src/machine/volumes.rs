//! Moves local volumes and pods' directories from k3s or kubeadm to Caravel, and back for a revert.
//! It only renames directories, and never copies or deletes a volume.

use crate::installation::{KUBELET, names_in};
use anyhow::{Context as _, Result};
use caravel_host::files;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

pub(crate) const PODS: &str = "/var/lib/kubelet/pods";
/// The directory to which [`PODS`] is renamed. A migrated pod keeps its UID, so Caravel would
/// otherwise find the old kubelet's files in the pod's directory.
pub(crate) const OLD_PODS: &str = "/var/lib/kubelet/pods.before-caravel";

/// The names of the volumes in a directory.
pub fn names(directory: &Path) -> Vec<String> {
    let mut names = names_in(directory);
    names.retain(|name| name != "lost+found" && !name.starts_with('.'));
    names
}

pub(crate) fn mount_points() -> Result<Vec<PathBuf>> {
    let table = caravel_tree::mounts::table().context("read the mount table")?;
    Ok(caravel_tree::mounts::mount_points(&table)
        .map(|(point, _)| point)
        .collect())
}

/// Whether the directory `from` can be renamed into `to`, which need not exist yet.
pub(crate) fn is_renameable(from: &Path, to: &Path, mount_points: &[PathBuf]) -> bool {
    let mount_and_device = |path: &Path| {
        let real = path
            .ancestors()
            .find_map(|above| above.canonicalize().ok())?;
        let mounts = mount_points.iter().filter(|point| real.starts_with(point));
        let mount = mounts.max_by_key(|point| point.as_os_str().len()).cloned();
        // Compare devices too. A rename cannot cross Btrfs subvolumes, which share a mount but have
        // different device numbers.
        Some((mount, real.metadata().ok()?.dev()))
    };
    mount_and_device(from) == mount_and_device(to)
}

/// Renames each of `names` that is still in `from`.
pub fn rename_all(names: &[String], from: &Path, to: &Path) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let create = || {
        fs::create_dir_all(to.parent().unwrap_or(to))?;
        // Only root needs access to this directory, because pods reach their volumes through bind
        // mounts.
        DirBuilder::new().recursive(true).mode(0o700).create(to)
    };
    create().with_context(|| format!("create {}", to.display()))?;
    for name in names {
        rename(&from.join(name), &to.join(name))?;
    }
    Ok(())
}

/// Does nothing if `from` is absent, and fails if `to` exists and is not empty.
fn rename(from: &Path, to: &Path) -> Result<()> {
    if from.symlink_metadata().is_err() {
        return Ok(());
    }
    let attempt = || {
        files::rename(from, to)?;
        [to, from]
            .iter()
            .filter_map(|path| path.parent())
            .try_for_each(files::flush_directory)
    };
    attempt().with_context(|| format!("rename {} to {}", from.display(), to.display()))
}

/// Whether the pod with this directory has a CSI or NFS volume.
pub(crate) fn has_remote_volume(pod: &Path) -> bool {
    let plugins = [
        "volumes/kubernetes.io~csi",
        "volumes/kubernetes.io~nfs",
        "volumeDevices/kubernetes.io~csi",
    ];
    plugins.iter().any(|plugin| pod.join(plugin).exists())
}

/// The path prefixes of the kubelet's mount points. They are canonicalized, because the kubelet's
/// directory is often a symbolic link to another disk.
pub(crate) fn kubelet_mount_prefixes() -> Vec<String> {
    let root = fs::canonicalize(KUBELET).unwrap_or_else(|_| KUBELET.into());
    Vec::from(["pods", "plugins"].map(|name| format!("{}/{name}/", root.display())))
}

/// Unmounts every mount point that starts with one of `prefixes`.
pub(crate) fn unmount(prefixes: &[String]) -> Result<()> {
    // The closure selects the mount points to keep.
    caravel_lab::mounts::detach_below_but(Path::new("/"), |point| {
        let point = point.to_string_lossy();
        !prefixes
            .iter()
            .any(|prefix| point.starts_with(prefix.as_str()))
    })
}

/// Unmounts the volumes and namespaces of the old pods, which must have stopped, and renames
/// [`PODS`] to [`OLD_PODS`].
pub fn set_pods_aside() -> Result<()> {
    let mut prefixes = kubelet_mount_prefixes();
    prefixes.extend(["/run/k3s/", "/run/netns/cni-"].map(str::to_owned));
    unmount(&prefixes)?;
    rename(Path::new(PODS), Path::new(OLD_PODS))
}

/// Gives the old kubelet its pods' directories back. Caravel's pods must have stopped.
pub fn return_pods() -> Result<()> {
    if Path::new(OLD_PODS).exists() {
        // This removal never descends into a mount, so it cannot delete a volume's data.
        caravel_tree::remove(Path::new(PODS)).with_context(|| format!("remove {PODS}"))?;
    }
    rename(Path::new(OLD_PODS), Path::new(PODS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_move_is_resumed_and_overwrites_nothing() {
        let root = tempfile::tempdir().unwrap();
        let (old, new) = (root.path().join("old"), root.path().join("new/volumes"));
        let fill = |directory: PathBuf| {
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("data"), "").unwrap();
        };
        fill(old.join("pvc-a"));
        fill(old.join("pvc-b"));
        let all = names(&old);
        rename_all(&all[..1], &old, &new).unwrap();
        rename_all(&all, &old, &new).unwrap();
        assert_eq!((names(&old), names(&new)), (Vec::new(), all.clone()));
        fill(old.join("pvc-a"));
        assert!(rename_all(&all, &new, &old).is_err());
        assert!(new.join("pvc-a/data").exists());
    }

    #[test]
    fn only_csi_and_nfs_volumes_are_remote() {
        for (plugin, expected) in [("csi", true), ("nfs", true), ("local-volume", false)] {
            let pod = tempfile::tempdir().unwrap();
            fs::create_dir_all(pod.path().join(format!("volumes/kubernetes.io~{plugin}"))).unwrap();
            assert_eq!(has_remote_volume(pod.path()), expected, "{plugin}");
        }
    }

    #[test]
    fn a_rename_cannot_cross_a_mount() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let (volume, to) = (root.join("old/pvc-a"), root.join("new/volumes"));
        fs::create_dir_all(&volume).unwrap();
        // Each case has the only mount point, and whether the rename is possible.
        for (mount, expected) in [
            ("", true),
            ("old", false),
            ("old/pvc-a", false),
            ("other", true),
        ] {
            assert_eq!(
                is_renameable(&volume, &to, &[root.join(mount)]),
                expected,
                "{mount}"
            );
        }
    }
}
