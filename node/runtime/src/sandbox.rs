//! A pod's sandbox: its namespaces, `/dev/shm` and cgroup. Bind mounts keep the namespaces alive,
//! so a restarted daemon finds the namespaces again. A pause process exists only for a shared PID
//! namespace.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::disk::paths::{self, read_json, write_atomic};
use crate::host::cgroup::{self, Hierarchy};
use crate::spec::SandboxSpec;
use crate::state::{Sandbox, UserNamespace};

mod id_ranges;
mod users;

const FILE: &str = "sandbox.json";
const DEFAULT_SHM_BYTES: u64 = 64 * 1024 * 1024;
/// containerd's defaults for a pod's network namespace: any user may listen on a privileged port and send a ping.
const NETWORK_SYSCTLS: [(&str, &str); 2] = [
    ("net.ipv4.ip_unprivileged_port_start", "0"),
    ("net.ipv4.ping_group_range", "0 2147483647"),
];

fn with_context(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

pub fn load(dir: &Path) -> io::Result<Option<Sandbox>> {
    read_json(&dir.join(FILE))
}

pub fn save(dir: &Path, sandbox: &Sandbox) -> io::Result<()> {
    write_atomic(&dir.join(FILE), &serde_json::to_vec(sandbox)?)
}

/// Creates everything except the pause process. Call it on a dedicated thread that exits
/// afterwards, because this function moves the thread out of the host's namespaces. `parent` is the
/// parent cgroup of all pods.
pub fn create(
    dir: &Path,
    spec: SandboxSpec,
    hierarchy: &Hierarchy,
    parent: &str,
) -> io::Result<Sandbox> {
    fs::create_dir_all(dir)?;
    let group = cgroup::pod_group(parent, spec.qos, &spec.pod_uid);
    hierarchy
        .create(&group)
        .map_err(with_context("pod control group"))?;
    hierarchy
        .limit(&group, &spec.resources)
        .map_err(with_context("pod control group"))?;
    // With `hostUsers: false`, reserve a range of host UIDs and GIDs for the pod's user namespace.
    let first_id = if spec.own_users {
        Some(id_ranges::reserve(dir, &spec.pod_uid).map_err(with_context("user namespace"))?)
    } else {
        None
    };
    let shm = (!spec.host_ipc).then(|| dir.join("shm"));
    if let Some(shm) = &shm {
        mount_shm(shm, spec.shm_size.unwrap_or(DEFAULT_SHM_BYTES), first_id)?;
    }
    let user_namespace =
        enter_namespaces(dir, &spec, first_id).map_err(with_context("new namespaces"))?;
    configure_namespaces(&spec, user_namespace.as_ref())?;
    let own_network = !spec.host_network;
    // Bind-mount each new namespace in `dir`, so that it outlives this thread.
    let keep_if_wanted = |name: &str, wanted: bool| -> io::Result<Option<PathBuf>> {
        if !wanted {
            return Ok(None);
        }
        let target = dir.join(name);
        persist_namespace(&Path::new("/proc/thread-self/ns").join(name), &target)?;
        Ok(Some(target))
    };
    Ok(Sandbox {
        netns: keep_if_wanted("net", own_network)?,
        uts: keep_if_wanted("uts", own_network)?,
        ipc: keep_if_wanted("ipc", !spec.host_ipc)?,
        pid: None,
        users: user_namespace,
        pause: None,
        shm,
        cgroup: group,
        created_at: caravel_host::clock::machine_now(),
        spec,
    })
}

/// Mounts the tmpfs for `/dev/shm`. `owner` is the host UID and GID that owns it, if not root.
fn mount_shm(target: &Path, bytes: u64, owner: Option<u32>) -> io::Result<()> {
    fs::create_dir_all(target)?;
    let mut options = format!("mode=1777,size={bytes}");
    if let Some(id) = owner {
        options.push_str(&format!(",uid={id},gid={id}"));
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(
        Some("shm"),
        target,
        Some("tmpfs"),
        flags,
        Some(options.as_str()),
    )
    .map_err(io::Error::from)
    .map_err(with_context("mounting /dev/shm"))
}

/// Moves this thread into the pod's new namespaces. With a `first_id`, it also creates and returns
/// the pod's user namespace, which must own the other namespaces.
fn enter_namespaces(
    dir: &Path,
    spec: &SandboxSpec,
    first_id: Option<u32>,
) -> io::Result<Option<UserNamespace>> {
    let mut flags = CloneFlags::empty();
    if !spec.host_network {
        flags |= CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
    }
    if !spec.host_ipc {
        flags |= CloneFlags::CLONE_NEWIPC;
    }
    let Some(first_id) = first_id else {
        unshare(flags)?;
        return Ok(None);
    };
    users::enter(&dir.join("user"), first_id, flags).map(Some)
}

/// Sets the pod's host name, loopback and sysctls. This thread must be in the pod's namespaces.
fn configure_namespaces(
    spec: &SandboxSpec,
    user_namespace: Option<&UserNamespace>,
) -> io::Result<()> {
    if !spec.host_network {
        nix::unistd::sethostname(&spec.hostname)
            .map_err(io::Error::from)
            .map_err(with_context("host name"))?;
        loopback_up().map_err(with_context("loopback"))?;
        for (name, value) in NETWORK_SYSCTLS {
            // Errors are ignored, because a user namespace does not map all the groups of
            // `ping_group_range`.
            let _ = pod_sysctl(user_namespace, name, value);
        }
    }
    for (name, value) in &spec.sysctls {
        pod_sysctl(user_namespace, name, value).map_err(with_context(format!("sysctl {name}")))?;
    }
    Ok(())
}

/// Bind-mounts a namespace at `target`, which keeps the namespace alive.
pub fn persist_namespace(namespace: &Path, target: &Path) -> io::Result<()> {
    File::create(target)?;
    let none = None::<&str>;
    mount(Some(namespace), target, none, MsFlags::MS_BIND, none)
        .map_err(io::Error::from)
        .map_err(with_context(target.display()))
}

/// Removes the sandbox, including whatever a failed or interrupted `create` left. Blocks.
pub fn remove(dir: &Path, hierarchy: &Hierarchy, parent: &str, pod_uid: &str) -> io::Result<()> {
    let sandbox = load(dir).unwrap_or(None);
    let pause = sandbox.as_ref().and_then(|sandbox| sandbox.pause);
    // The pause process is also recorded in a file of its own, in case the sandbox was not saved.
    let pause = pause.or(read_json(&dir.join(paths::SHIM_PID)).unwrap_or(None));
    if let Some(pause) = pause {
        pause.signal(libc::SIGKILL)?;
    }
    for name in ["net", "uts", "ipc", "pid", "user", "shm"] {
        unmount(&dir.join(name))?;
    }
    match sandbox {
        Some(sandbox) => hierarchy.remove(&sandbox.cgroup)?,
        // Without the sandbox's file, the pod's QoS class is unknown, so try every class.
        None => {
            use crate::spec::Qos;
            for qos in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
                hierarchy.remove(&cgroup::pod_group(parent, qos, pod_uid))?;
            }
        }
    }
    id_ranges::release(dir, pod_uid)?;
    caravel_tree::remove(dir).map_err(with_context(dir.display()))
}

/// Unmounts `path` repeatedly, until nothing is mounted there.
fn unmount(path: &Path) -> io::Result<()> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            // The path is no longer a mount point, or does not exist.
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => {
                let add_path = with_context(path.display());
                return Err(add_path(errno.into()));
            }
        }
    }
}

/// Writes a sysctl for the pod.
fn pod_sysctl(user_namespace: Option<&UserNamespace>, name: &str, value: &str) -> io::Result<()> {
    let Some(user_namespace) = user_namespace else {
        return sysctl(name, value);
    };
    // This thread is outside the pod's user namespace, so the kernel expects host GIDs.
    if name == "net.ipv4.ping_group_range" {
        let groups = users::host_groups(user_namespace, value);
        return sysctl(name, &groups.ok_or(Errno::EINVAL)?);
    }
    match sysctl(name, value) {
        // Since Linux 6.9, only the pod's root user may write the sysctls of its IPC namespace.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            users::as_root_of(user_namespace, || sysctl(name, value))
        }
        written => written,
    }
}

/// Writes a sysctl in the calling thread's namespaces. The kernel shows each thread its own `/proc/sys`.
fn sysctl(name: &str, value: &str) -> io::Result<()> {
    fs::OpenOptions::new()
        .write(true)
        .open(sysctl_file(name)?)?
        .write_all(value.as_bytes())
}

/// The file of a sysctl. Dots separate the parts of `name`, and a dot within a part is written as a slash:
/// `net.ipv4.conf.eth0/1.rp_filter`.
fn sysctl_file(name: &str) -> io::Result<PathBuf> {
    let swapped = |character| match character {
        '.' => '/',
        '/' => '.',
        other => other,
    };
    let path: String = name.chars().map(swapped).collect();
    // This refuses the parts `.` and `..`, and an empty part.
    let has_only_dots = |part: &str| part.chars().all(|character| character == '.');
    if path.split('/').any(has_only_dots) {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    Ok(Path::new("/proc/sys").join(path))
}

fn loopback_up() -> io::Result<()> {
    crate::host::fds::link_up(b"lo")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysctl_names_map_to_files() {
        for (name, path) in [
            (
                "kernel.shm_rmid_forced",
                Some("/proc/sys/kernel/shm_rmid_forced"),
            ),
            (
                "net.ipv4.conf.eth0/1.rp_filter",
                Some("/proc/sys/net/ipv4/conf/eth0.1/rp_filter"),
            ),
            ("net.//.kernel.x", None),
            ("net..x", None),
            ("", None),
        ] {
            let found = sysctl_file(name).ok();
            assert_eq!(found.as_deref(), path.map(Path::new), "{name}");
        }
    }
}
