//! Mounts `local` volumes in `Filesystem` mode. A directory is bind-mounted. For a block device,
//! the file system on it is mounted.
//!
//! Follows `pkg/volume/local`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use k8s_openapi::api::core::v1::{LocalVolumeSource, Pod};
use nix::mount::MsFlags;

use crate::error::{Cause, io};
use crate::files::ownership;
use crate::mounts::device::{self, Device};
use crate::mounts::mount_options;
use crate::mounts::mounter::Mounter;

/// Mounts the volume at `target` and applies `fsGroup`, blocking until both are done. If the volume
/// is a directory, `options` are ignored except for the flags of a bind mount, such as `noexec`.
pub(crate) fn mount(
    source: &LocalVolumeSource,
    options: &[String],
    (pod, read_only): (&Pod, bool),
    target: &Path,
    mounter: &dyn Mounter,
) -> Result<(), Cause> {
    let path = Path::new(&source.path);
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(Cause::NoPath(source.path.clone()));
        }
        metadata => metadata.map_err(io("stat", path))?,
    };
    let is_device = metadata.file_type().is_block_device();
    if !is_device && !metadata.is_dir() {
        let why = format!(
            "{}: only directory and block device are supported",
            source.path
        );
        return Err(Cause::Field(why));
    }
    if !mounter.is_mounted(target).map_err(io("look up", target))? {
        fs::create_dir_all(target).map_err(io("create", target))?;
        if is_device {
            let device = Device {
                path,
                fs_type: source.fs_type.as_deref(),
                options,
                read_only,
            };
            device::mount(&device, target, mounter)?;
        } else {
            let from = File::open(path).map_err(io("open", path))?;
            (mounter.bind(from.as_fd(), target)).map_err(io("bind", target))?;
        }
    }
    let (flags, _) = mount_options::split(options);
    if !is_device && !flags.is_empty() {
        // `restrict` remounts the bind mount with these flags.
        (mounter.restrict(target, flags)).map_err(io("apply mountOptions to", target))?;
    }
    if read_only || flags.contains(MsFlags::MS_RDONLY) {
        return Ok(());
    }
    let top = if is_device { target } else { path };
    match ownership::apply_fs_group(top, pod) {
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        applied => applied.map_err(io("set the group of", path)),
    }
}
