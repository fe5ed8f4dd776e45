//! Restores a volume from a backup, and moves a volume from a *source* node to a *target* node.
//! The control plane requests a move as a series of jobs:
//!
//! 1. `check_source` and `check_target` test that the move is possible.
//! 2. `checksum_of_source` waits until the pods have stopped, and computes the volume's checksum.
//! 3. `export` writes a tar archive on the source, which `import` extracts on the target.
//!
//! A restore or an import builds the volume in a temporary directory, verifies it, and only then
//! gives it its final name. From then on it may be in use, so no job writes to it again.
//!
//! A job that has only a size to report returns `Outcome::Checked`.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use caravel_api::storage::is_node_path;
use caravel_backup::job::{Outcome, VerifiedCopy};
use caravel_backup::mib;
use caravel_host::files;
use caravel_volumes::local_path::{self, DIRECTORY};
use caravel_volumes::{KernelMounter, QUOTA_ATTRIBUTE};

use crate::context::{Context, POLL};
use crate::error::{JobError, io};
use crate::program::{self, DATA, Event, Mount, VOLUME_STALL_TIMEOUT};
use crate::restic::snapshot::{self, Snapshot};
use crate::restic::{Cache, Restic};
use crate::volume::checksum::checksum;
use crate::volume::scan::scan;

/// How long the containers of a force-deleted pod may take to stop.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn restore(
    context: &Context<'_>,
    restic: &Restic<'_>,
    id: &str,
) -> Result<Outcome, JobError> {
    let backup = snapshot::find(&restic.open()?, id).and_then(Snapshot::backup);
    let backup = backup.ok_or_else(|| JobError::NoBackup(id.to_owned()))?;
    create(
        context,
        backup.bytes,
        |directory| restic.restore(&backup, directory, Cache::Shared),
        // restic verifies the files as part of the restore.
        |_| Ok(()),
    )
}

/// Checks that this node can export the volume, and returns the volume's size.
pub(crate) fn check_source(context: &Context<'_>) -> Result<Outcome, JobError> {
    check_tar(context)?;
    Ok(Outcome::Checked {
        bytes: disk_usage(context)?,
    })
}

/// Deletes the old directory that a restore has replaced. Fails if that directory is not empty.
pub(crate) fn remove_empty(context: &Context<'_>) -> Result<Outcome, JobError> {
    let path = context.volume_directory()?;
    let root = path.parent().unwrap_or(&path);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let remove = || -> std::io::Result<()> {
        if std::fs::read_dir(&path)?.next().is_some() {
            return Err(std::io::ErrorKind::DirectoryNotEmpty.into());
        }
        // Unlike `remove_dir`, these two steps also release the directory's quota.
        local_path::retire(root, &name)?;
        local_path::purge(root, &name)
    };
    remove().map_err(io("delete the previous directory"))?;
    Ok(Outcome::Checked { bytes: 0 })
}

/// Checks that this node can import a volume of `bytes`.
pub(crate) fn check_target(context: &Context<'_>, bytes: u64) -> Result<Outcome, JobError> {
    check_tar(context)?;
    check_space(context, bytes)?;
    Ok(Outcome::Checked { bytes })
}

/// Waits until no pod uses the volume, and returns its checksum and size.
pub(crate) fn checksum_of_source(context: &Context<'_>) -> Result<Outcome, JobError> {
    let started = Instant::now();
    while !context.users()?.is_empty() {
        context
            .control
            .set_progress("waiting for the containers to stop");
        context.control.check_cancelled()?;
        if started.elapsed() > RELEASE_TIMEOUT {
            return Err(JobError::InUse);
        }
        std::thread::sleep(POLL);
    }
    let checksum = checksum(
        &context.volume_directory()?,
        context.control,
        "reading the source",
    )?;
    Ok(Outcome::Checksum {
        checksum,
        bytes: disk_usage(context)?,
    })
}

pub(crate) fn export(context: &Context<'_>, archive: OwnedFd) -> Result<Outcome, JobError> {
    let mut command = tar(context, Mount::ReadOnly(&context.volume_directory()?))?;
    command
        .args(["--create", "--format=posix", "--sparse", "."])
        .stdout(archive);
    let mut bytes = 0;
    program::run(context, command, VOLUME_STALL_TIMEOUT, |event| {
        if let Event::BytesWritten(written) = event {
            bytes = written;
        }
        Ok(())
    })?;
    Ok(Outcome::Checked { bytes })
}

/// Extracts `archive` into a new directory. `expected` and `bytes` are the checksum and the size
/// that the source node has reported.
pub(crate) fn import(
    context: &Context<'_>,
    archive: OwnedFd,
    expected: &str,
    bytes: u64,
) -> Result<Outcome, JobError> {
    let extract = |directory: &Path| {
        let mut command = tar(context, Mount::Writable(directory))?;
        command
            .args([
                "--extract",
                "--same-owner",
                "--same-permissions",
                "--delay-directory-restore",
            ])
            .stdin(archive);
        program::run(context, command, VOLUME_STALL_TIMEOUT, |event| {
            if let Event::BytesWritten(done) = event {
                context.control.set_progress(format!(
                    "copying: {} of {}",
                    mib(done.min(bytes)),
                    mib(bytes)
                ));
                // Do not trust the source node to send only the announced size.
                if done > bytes.max(context.volume.capacity).saturating_mul(2) {
                    return Err(JobError::Mismatch);
                }
            }
            Ok(())
        })
    };
    create(context, bytes, extract, |copy| {
        let actual = checksum(copy, context.control, "verifying the copy")?;
        if actual != expected {
            return Err(JobError::Mismatch);
        }
        Ok(())
    })
}

fn tar(context: &Context<'_>, volume: Mount<'_>) -> Result<Command, JobError> {
    let mut command = program::command(context, "tar", volume)?;
    command.args([
        "--file=-",
        "--directory",
        DATA,
        "--numeric-owner",
        "--blocking-factor=128",
        "--read-full-records",
    ]);
    command.args([
        "--xattrs",
        "--xattrs-include=*",
        "--xattrs-exclude=security.selinux",
    ]);
    Ok(command)
}

/// Checks that tar is GNU tar. BusyBox's tar rejects the options.
fn check_tar(context: &Context<'_>) -> Result<(), JobError> {
    let mut command = tar(context, Mount::None)?;
    command.arg("--version");
    program::run(context, command, VOLUME_STALL_TIMEOUT, |_| Ok(()))
        .or(Err(JobError::NotInstalled("GNU tar".to_owned())))
}

fn disk_usage(context: &Context<'_>) -> Result<u64, JobError> {
    let scan = scan(&context.volume_directory()?, context.control)?;
    Ok(scan.bytes - scan.holes)
}

/// Returns the directory that holds the volumes: the data directory, or the StorageClass's
/// `nodePath`.
fn disk(context: &Context<'_>) -> Result<PathBuf, JobError> {
    match &context.volume.node_path {
        None => Ok(context.node.data_dir.clone()),
        Some(path) if is_node_path(path) && Path::new(path).is_dir() => Ok(path.into()),
        Some(path) => Err(JobError::NoDirectory(path.into())),
    }
}

/// Fails if the copy would push the free disk space below the eviction threshold, which would make
/// the node evict pods.
fn check_space(context: &Context<'_>, needed: u64) -> Result<(), JobError> {
    let disk = disk(context)?;
    let space = rustix::fs::statvfs(disk.join(DIRECTORY)).or_else(|_| rustix::fs::statvfs(&disk));
    let space = space.map_err(io("measure the free space"))?;
    let reserve = (context.node.disk_reserve)(space.f_blocks.saturating_mul(space.f_frsize));
    let free = space
        .f_bavail
        .saturating_mul(space.f_frsize)
        .saturating_sub(reserve);
    if needed > free {
        return Err(JobError::NoSpace { needed, free });
    }
    Ok(())
}

/// The temporary directory `VOLUME.partial`, in which a copy is built. It is deleted on drop unless
/// it has been renamed.
pub(crate) struct ScratchDirectory<'a> {
    context: &'a Context<'a>,
    root: PathBuf,
    name: String,
}

impl<'a> ScratchDirectory<'a> {
    pub fn new(context: &'a Context<'a>) -> Result<Self, JobError> {
        Ok(Self {
            context,
            root: disk(context)?.join(DIRECTORY),
            name: format!("{}.partial", context.volume.name),
        })
    }

    /// Creates the directory, calls `write_content` on it, flushes it, and returns its path.
    pub fn fill(
        &self,
        bytes: u64,
        write_content: impl FnOnce(&Path) -> Result<(), JobError>,
    ) -> Result<PathBuf, JobError> {
        let volume = self.context.volume;
        self.discard().map_err(io("remove an interrupted copy"))?;
        check_space(self.context, bytes)?;
        if let Some(node_path) = &volume.node_path {
            let default_root = self.context.node.data_dir.join(DIRECTORY);
            local_path::disk::check_mounted(&default_root, Path::new(node_path))
                .map_err(io("check the disk of the nodePath"))?;
            // Create the volumes' root directory in the `nodePath`, with the marker file by which
            // the provisioner later sees that this disk is mounted.
            local_path::mark(&self.root).map_err(io("prepare the nodePath"))?;
        }
        // A source volume without a quota may have outgrown its capacity. Its data would not fit
        // into a quota, so the directory is then filled without one.
        let limit = (bytes <= volume.capacity).then_some(volume.capacity);
        let path = local_path::make(&self.root, &self.name, limit, &KernelMounter)
            .map_err(io("create the copy"))?
            .path;
        let opened = File::open(&path).map_err(io("open the copy"))?;
        keeping_quota_project(&path, write_content)?;
        self.context.control.set_progress("flushing the copy");
        rustix::fs::syncfs(opened).map_err(io("flush the copy"))?;
        Ok(path)
    }

    /// Deletes the directory: `retire` renames it, and `purge` deletes the renamed directory. The
    /// first `purge` finishes an earlier deletion that was interrupted.
    fn discard(&self) -> std::io::Result<()> {
        let purge = || drop(local_path::purge(&self.root, &self.name));
        purge();
        local_path::retire(&self.root, &self.name)?;
        purge();
        Ok(())
    }
}

impl Drop for ScratchDirectory<'_> {
    fn drop(&mut self) {
        let _ = self.discard();
    }
}

/// Calls `write_content` on `path`, and then restores the extended attribute that holds the
/// directory's quota project ID. Copying overwrites that attribute with the source's value.
fn keeping_quota_project(
    path: &Path,
    write_content: impl FnOnce(&Path) -> Result<(), JobError>,
) -> Result<(), JobError> {
    let project = xattr::get(path, QUOTA_ATTRIBUTE).unwrap_or_default();
    let written = write_content(path);
    match project {
        Some(project) => {
            xattr::set(path, QUOTA_ATTRIBUTE, &project).map_err(io("record the quota"))?
        }
        None => {
            let _ = xattr::remove(path, QUOTA_ATTRIBUTE);
        }
    }
    written
}

/// Creates the volume's new directory, whose name is `volume.copy`. `fill` writes its content, and
/// `verify` checks it. A directory that an earlier attempt has completed is only verified.
fn create(
    context: &Context<'_>,
    bytes: u64,
    fill: impl FnOnce(&Path) -> Result<(), JobError>,
    verify: impl Fn(&Path) -> Result<(), JobError>,
) -> Result<Outcome, JobError> {
    let volume = context.volume;
    let root = disk(context)?.join(DIRECTORY);
    let path = root.join(&volume.copy);
    if path.parent() != Some(&root) {
        // The name must not lead into another directory.
        return Err(JobError::NotAVolume(volume.copy.clone()));
    }
    if path.exists() {
        verify(&path)?;
    } else {
        let scratch = ScratchDirectory::new(context)?;
        let partial = scratch.fill(bytes, fill)?;
        verify(&partial)?;
        files::rename(&partial, &path).map_err(io("rename the copy"))?;
    }
    files::flush_directory(&root).map_err(io("flush the copy"))?;
    let directory = local_path::resize(&root, &volume.copy, volume.capacity, &KernelMounter)
        .map_err(io("set the quota"))?;
    Ok(Outcome::Copied(VerifiedCopy {
        path: path.to_string_lossy().into_owned(),
        has_quota: directory.is_limited,
    }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use caravel_backup::job::Volume;
    use caravel_node_state::pods::Pods;

    use super::*;
    use crate::context::{Control, Node};
    use crate::group::{Member, PauseLock};

    #[test]
    fn a_copy_leaves_the_eviction_threshold_free() {
        let disk = tempfile::tempdir().unwrap();
        let check = |reserve: fn(u64) -> u64| {
            let context = Context {
                node: &Node {
                    data_dir: disk.path().to_owned(),
                    kubelet_dir: PathBuf::new(),
                    run_dir: PathBuf::new(),
                    cgroup_parent: String::new(),
                    disk_reserve: Arc::new(reserve),
                    pods: Pods::default(),
                },
                volume: &Volume {
                    capacity: 1,
                    ..Volume::default()
                },
                control: &Control::default(),
                member: &Member::alone(""),
                pausing: &PauseLock::default(),
            };
            check_space(&context, 1)
        };
        check(|_| 0).unwrap();
        let refused = check(|capacity| capacity);
        assert!(matches!(refused, Err(JobError::NoSpace { free: 0, .. })));
    }
}
