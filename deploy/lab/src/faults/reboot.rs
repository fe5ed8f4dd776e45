//! Reboots or powers off a simulated host of a lab, which is a test cluster on one machine. The
//! host's processes, mounts, `/run`, links and packet rules are lost. Its disk and address stay,
//! and it gets a new boot ID.
//!
//! While the host is off, a *marker* file exists in its directory. The marker's content decides
//! what powers the host on again:
//!
//! ```text
//! function      marker        powered on by
//! power_off     empty         daemon::start
//! power_cycle   "rebooting"   daemon::start, or resume_boot (which `lab exec` calls)
//! ```
//!
//! The machine's page cache is not dropped, so unsynced writes survive. `tests/chaos` tests the
//! loss of such writes with a simulated disk.

use crate::faults::isolation;
use crate::hosts::{cgroups, daemon, enter, host};
use crate::layout::Layout;
use crate::network::links;
use crate::record::{Host, Record};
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
    let process = match daemon::running(layout, host) {
        Some(process) if runs_node => process,
        // There are no pods to stop gracefully, so an ordinary stop suffices.
        _ => return daemon::stop(layout, host),
    };
    // Resume the daemon in case it is paused. SIGPWR tells it that the machine is shutting down.
    daemon::resume(layout, host)?;
    process.end(Signal::SIGPWR, SHUTDOWN_TIMEOUT)
}

/// The marker's content while a host is in the middle of a reboot.
const REBOOTING: &str = "rebooting";

/// Cuts the host's power for a reboot. The host responds to no packet until [`daemon::start`] or
/// [`resume_boot`].
pub fn power_cycle(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    power_off(layout, record, host)?;
    let marker = layout.off_marker(&host.name);
    std::fs::write(&marker, REBOOTING).with_context(|| format!("write {}", marker.display()))
}

/// Powers on a host that [`power_cycle`] has left off. Its daemon is not started.
pub fn resume_boot(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let marker = std::fs::read_to_string(layout.off_marker(&host.name));
    if marker.is_ok_and(|content| content == REBOOTING) {
        isolation::power_on(layout, host)?;
    }
    Ok(())
}

/// Cuts the host's power. The host closes none of its connections, and responds to no packet until
/// [`daemon::start`]. The host gets new Linux namespaces at once, so that `lab exec` can still work
/// on its disk.
pub fn power_off(layout: &Layout, record: &Record, host: &Host) -> anyhow::Result<()> {
    let marker = layout.off_marker(&host.name);
    std::fs::write(&marker, "").with_context(|| format!("write {}", marker.display()))?;
    let cgroup = layout.host_cgroup(&host.name);
    // Freeze all processes first. Otherwise a container could be killed just before its shim (its
    // supervising process). The shim would then record the exit, which cannot happen in a real
    // power failure.
    for pid in cgroups::processes(&cgroup) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
    }
    // Remove the links before the processes are killed, so that no peer sees a connection close.
    links::disconnect(layout, record, host);
    cgroups::kill_all(&cgroup, KILL_TIMEOUT)?;
    cgroups::remove(&cgroup)?;
    for (namespace, _) in enter::NAMESPACES {
        // The pin is the bind mount that keeps the namespace alive.
        let pin = layout.namespace_file(&host.name, namespace);
        match umount2(&pin, MntFlags::MNT_DETACH) {
            // An earlier, interrupted reboot may already have unmounted it.
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(error) => return Err(error).with_context(|| format!("unmount {}", pin.display())),
        }
    }
    let boot_id = std::fs::read("/proc/sys/kernel/random/uuid").context("generate a boot ID")?;
    let file = layout.boot_id(&host.name);
    std::fs::write(&file, boot_id).with_context(|| format!("write {}", file.display()))?;
    // The marker exists, so the host's new links are attached to a bridge that drops all frames.
    host::create(layout, record, host).with_context(|| format!("boot {}", host.name))
}
