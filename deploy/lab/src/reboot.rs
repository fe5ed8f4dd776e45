//! Reboots a lab host. Its processes, mounts, `/run`, links and packet rules are lost; its disk and address stay; its boot ID is new.
//!
//! The machine's page cache is not dropped, so unsynced writes survive. `tests/chaos` covers those with a simulated disk.

use crate::layout::Layout;
use crate::record::{Host, Record};
use crate::{cgroups, daemon, enter, host, isolation, links};
use anyhow::Context as _;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::Duration;

const KILL_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer than any `--shutdown-grace-period` that a lab is likely to have.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// Lets the host's daemon stop its pods and exit, as an init system does before it kills what is left.
pub fn shut_down(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let runs_node = Record::load(layout)?.runs_node(host);
    let Some(process) = daemon::running(layout, host).filter(|_| runs_node) else {
        return daemon::stop(layout, host);
    };
    daemon::resume(layout, host)?;
    process.end(Signal::SIGPWR, SHUTDOWN_TIMEOUT)
}

/// The content of the marker of a host that is off only until something runs on it.
const REBOOTING: &str = "rebooting";

/// Cuts the host's power. It is silent until [`daemon::start`] or [`resume_boot`].
pub fn power_cycle(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    power_off(layout, record, host)?;
    let marker = layout.off_marker(&host.name);
    std::fs::write(&marker, REBOOTING).with_context(|| format!("write {}", marker.display()))
}

/// Connects a host that [`power_cycle`] has left off. Its daemon is not started.
pub fn resume_boot(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let marker = std::fs::read_to_string(layout.off_marker(&host.name));
    if marker.is_ok_and(|content| content == REBOOTING) {
        isolation::power_on(layout, host)?;
    }
    Ok(())
}

/// Cuts the host's power. It is silent until [`daemon::start`], and closes none of its connections.
/// It gets new namespaces at once, so that `lab exec` can still work on its disk.
pub fn power_off(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let marker = layout.off_marker(&host.name);
    std::fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))?;
    let cgroup = layout.host_cgroup(&host.name);
    // Stop all processes first, so that a shim cannot record the exit of a container that is killed
    // just before it.
    for pid in cgroups::processes(&cgroup) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
    }
    links::disconnect(layout, record, host);
    cgroups::kill_all(&cgroup, KILL_TIMEOUT)?;
    cgroups::remove(&cgroup)?;
    for (namespace, _) in enter::NAMESPACES {
        let pin = layout.pin(&host.name, namespace);
        match umount2(&pin, MntFlags::MNT_DETACH) {
            // An earlier, interrupted reboot may already have unmounted it.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(error) => return Err(error).with_context(|| format!("unmount {}", pin.display())),
        }
    }
    let boot_id = std::fs::read("/proc/sys/kernel/random/uuid").context("generate a boot ID")?;
    let file = layout.boot_id(&host.name);
    std::fs::write(&file, boot_id).with_context(|| format!("write {}", file.display()))?;
    host::create(layout, record, host).with_context(|| format!("boot {}", host.name))
}
