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

const NONE: Option<&str> = None;

/// Mounts the tmpfs on which namespaces are pinned. The mount is private, because a mount namespace
/// cannot be pinned on a shared mount.
pub fn create_pins(layout: &Layout) -> anyhow::Result<()> {
    let pins = layout.pins();
    fs::create_dir_all(&pins)?;
    mount(
        Some("caravel-lab"),
        &pins,
        Some("tmpfs"),
        MsFlags::empty(),
        Some("size=1m,mode=700"),
    )
    .with_context(|| format!("mount {}", pins.display()))?;
    mount(NONE, &pins, NONE, MsFlags::MS_PRIVATE, NONE)
        .with_context(|| format!("make {} private", pins.display()))
}

/// Creates a host, without starting its daemon.
pub fn create(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let system = format!("{}/{}", layout.host_cgroup(&host.name), cgroups::SYSTEM);
    cgroups::create(&system)?;
    for (host_path, backing_name) in PRIVATE_DIRECTORIES {
        match fs::create_dir_all(host_path) {
            // A CNI directory may be on a read-only file system, such as /opt. No host can then
            // write there, so no host needs a private copy.
            Err(error)
                if error.kind() == ErrorKind::ReadOnlyFilesystem
                    && backing_name.starts_with("cni-") => {}
            created => created.with_context(|| format!("make {host_path}"))?,
        }
        fs::create_dir_all(layout.host(&host.name).join(backing_name))?;
    }
    let run = layout.host(&host.name).join("run");
    fs::create_dir_all(&run)?;
    fs::write(
        layout.host(&host.name).join("resolv.conf"),
        format!("nameserver {}\n", record.gateway()),
    )?;
    fs::write(
        layout.host(&host.name).join("hosts"),
        hosts_file(record, host),
    )?;
    for (namespace, _) in NAMESPACES {
        fs::write(layout.pin(&host.name, namespace), "")?;
    }
    let resolver =
        fs::canonicalize("/etc/resolv.conf").unwrap_or_else(|_| PathBuf::from("/etc/resolv.conf"));
    let pin = |namespace: &str| layout.pin(&host.name, namespace);
    namespaces::create(&|| prepare(layout, host, &resolver), &pin)?;
    links::connect(layout, record, host)?;
    // If the lab uses a CNI plugin, apply the host's saved routes and masquerading rules.
    crate::network::cni::restore(layout, host)
}

/// Runs in the new namespaces, and puts the host's own files in place.
fn prepare(layout: &Layout, host: &Host, resolver: &Path) -> anyhow::Result<()> {
    nix::unistd::sethostname(&host.name).context("set the host's name")?;
    // Stop mounts from propagating between this host and the machine, in both directions.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)
        .context("detach the host's mounts")?;
    let bind = |from: &Path, to: &Path| {
        mount(Some(from), to, NONE, MsFlags::MS_BIND, NONE)
            .with_context(|| format!("bind {} to {}", from.display(), to.display()))
    };
    for (host_path, backing_name) in PRIVATE_DIRECTORIES
        .iter()
        .filter(|(host_path, _)| Path::new(host_path).exists())
    {
        bind(
            &layout.host(&host.name).join(backing_name),
            Path::new(host_path),
        )?;
    }
    mount(
        Some("caravel-lab"),
        "/run",
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some("mode=755"),
    )
    .context("mount /run")?;
    let own_resolver = layout.host(&host.name).join("resolv.conf");
    if resolver.starts_with("/run") {
        // /etc/resolv.conf is a link into /run, which the new tmpfs has left empty.
        fs::create_dir_all(resolver.parent().unwrap_or(Path::new("/run")))?;
        fs::copy(&own_resolver, resolver)?;
    } else if resolver.exists() {
        bind(&own_resolver, resolver)?;
    }
    if Path::new("/etc/hosts").exists() {
        bind(
            &layout.host(&host.name).join("hosts"),
            Path::new("/etc/hosts"),
        )?;
    }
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
