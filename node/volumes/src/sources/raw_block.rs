//! Holds the devices of a pod's raw block volumes open, from the pod's setup to its teardown.
//!
//! A container reaches such a device by its number. Once a device has been removed and nobody has it
//! open, the kernel gives its number to the next disk, and the container would write to that one.
//! As in the kubelet, a loop device does the holding, because it outlives the daemon.

use std::fs::{self, File};
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{major, minor};

use crate::deadline::Operation;
use crate::error::{Cause, io as failed};
use crate::mounts::loop_device::{self, Holder};
use crate::mounts::mounter::Mounter;
use crate::wait::poll_until;

/// An empty file in the pod's directory, which exists while the pod may hold devices. Its lock
/// orders [`hold`] and [`release_devices`], whose work continues after their deadlines.
const MARKER: &str = "holds-devices";
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// Holds `device`, the path of the pod's `volume`, unless the pod already does.
pub(crate) fn hold(
    pod_dir: &Path,
    volume: &str,
    device: &Path,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    let marker_path = pod_dir.join(MARKER);
    let marker = fs::create_dir_all(pod_dir)
        .and_then(|()| File::create(&marker_path))
        .map_err(failed("create", &marker_path))?;
    let (owner, device) = (owner(pod_dir), device.to_owned());
    let work = move |_: &dyn Mounter| {
        hold_blocking(&marker, &owner, &device).map_err(failed("attach a loop device to", &device))
    };
    let operation_path = marker_path.join(volume);
    mounter.with_deadline(Operation::HoldDevice, &operation_path, Box::new(work))
}

fn hold_blocking(marker: &File, owner: &str, device: &Path) -> io::Result<()> {
    marker.lock()?;
    if marker.metadata()?.nlink() == 0 {
        return Err(io::Error::other("the pod's devices have been released"));
    }
    let found = fs::metadata(device)?;
    if !found.file_type().is_block_device() {
        return Err(io::Error::other("it is not a block device"));
    }
    let holders = loop_device::holders(owner)?;
    if holders.iter().any(|holder| holder.device == found.rdev()) {
        return Ok(());
    }
    let opened = match open_in_dev(found.rdev()) {
        Some(opened) => opened,
        None => File::open(device)?,
    };
    loop_device::attach(&opened, owner)
}

/// Opens a block device by the kernel's name for it. A CSI driver's own path may be on a file system
/// with `nodev`, and an open file there would keep the driver's mount busy.
fn open_in_dev(number: u64) -> Option<File> {
    let path = format!("/sys/dev/block/{}:{}/uevent", major(number), minor(number));
    let facts = fs::read_to_string(path).ok()?;
    let name = facts
        .lines()
        .find_map(|line| line.strip_prefix("DEVNAME="))?;
    let opened = File::open(Path::new("/dev").join(name)).ok()?;
    (opened.metadata().ok()?.rdev() == number).then_some(opened)
}

/// Closes the devices of the pod's raw block volumes. Its containers must have exited. A CSI driver
/// may be unable to detach a device before this.
///
/// # Errors
/// A device may still be open. The caller should retry later.
pub fn release_devices(pod_dir: &Path, mounter: &dyn Mounter) -> Result<(), Cause> {
    let marker_path = pod_dir.join(MARKER);
    let marker = match File::open(&marker_path) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(()),
        marker => marker.map_err(failed("open", &marker_path))?,
    };
    let directory = pod_dir.to_owned();
    let work = move |_: &dyn Mounter| {
        release_blocking(&marker, &directory)
            .map_err(failed("detach the loop devices of", &directory))
    };
    mounter.with_deadline(Operation::ReleaseDevices, &marker_path, Box::new(work))
}

fn release_blocking(marker: &File, pod_dir: &Path) -> io::Result<()> {
    marker.lock()?;
    let holders = || loop_device::holders(&owner(pod_dir));
    holders()?.into_iter().try_for_each(Holder::detach)?;
    let are_detached = || holders().is_ok_and(|left| left.is_empty());
    if !poll_until(Instant::now() + DETACH_TIMEOUT, are_detached) {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    fs::remove_file(pod_dir.join(MARKER))
}

/// Returns the pod's UID, which is the name of its directory.
fn owner(pod_dir: &Path) -> String {
    let name = pod_dir.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}
