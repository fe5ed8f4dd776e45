//! Gives a host of a lab its own disk, and fills that disk to simulate a lack of space. A *lab* is
//! a test cluster on one machine, and a *host* is one of its simulated machines. `Layout` has the
//! paths of the lab's files, and `Record` has the lab's settings.
//!
//! The disk is an ext4 file system in a sparse file. Filling the disk only reserves blocks in that
//! file system, which takes no space on the real disk. A host without its own disk cannot be
//! filled.

use crate::layout::Layout;
use crate::network::links::run_with_input;
use crate::record::{Host, Record};
use anyhow::Context as _;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;

/// The sizes that a disk may have, in bytes.
pub const SIZES: RangeInclusive<u64> = (256 << 20)..=(64 << 30);
/// The host's [private directories](crate::layout::PRIVATE_DIRECTORIES) that are on its disk.
const ON_DISK: [&str; 4] = ["lib", "kubelet", "pods", "containers"];

fn mount_point(layout: &Layout, host: &Host) -> PathBuf {
    layout.host(&host.name).join("disk")
}

/// The file that takes up the disk's free space.
fn filler(layout: &Layout, host: &Host) -> PathBuf {
    mount_point(layout, host).join("filler")
}

/// Creates and mounts a host's disk. It must be called before the host is created.
pub(crate) fn create(layout: &Layout, host: &Host, bytes: u64) -> anyhow::Result<()> {
    let (home, point) = (layout.host(&host.name), mount_point(layout, host));
    let image = home.join("disk.img");
    fs::create_dir_all(&point)?;
    fs::File::create(&image)?.set_len(bytes)?;
    // No blocks are reserved for root. The inode tables and the journal are initialized lazily, so
    // that the image stays sparse.
    let mut format = Command::new("mkfs.ext4");
    format.args(["-q", "-m", "0", "-E", "lazy_itable_init,lazy_journal_init"]);
    run_with_input(format.arg(&image), "").context("--disk-size needs e2fsprogs")?;
    let mut mount = Command::new("mount");
    mount.args(["-o", "loop,noinit_itable"]);
    run_with_input(mount.arg(&image).arg(&point), "").context("--disk-size needs loop devices")?;
    for name in ON_DISK {
        fs::create_dir(point.join(name))?;
        std::os::unix::fs::symlink(point.join(name), home.join(name))?;
    }
    Ok(())
}

/// Allocates all free space of the host's disk. A later call allocates what was freed in between.
pub fn fill(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let device = |path: PathBuf| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let is_mounted = device(mount_point(layout, host)) != device(layout.host(&host.name));
    let bytes = match record.disk_size {
        Some(bytes) if is_mounted => bytes,
        _ => anyhow::bail!("{} has no disk of its own", host.name),
    };
    let path = filler(layout, host);
    let file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| format!("create {}", path.display()))?;
    // The file asks for the size of the whole disk, which always exceeds the free space. The call
    // fails with `ENOSPC`, but ext4 keeps the blocks that it could allocate.
    let length = i64::try_from(bytes)?;
    match fallocate(&file, FallocateFlags::empty(), 0, length) {
        Ok(()) | Err(Errno::ENOSPC) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("fill the disk of {}", host.name)),
    }
}

/// Frees the space that [`fill`] allocated. Idempotent.
pub fn release(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let path = filler(layout, host);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
