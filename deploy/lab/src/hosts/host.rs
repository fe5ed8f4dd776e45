//! Creates a simulated *host* of a lab. A *lab* is a test cluster on one machine, and its
//! [`Record`] lists its hosts and addresses. A host consists of three namespaces: network, UTS and
//! mount. Each namespace is *pinned* by a bind mount, so that it exists without any process.
//!
//! Hosts share the machine's PID namespace, because a restarted daemon finds its containers again
//! by their PIDs. A host's private directories are stored in the lab's directory, and are
//! bind-mounted only inside the host's mount namespace.

use crate::hosts::cgroups;
use crate::hosts::enter::NAMESPACES;
use crate::hosts::namespaces;
use crate::layout::{Layout, PRIVATE_DIRECTORIES};
use crate::network::links;
use crate::record::{Host, Record};
use anyhow::Context as _;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// An argument of `mount` that is left out.
const NONE: Option<&str> = None;
/// The name by which the mount table shows a lab's file systems in memory.
const MOUNT_SOURCE: &str = "caravel-lab";

/// Whether this process runs on a host of a lab. Each host has its own `/run`.
pub fn is_inside() -> anyhow::Result<bool> {
    let mounts = fs::read("/proc/self/mounts").context("read /proc/self/mounts")?;
    let own_run = format!("{MOUNT_SOURCE} /run tmpfs ");
    let mut lines = mounts.split(|byte| *byte == b'\n');
    Ok(lines.any(|line| line.starts_with(own_run.as_bytes())))
}

/// Mounts the tmpfs on which namespaces are pinned. The mount is private, because a mount namespace
/// cannot be pinned on a shared mount.
pub fn create_pins(layout: &Layout) -> anyhow::Result<()> {
    let pins = layout.pins();
    fs::create_dir_all(&pins)?;
    mount(
        Some(MOUNT_SOURCE),
        &pins,
        Some("tmpfs"),
        MsFlags::empty(),
        Some("size=1m,mode=700"),
    )
    .with_context(|| format!("mount {}", pins.display()))?;
    mount(NONE, &pins, NONE, MsFlags::MS_PRIVATE, NONE)
        .with_context(|| format!("make {} private", pins.display()))
}

/// Creates a host, without starting its daemon:
///
/// 1. It creates the host's cgroup, directories and files on this machine.
/// 2. It creates and pins the namespaces. Inside them, `prepare` mounts those directories and
///    files.
/// 3. It connects the host to the lab's network.
pub fn create(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let host_dir = layout.host(&host.name);
    let system_cgroup = format!("{}/{}", layout.host_cgroup(&host.name), cgroups::SYSTEM);
    cgroups::create(&system_cgroup)?;
    // Each private directory needs a mount point on this machine, such as `/etc/caravel`, and a
    // backing directory in the lab, such as `hosts/node-1/etc`.
    for (mount_point, backing_name) in PRIVATE_DIRECTORIES {
        match fs::create_dir_all(mount_point) {
            // A CNI directory may be on a read-only file system, such as /opt. No host can then
            // write there, so no host needs a private copy.
            Err(error)
                if error.kind() == ErrorKind::ReadOnlyFilesystem
                    && backing_name.starts_with("cni-") => {}
            created => created.with_context(|| format!("make {mount_point}"))?,
        }
        fs::create_dir_all(host_dir.join(backing_name))?;
    }
    fs::create_dir_all(host_dir.join("run"))?;
    fs::write(
        host_dir.join("resolv.conf"),
        format!("nameserver {}\n", record.gateway()),
    )?;
    fs::write(host_dir.join("hosts"), hosts_file(record, host))?;
    // A pin needs an empty file as its mount point.
    for (namespace, _) in NAMESPACES {
        fs::write(layout.namespace_file(&host.name, namespace), "")?;
    }
    let resolv_conf_target =
        fs::canonicalize("/etc/resolv.conf").unwrap_or_else(|_| PathBuf::from("/etc/resolv.conf"));
    let run_inside = || prepare(layout, host, &resolv_conf_target);
    let pin_path = |namespace: &str| layout.namespace_file(&host.name, namespace);
    namespaces::create(&run_inside, &pin_path)?;
    links::connect(layout, record, host)?;
    // If the lab uses a CNI plugin, apply the host's saved routes and masquerading rules.
    crate::network::cni::restore(layout, host)
}

/// Runs in the new namespaces, and puts the host's own files in place. `resolv_conf_target` is
/// the path of `/etc/resolv.conf` with its symbolic links resolved.
fn prepare(layout: &Layout, host: &Host, resolv_conf_target: &Path) -> anyhow::Result<()> {
    let host_dir = layout.host(&host.name);
    nix::unistd::sethostname(&host.name).context("set the host's name")?;
    // Stop mounts from propagating between this host and the machine, in both directions.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)
        .context("detach the host's mounts")?;
    let bind = |from: &Path, to: &Path| {
        mount(Some(from), to, NONE, MsFlags::MS_BIND, NONE)
            .with_context(|| format!("bind {} to {}", from.display(), to.display()))
    };
    for (mount_point, backing_name) in PRIVATE_DIRECTORIES
        .iter()
        .filter(|(mount_point, _)| Path::new(mount_point).exists())
    {
        bind(&host_dir.join(backing_name), Path::new(mount_point))?;
    }
    mount(
        Some(MOUNT_SOURCE),
        "/run",
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=755"),
    )
    .context("mount /run")?;
    let own_resolv_conf = host_dir.join("resolv.conf");
    if resolv_conf_target.starts_with("/run") {
        // /etc/resolv.conf is a link into /run, which the new tmpfs has left empty.
        fs::create_dir_all(resolv_conf_target.parent().unwrap_or(Path::new("/run")))?;
        fs::copy(&own_resolv_conf, resolv_conf_target)?;
    } else if resolv_conf_target.exists() {
        bind(&own_resolv_conf, resolv_conf_target)?;
    }
    if Path::new("/etc/hosts").exists() {
        bind(&host_dir.join("hosts"), Path::new("/etc/hosts"))?;
    }
    // A host has its own boot ID only after it has been rebooted.
    let boot_id = layout.boot_id(&host.name);
    if boot_id.exists() {
        bind(&boot_id, Path::new("/proc/sys/kernel/random/boot_id"))?;
    }
    // This host must not keep the namespaces of other hosts alive through their pins.
    let _ = umount2(&layout.pins(), MntFlags::MNT_DETACH);
    Ok(())
}

fn hosts_file(record: &Record, host: &Host) -> String {
    let mut text = String::from("127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n");
    for other in &record.hosts {
        let marker = if other.name == host.name {
            " # this host"
        } else {
            ""
        };
        text.push_str(&format!("{} {}{marker}\n", other.address, other.name));
    }
    text
}
