//! `caravel check`: tests whether the kernel and this machine have what pods need, and gives a
//! remedy for each thing that is missing.
//!
//! The tests run in temporary namespaces and leave nothing behind. The one exception is that on
//! cgroup v2, the controllers that the tests enable in the root cgroup stay enabled.

mod controllers;
mod link;

use caravel_client::describe;
use caravel_runtime::cgroup::Hierarchy;
use caravel_runtime::trial::{MINIMUM_KERNEL, Trial};
use nix::sched::{CloneFlags, unshare};
use serde::Serialize;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The values of [`Finding::required`].
const REQUIRED: bool = true;
const OPTIONAL: bool = false;

#[derive(Debug, Serialize)]
pub struct Finding {
    pub name: &'static str,
    pub ok: bool,
    /// Whether Caravel cannot run pods if this check fails.
    pub required: bool,
    /// The value that the check observed, such as the kernel's version.
    pub found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// Returns the name and the remedy of each unmet requirement for running pods. Starts no container.
pub fn lacking() -> Vec<(String, String)> {
    missing(all())
}

/// Like [`lacking`], and also runs a test container in `data`, the node's data directory. `data` is
/// `None` for a machine without a node.
pub async fn lacking_for(data: Option<PathBuf>) -> Vec<(String, String)> {
    let mut findings = all();
    if let Some(data) = data {
        findings.extend(container(Ok(data)).await);
    } else {
        // Only containers need a recent kernel.
        findings.retain(|finding| finding.name != "kernel");
    }
    missing(findings)
}

fn missing(findings: Vec<Finding>) -> Vec<(String, String)> {
    let missing = findings
        .into_iter()
        .filter(|result| result.required && !result.ok);
    missing
        .map(|result| {
            (
                result.name.to_owned(),
                format!("{}; {}", result.found, result.remedy.unwrap_or_default()),
            )
        })
        .collect()
}

/// Runs a test container in the data directory. Returns `None` unless run as root.
pub async fn container(data: anyhow::Result<PathBuf>) -> Option<Finding> {
    if !nix::unistd::geteuid().is_root() {
        return None;
    }
    let outcome =
        |ok, found: String, remedy| Some(finding("container", ok, REQUIRED, &found, remedy));
    let (data, program) = match data.and_then(|data| Ok((data, caravel_lab::daemon::program()?))) {
        Ok(paths) => paths,
        Err(error) => {
            return outcome(false, describe(&error), "correct the configuration file");
        }
    };
    let trial = Trial {
        data,
        cgroup_parent: String::new(),
        root_only: false,
    };
    match caravel_runtime::try_container(&program, &trial).await {
        Ok(()) => outcome(true, format!("runs in {}", trial.data.display()), ""),
        Err(error) => outcome(false, error.to_string(), error.remedy()),
    }
}

/// Runs every check except the test container, in the order in which a machine is set up.
pub fn all() -> Vec<Finding> {
    let root = nix::unistd::geteuid().is_root();
    let mut findings = vec![finding(
        "root",
        root,
        REQUIRED,
        if root { "yes" } else { "no" },
        "run as root: containers need namespaces, mounts and cgroups",
    )];
    findings.push(kernel());
    for (name, path) in [
        ("pid namespaces", "pid"),
        ("network namespaces", "net"),
        ("mount namespaces", "mnt"),
        ("uts namespaces", "uts"),
        ("ipc namespaces", "ipc"),
    ] {
        let is_available = Path::new("/proc/self/ns").join(path).exists();
        findings.push(finding(
            name,
            is_available,
            REQUIRED,
            if is_available {
                "yes"
            } else {
                "not in this kernel"
            },
            "use a kernel with namespaces (CONFIG_NAMESPACES)",
        ));
    }
    findings.push(cgroups());
    findings.extend(controllers::findings(Path::new("/")));
    findings.extend(selinux());
    let overlay = filesystem("overlay");
    findings.push(finding(
        "overlayfs",
        overlay,
        REQUIRED,
        if overlay { "yes" } else { "not in this kernel" },
        "modprobe overlay; or a kernel with CONFIG_OVERLAY_FS",
    ));
    if root {
        for (name, kind, remedy) in [
            (
                "bridge",
                "bridge",
                "modprobe bridge; or a kernel with CONFIG_BRIDGE",
            ),
            (
                "veth",
                "veth",
                "modprobe veth; or a kernel with CONFIG_VETH",
            ),
        ] {
            findings.push(link(name, kind, REQUIRED, remedy));
        }
        findings.push(link(
            "vxlan",
            "vxlan",
            OPTIONAL,
            "not needed: pod traffic is routed, so all nodes must share a network segment",
        ));
        findings.push(nftables());
    }
    for (name, required, remedy) in [
        ("nft", REQUIRED, "install the package nftables"),
        (
            "ip",
            OPTIONAL,
            "only for `caravel lab`: install the package iproute2",
        ),
        (
            "nsenter",
            OPTIONAL,
            "only for `caravel lab`: install the package util-linux",
        ),
    ] {
        let path = program(name);
        findings.push(finding(
            name,
            path.is_some(),
            required,
            path.as_deref().unwrap_or("not in PATH"),
            remedy,
        ));
    }
    findings
}

pub fn finding(name: &'static str, ok: bool, required: bool, found: &str, remedy: &str) -> Finding {
    Finding {
        name,
        ok,
        required,
        found: found.to_owned(),
        remedy: (!ok).then(|| remedy.to_owned()),
    }
}

fn kernel() -> Finding {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut parts = release
        .split(['.', '-'])
        .map(|p| p.parse::<u32>().unwrap_or(0));
    let version = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    finding(
        "kernel",
        version >= MINIMUM_KERNEL,
        REQUIRED,
        release.trim(),
        caravel_runtime::trial::TrialError::Kernel.remedy(),
    )
}

fn cgroups() -> Finding {
    let mounts = fs::read("/proc/self/mounts").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    let kinds: Vec<&str> = mounts
        .lines()
        .filter_map(|l| l.split(' ').nth(2))
        .filter(|k| k.starts_with("cgroup"))
        .collect();
    let (has_v1, has_v2) = (kinds.contains(&"cgroup"), kinds.contains(&"cgroup2"));
    let found = match (has_v1, has_v2) {
        (true, true) if matches!(Hierarchy::detect(), Hierarchy::V2 { .. }) => {
            "v1 and v2 (v2 is used)"
        }
        (true, true) => "v1 and v2 (v1 is used)",
        (true, false) => "v1",
        (false, true) => "v2",
        (false, false) => "not mounted",
    };
    finding(
        "cgroups",
        has_v1 || has_v2,
        REQUIRED,
        found,
        "mount -t cgroup2 cgroup2 /sys/fs/cgroup, or boot with systemd",
    )
}

/// Reports the SELinux mode, if the kernel has SELinux. This check never fails, because SELinux
/// never keeps pods from running.
fn selinux() -> Option<Finding> {
    let mode = match fs::read_to_string("/sys/fs/selinux/enforce").ok()?.trim() {
        "1" => "enforcing",
        _ => "permissive",
    };
    let found = format!("{mode}; containers get no label, so it does not confine them");
    Some(finding("selinux", true, OPTIONAL, &found, ""))
}

/// Whether the kernel supports this type of file system, after loading its module if necessary.
fn filesystem(name: &str) -> bool {
    let listed = || {
        fs::read_to_string("/proc/filesystems")
            .unwrap_or_default()
            .lines()
            .any(|l| l.split_whitespace().last() == Some(name))
    };
    listed() || (modprobe(name) && listed())
}

/// Loads a module that the kernel would otherwise load on first use.
fn modprobe(name: &str) -> bool {
    Command::new("modprobe")
        .arg(name)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|s| s.success())
}

/// Checks that a link of this kind can be created, in a temporary network namespace.
fn link(name: &'static str, kind: &str, required: bool, remedy: &'static str) -> Finding {
    let created = caravel_bootstrap::signals::on_own_thread(|| {
        Some(unshare(CloneFlags::CLONE_NEWNET).and_then(|()| link::create(kind)))
    });
    match created {
        Some(Ok(())) => finding(name, true, required, "yes", remedy),
        Some(Err(error)) => finding(
            name,
            false,
            required,
            &format!("cannot be created: {error}"),
            remedy,
        ),
        None => finding(name, false, required, "cannot be created", remedy),
    }
}

fn nftables() -> Finding {
    let rules = "add table ip t; add map ip t m { type ipv4_addr . inet_proto . inet_service : verdict; }; add chain ip t n { type nat hook output priority -110; }";
    let is_available = in_namespace(|| {
        Command::new("nft")
            .arg(rules)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|s| s.success())
    });
    finding(
        "nftables",
        is_available,
        REQUIRED,
        if is_available {
            "yes"
        } else {
            "maps or NAT chains cannot be created"
        },
        "a kernel with CONFIG_NF_TABLES and CONFIG_NFT_NAT; modprobe nf_tables nft_chain_nat",
    )
}

fn in_namespace(work: impl FnOnce() -> bool + Send) -> bool {
    caravel_bootstrap::signals::on_own_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).is_ok() && work()
    })
}

/// Looks a program up in `PATH`.
fn program(name: &str) -> Option<String> {
    let path = std::env::var("PATH").unwrap_or_default();
    path.split(':')
        .map(|dir| Path::new(dir).join(name))
        .find(|p| p.is_file())
        .map(|p| p.display().to_string())
}
