//! Unmounts the mounts below a directory, in the calling process's mount namespace.

use anyhow::Context as _;
use nix::mount::{MntFlags, umount2};
use std::path::{Path, PathBuf};

/// Unmounts everything below `dir`, the last mounted first. A mount at `dir` itself stays.
pub fn detach_below(dir: &Path) -> anyhow::Result<()> {
    detach_below_but(dir, |_| false)
}

/// Like [`detach_below`], but keeps the mount points for which `keep` returns true.
pub fn detach_below_but(dir: &Path, keep: impl Fn(&Path) -> bool) -> anyhow::Result<()> {
    let table = caravel_tree::mounts::table()?;
    let mut points: Vec<PathBuf> = caravel_tree::mounts::mount_points(&table)
        .map(|(point, _)| point)
        .filter(|point| point.starts_with(dir) && point != dir && !keep(point))
        .collect();
    points.reverse();
    for point in points {
        match umount2(&point, MntFlags::MNT_DETACH) {
            // The mount may already have been detached along with an enclosing one.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("unmount {}", point.display()));
            }
        }
    }
    Ok(())
}
