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
use crate::state::{Sandbox, Users};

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
    let first_id = spec
        .own_users
        .then(|| id_ranges::reserve(dir, &spec.pod_uid));
    let first_id = first_id
        .transpose()
        .map_err(with_context("user namespace"))?;
    let shm = (!spec.host_ipc).then(|| dir.join("shm"));
    if let Some(shm) = &shm {
        fs::create_dir_all(shm)?;
        let mut data = format!(
            "mode=1777,size={}",
            spec.shm_size.unwrap_or(DEFAULT_SHM_BYTES)
        );
        data.extend(first_id.map(|id| format!(",uid={id},gid={id}")));
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("shm"), shm, Some("tmpfs"), flags, Some(data.as_str()))
            .map_err(io::Error::from)
            .map_err(with_context("mounting /dev/shm"))?;
    }
    let own_network = !spec.host_network;
    let mut flags = CloneFlags::empty();
    if own_network {
        flags |= CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
    }
    if !spec.host_ipc {
        flags |= CloneFlags::CLONE_NEWIPC;
    }
    let users = match first_id {
        Some(first) => users::enter(&dir.join("user"), first, flags).map(Some),
        None => unshare(flags).map(|()| None).map_err(io::Error::from),
    };
    let users = users.map_err(with_context("new namespaces"))?;
    if own_network {
        nix::unistd::sethostname(&spec.hostname)
            .map_err(io::Error::from)
            .map_err(with_context("host name"))?;
        loopback_up().map_err(with_context("loopback"))?;
        for (name, value) in NETWORK_SYSCTLS {
            // Errors are ignored, because a user namespace does not map all the groups of
            // `ping_group_range`.
            let _ = pod_sysctl(users.as_ref(), name, value);
        }
    }
    for (name, value) in &spec.sysctls {
        pod_sysctl(users.as_ref(), name, value).map_err(with_context(format!("sysctl {name}")))?;
    }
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
        users,
        pause: None,
        shm,
        cgroup: group,
        created_at: caravel_host::clock::machine_now(),
        spec,
    })
}

/// Bind-mounts a namespace at `target`, which keeps the namespace alive.
pub fn persist_namespace(namespace: &Path, target: &Path) -> io::Result<()> {
    File::create(target)?;
    let none = None::<&str>;
    mount(Some(namespace), target, none, MsFlags::MS_BIND, none)
        .map_err(|errno| with_context(target.display())(errno.into()))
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

fn unmount(path: &Path) -> io::Result<()> {
    loop {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            // The path is no longer a mount point, or does not exist.
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(with_context(path.display())(errno.into())),
        }
    }
}

/// Writes a sysctl for the pod. `users` is the pod's user namespace, if it has one.
fn pod_sysctl(users: Option<&Users>, name: &str, value: &str) -> io::Result<()> {
    let Some(users) = users else {
        return sysctl(name, value);
    };
    if name == "net.ipv4.ping_group_range" {
        let groups = users::host_groups(users, value);
        return sysctl(name, &groups.ok_or(Errno::EINVAL)?);
    }
    match sysctl(name, value) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            users::as_root_of(users, || sysctl(name, value))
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
    let bad = |part: &str| part.chars().all(|character| character == '.');
    if path.split('/').any(bad) {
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
