//! Removes a lab (a test cluster on one machine) completely. It needs only the lab's directory,
//! works in any state, and is idempotent.

use crate::hosts::{cgroups, mounts};
use crate::layout::Layout;
use crate::network::links;
use crate::record::Record;
use anyhow::Context as _;
use caravel_volumes::KernelMounter;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const KILL_TIMEOUT: Duration = Duration::from_secs(15);
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Kills the lab's processes, and removes its namespaces, links, cgroups and directory.
pub fn down(layout: &Layout) -> anyhow::Result<()> {
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "removing a lab needs root privileges: run it as root"
    );
    // The record is the lab's description, `lab.json`.
    let record = Record::load(layout).ok();
    let is_lab = layout.record().exists() || layout.dir().join("hosts").is_dir();
    let has_files = fs::read_dir(layout.dir()).is_ok_and(|mut all| all.next().is_some());
    anyhow::ensure!(
        is_lab || !has_files,
        "{} is not a lab's directory: nothing was removed",
        layout.dir().display()
    );
    remove_all(layout)?;
    // If the lab turned IP forwarding on, turn it off again, unless another lab still needs it.
    if record.is_some_and(|record| record.forwarding_was_off) && !other_labs_exist()? {
        let _ = fs::write(FORWARDING, "0");
    }
    remove_dir_if_present(layout.dir())
}

fn remove_dir_if_present(dir: &Path) -> anyhow::Result<()> {
    match caravel_tree::remove(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

/// Removes everything except the lab's directory and its description, `lab.json`. Processes are
/// killed first, because they could create more mounts, links and cgroups.
pub fn remove_all(layout: &Layout) -> anyhow::Result<()> {
    let begun = Instant::now();
    let log_step = |what: &str| tracing::debug!(after = ?begun.elapsed(), "{what}");
    cgroups::kill_all(&layout.cgroup(), KILL_TIMEOUT)?;
    log_step("stopped the processes");
    release_devices(layout)?;
    // Bind mounts in the lab's directory keep the Linux namespaces of the lab's hosts alive.
    // Removing the bind mounts releases each namespace, with all the mounts inside it.
    mounts::detach_below(layout.dir())?;
    log_step("unpinned the namespaces");
    links::remove(layout)?;
    log_step("removed links and rules");
    cgroups::remove(&layout.cgroup())?;
    log_step("removed the cgroups");
    for dir in ["hosts", "pids", "ns"] {
        remove_dir_if_present(&layout.dir().join(dir))?;
    }
    Ok(())
}

/// Detaches the loop devices that hold the pods' raw block volumes. They belong to no namespace.
fn release_devices(layout: &Layout) -> anyhow::Result<()> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    for host in entries(layout.dir().join("hosts")) {
        for pod in entries(host.path().join("kubelet/pods")) {
            caravel_volumes::release_devices(&pod.path(), &KernelMounter)?;
        }
    }
    Ok(())
}

/// Whether this machine still has a network link of any lab. Such links are named `cvl*`.
fn other_labs_exist() -> anyhow::Result<bool> {
    Ok(fs::read_dir("/sys/class/net")?
        .flatten()
        .any(|e| e.file_name().to_string_lossy().starts_with("cvl")))
}
