//! Mounts of the calling process's namespace, found by where they are.

use anyhow::Context as _;
use nix::mount::{MntFlags, umount2};
use std::path::{Path, PathBuf};

/// Unmounts everything below `dir`, the last mounted first. A mount at `dir` itself stays.
pub fn detach_below(dir: &Path) -> anyhow::Result<()> {
    detach_below_but(dir, |_| false)
}

/// As [`detach_below`], except for the mount points that are to stay.
pub fn detach_below_but(dir: &Path, stays: impl Fn(&Path) -> bool) -> anyhow::Result<()> {
    let table = caravel_tree::mounts::table()?;
    let mut points: Vec<PathBuf> = caravel_tree::mounts::mount_points(&table)
        .map(|(point, _)| point)
        .filter(|point| point.starts_with(dir) && point != dir && !stays(point))
        .collect();
    points.reverse();
    for point in points {
        match umount2(&point, MntFlags::MNT_DETACH) {
            // It went with one that was mounted around it.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("unmount {}", point.display()));
            }
        }
    }
    Ok(())
}
