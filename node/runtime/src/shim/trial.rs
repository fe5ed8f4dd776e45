//! `caravel shim trial`: checks that this machine can run containers. It runs one throwaway
//! container, the *trial*, the way that a pod's containers are run, and prints the result.
//!
//! This process makes its mounts in a mount namespace of its own, so they disappear when it exits.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

use super::launch;
use crate::disk::paths::{LAYERS, ROOTFS};
use crate::host::cgroup::Hierarchy;
use crate::sandbox;
use crate::spec::{ContainerSpec, Resources, SandboxSpec};
use crate::trial::{self, REPLACED_DIRECTORY, Trial, TrialError};

/// The name of the trial's directory and cgroup is this prefix, followed by this process's ID. No
/// container ID starts with a dot.
const PREFIX: &str = ".caravel-trial-";
const NONE: Option<&str> = None;

/// Runs the trial that `argument` describes in JSON, and prints the result as JSON. Returns the
/// exit code, which is 0 if a result was printed, even a failure.
pub fn run(argument: &[u8]) -> i32 {
    let Ok(trial) = serde_json::from_slice::<Trial>(argument) else {
        return 2;
    };
    let result = attempt_and_clean_up(&trial);
    let report = serde_json::to_vec(&result).unwrap_or_default();
    let mut stdout = io::stdout();
    match stdout.write_all(&report).and_then(|()| stdout.flush()) {
        Ok(()) => 0,
        Err(_) => 1,
    }
}

/// Runs the trial, and removes its directory and cgroup, as well as those of earlier trials.
fn attempt_and_clean_up(trial: &Trial) -> Result<(), TrialError> {
    // `trial.data` is the node's data directory, which may not exist yet. Work in its directory for
    // layers, or else in the nearest ancestor that exists.
    let layers = trial.data.join(LAYERS);
    let parent = layers.ancestors().find(|directory| directory.is_dir());
    let parent = parent.unwrap_or(Path::new("."));
    let parent = parent.canonicalize().unwrap_or_else(|_| parent.to_owned());
    let name = format!("{PREFIX}{}", std::process::id());
    let cgroup_of = |name: &str| format!("{}/{name}", trial.cgroup_parent.trim_end_matches('/'));
    let hierarchy = Hierarchy::detect();
    let remove = |name: &str| {
        let _ = hierarchy.remove(&cgroup_of(name));
        let _ = caravel_tree::remove(&parent.join(name));
    };
    for leftover in leftovers(&parent) {
        remove(&leftover);
    }
    let result = attempt(trial, &parent.join(&name), &hierarchy, &cgroup_of(&name));
    let _ = nix::mount::umount2(
        &parent.join(&name).join("run"),
        nix::mount::MntFlags::MNT_DETACH,
    );
    // Check for a full disk, which the error may not show: without space for its work directory,
    // overlayfs mounts read-only instead of failing.
    let is_full = is_nearly_full(&parent);
    remove(&name);
    match result {
        Err(_) if is_full => Err(TrialError::DiskFull(trial.data.clone())),
        result => result,
    }
}

/// Whether the file system of `path` has almost no free blocks or inodes.
fn is_nearly_full(path: &Path) -> bool {
    let Ok(disk) = nix::sys::statvfs::statvfs(path) else {
        return false;
    };
    let lacks_blocks = disk.blocks() > 0 && disk.blocks_free() < 64;
    let lacks_inodes = disk.files() > 0 && disk.files_free() < 64;
    lacks_blocks || lacks_inodes
}

/// The directories of earlier trials whose process was killed. A directory with this process's own
/// ID is one of them, because this trial has not created its directory yet.
fn leftovers(parent: &Path) -> Vec<String> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let is_leftover =
        |pid: &str| pid == std::process::id().to_string() || !Path::new("/proc").join(pid).exists();
    names
        .filter(|name| name.strip_prefix(PREFIX).is_some_and(is_leftover))
        .collect()
}

/// Runs the container in `cgroup`, with all its files below the directory `top`.
fn attempt(
    trial: &Trial,
    top: &Path,
    hierarchy: &Hierarchy,
    cgroup: &str,
) -> Result<(), TrialError> {
    let data_error = |step: &str, error: io::Error| TrialError::of_data(&trial.data, step, &error);
    let (image, run) = (top.join("image"), top.join("run"));
    let create = || {
        // The container deletes and recreates this directory, to test overlayfs.
        fs::create_dir_all(image.join(REPLACED_DIRECTORY))?;
        fs::write(image.join(REPLACED_DIRECTORY).join("file"), "image")?;
        // Create these mount points in the image. They would otherwise be created in overlayfs's
        // upper layer, where a full disk gives no specific error.
        for directory in ["dev", "proc", "sys"] {
            fs::create_dir(image.join(directory))?;
        }
        fs::create_dir(&run)
    };
    create().map_err(|error| data_error("write", error))?;
    isolate(&run).map_err(|error| TrialError::Sandbox(format!("mount namespace: {error}")))?;
    let resources = Resources {
        cpu_shares: Some(1024),
        ..Resources::default()
    };
    let spec = ContainerSpec {
        id: "trial".into(),
        lower: vec![image],
        args: vec!["trial".into()],
        resources: resources.clone(),
        is_trial: true,
        ..ContainerSpec::default()
    };

    // Test the root file system alone first, to distinguish faults of the data directory from others.
    let rootfs = run.join("root").join(ROOTFS);
    launch::mount_root(&run.join("root"), &top.join("root"), &spec, &rootfs, None)
        .map_err(|error| data_error("mount an overlay", error))?;
    trial::write_files(&rootfs).map_err(|error| data_error("write to an overlay", error))?;
    // The rest tests libcontainer, which a node with an external OCI runtime does not use.
    if trial.root_only {
        return Ok(());
    }
    if lacks_mount_setattr() {
        return Err(TrialError::Kernel);
    }

    let pod = SandboxSpec {
        pod_uid: "trial".into(),
        hostname: "trial".into(),
        resources,
        ..SandboxSpec::default()
    };
    let sandbox = sandbox::create(&run.join("sandbox"), pod, hierarchy, cgroup)
        .map_err(|error| TrialError::Sandbox(error.to_string()))?;
    let failed = |error: nix::Error| TrialError::Start(error.to_string());
    // Adopt the container's process when its parent exits, so that `waitpid` can wait for it.
    nix::sys::prctl::set_child_subreaper(true).map_err(failed)?;
    let container_cgroup = format!("{}/trial", sandbox.cgroup);
    let launched = launch::launch(
        &run.join("container"),
        &top.join("layer"),
        &spec,
        &sandbox,
        &container_cgroup,
    );
    let launched = launched.map_err(|failure| {
        let message = failure.to_string();
        if reports_full_disk(&message) {
            return TrialError::DiskFull(trial.data.clone());
        }
        TrialError::Start(message)
    })?;
    match waitpid(Pid::from_raw(launched.process.pid), None).map_err(failed)? {
        WaitStatus::Exited(_, 0) => Ok(()),
        // The container exits with the `errno` of the write that failed.
        WaitStatus::Exited(_, errno) => Err(data_error(
            "write in a container",
            io::Error::from_raw_os_error(errno),
        )),
        other => Err(TrialError::Start(format!(
            "its process exited with {other:?}"
        ))),
    }
}

/// Whether the root filesystem could not be prepared for lack of space. This matches on the
/// message, because libcontainer passes only the text of an error between its processes.
fn reports_full_disk(message: &str) -> bool {
    message.contains("No space left on device") && message.contains("rootfs")
}

/// Enters a new mount namespace, with a tmpfs at `run` that stands in for `/run/caravel`.
fn isolate(run: &Path) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    mount(
        Some("trial"),
        run,
        Some("tmpfs"),
        MsFlags::empty(),
        Some("mode=700"),
    )
}

fn lacks_mount_setattr() -> bool {
    // SAFETY: the size argument is zero, so the kernel rejects the call before it reads any
    // pointer.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, -1, 0usize, 0, 0usize, 0usize) };
    result < 0 && nix::errno::Errno::last() == nix::errno::Errno::ENOSYS
}
