//! `caravel fence-enforcer`, the process that stops *fenced* pods, which may run only while their
//! node renews its Lease. Each such pod has a *deadline* for the next renewal. When the deadline
//! passes, this process kills the pod and *aborts* the pod's mounts of network file systems, which
//! discards their pending writes.
//!
//! A pod is *overdue* if its deadline has passed and it is not yet confirmed as stopped. While a
//! pod is overdue, the process stops feeding the watchdog device, so the machine is reset if the
//! pod cannot be stopped.
//!
//! The loop must never block, so it touches only the run directory and cgroups, and writes no log.
//! Each expired pod is stopped by its own thread.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use caravel_runtime::Qos;
use caravel_runtime::cgroup::{Hierarchy, pod_group};
use caravel_runtime::deadlines::{Deadlines, Term, now};
use caravel_runtime::state::Process;
use caravel_volumes::KernelMounter;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::protocol::{Node, Order, Status, cgroup, status_path, write};
use super::watchdog::Watchdog;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the enforcer. The file at `path` is its *order*: the configuration that the daemon wrote.
/// The enforcer exits when that file has changed or was removed, and no pod is overdue. On SIGTERM
/// it stops all fenced pods, and exits. This function forks, so call it before any thread starts.
pub fn main(path: &Path) -> io::Result<()> {
    let original_bytes = std::fs::read(path)?;
    let order: Order = serde_json::from_slice(&original_bytes)?;
    nix::unistd::daemon(false, false)?;
    protect(&order.node);
    let terminate = SigSet::from(Signal::SIGTERM);
    terminate.thread_block()?;
    let signals = SignalFd::with_flags(&terminate, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    // The status is a heartbeat for the daemon, and is written on each pass of the loop.
    let mut status = Status {
        id: order.id,
        process: Process::of(std::process::id().cast_signed()).ok_or(ErrorKind::NotFound)?,
        at: now(),
        watchdog: Ok(Duration::ZERO),
        stops_on_close: false,
    };
    let deadlines = Deadlines::new(&order.node.run_dir);
    let mut watchdog = None;
    let mut stopping = BTreeMap::new();
    let mut is_terminating = false;
    loop {
        if let (Some((device, timeout)), None) = (&order.watchdog, &watchdog) {
            status.watchdog = match Watchdog::arm(device, *timeout) {
                Ok(armed) => {
                    status.stops_on_close = armed.stops_on_close;
                    Ok(watchdog.insert(armed).timeout)
                }
                Err(error) => Err(format!("{}: {error}", device.display())),
            };
        }
        is_terminating |= matches!(signals.read_signal(), Ok(Some(_)));
        let is_safe = enforce(&order.node, &deadlines, is_terminating, &mut stopping);
        if let Some(watchdog) = watchdog.as_mut().filter(|_| is_safe) {
            watchdog.feed();
        }
        let is_withdrawn = match std::fs::read(path) {
            Ok(current) => current != original_bytes,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if is_safe
            && (is_withdrawn || is_terminating)
            && watchdog.as_mut().is_none_or(Watchdog::disarm)
        {
            return Ok(());
        }
        if !is_withdrawn {
            status.at = now();
            // If this write fails, the daemon considers the enforcer frozen and replaces it, which
            // is safe.
            _ = write(&status_path(path), &status);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Protects this process from memory and CPU shortages, and from signals that are sent to the
/// daemon's process name or cgroup. Each measure is best effort.
fn protect(node: &Node) {
    let hierarchy = Hierarchy::detect();
    let group = cgroup(&node.cgroup_parent);
    _ = hierarchy.create_leaf(&group);
    _ = hierarchy.attach(&group, std::process::id());
    _ = nix::sys::prctl::set_name(c"fence-enforcer");
    _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    // SAFETY: neither call takes a pointer.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, -20);
        libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT);
    }
}

/// Starts to stop the pods whose deadline has passed, or all fenced pods if `expire_all` is true.
/// Returns true if no pod is overdue. Each pod is stopped by its own thread in `stopping`, so that
/// one hung mount does not delay the other pods.
fn enforce(
    node: &Node,
    deadlines: &Deadlines,
    expire_all: bool,
    stopping: &mut BTreeMap<String, JoinHandle<()>>,
) -> bool {
    stopping.retain(|_, thread| !thread.is_finished());
    let Ok(terms) = deadlines.all() else {
        return false;
    };
    let mut is_safe = stopping.is_empty();
    // A pod's `Term` says whether its deadline is still ahead, has passed, or has been enforced.
    for (uid, term) in terms {
        let deadline = match term {
            Term::Expired(deadline) => deadline,
            Term::Valid(_) if expire_all => {
                _ = deadlines.set(&uid, Duration::ZERO);
                Duration::ZERO
            }
            Term::Valid(_) | Term::Stopped => continue,
        };
        is_safe = false;
        if stopping.contains_key(&uid) {
            continue;
        }
        let work = {
            let (node, uid) = (node.clone(), uid.clone());
            move || {
                while !stop(&node, &uid, deadline) {
                    sleep(POLL_INTERVAL / 5);
                }
            }
        };
        match caravel_host::spawn_thread("stop", work) {
            Ok(thread) => _ = stopping.insert(uid, thread),
            Err(_) => _ = stop(node, &uid, deadline),
        }
    }
    is_safe
}

/// Kills the pod and aborts its mounts. Returns true once the pod can no longer write to any
/// volume, and it has been recorded that `deadline` was enforced.
fn stop(node: &Node, uid: &str, deadline: Duration) -> bool {
    let hierarchy = Hierarchy::detect();
    let groups = [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort]
        .map(|qos| pod_group(&node.cgroup_parent, qos, uid));
    for group in &groups {
        hierarchy.kill(group);
        // In cgroup v1, a pod that is frozen for a backup dies only when thawed. cgroup v2 has no
        // `freezer.state`.
        if let Some(freezer) = hierarchy.directory("freezer", group) {
            _ = std::fs::write(freezer.join("freezer.state"), "THAWED");
        }
    }
    // A process that is blocked on a volume dies only after the abort.
    caravel_volumes::shared::abort(&node.kubelet_dir.join("pods").join(uid), &KernelMounter).is_ok()
        && groups
            .iter()
            .all(|group| hierarchy.processes(group).is_empty())
        && Deadlines::new(&node.run_dir)
            .confirm_stop(uid, deadline)
            .is_ok()
}
