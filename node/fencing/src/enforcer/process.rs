//! `caravel fence-enforcer`, the process that stops *fenced* pods, which may run only while their
//! node renews its Lease. When a pod's deadline for the next renewal passes, this process kills the
//! pod and aborts its mounts of network file systems, which discards their pending writes.
//!
//! A pod is *overdue* from its deadline until it is confirmed as stopped. Meanwhile the process
//! does not feed the watchdog device, so the machine is reset if the pod cannot be stopped.
//!
//! The loop must never block, or the watchdog would reset the machine. So it touches only the run
//! directory and cgroups, and writes no log. Each expired pod is stopped by its own thread.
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
    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block()?;
    let signals = SignalFd::with_flags(&sigterm, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    // The status is a heartbeat for the daemon, and is written on each pass of the loop.
    let mut status = Status {
        id: order.id,
        process: Process::of(std::process::id().cast_signed()).ok_or(ErrorKind::NotFound)?,
        at: now(),
        // `arm_watchdog` fills in these two fields if the order has a watchdog.
        watchdog: Ok(Duration::ZERO),
        stops_on_close: false,
    };
    let deadlines = Deadlines::new(&order.node.run_dir);
    let mut watchdog: Option<Watchdog> = None;
    let mut stopping = BTreeMap::new();
    let mut is_terminating = false;
    loop {
        // 1. Arm the watchdog if the order has one. A failure is retried on the next pass.
        if watchdog.is_none() {
            watchdog = arm_watchdog(&order, &mut status);
        }
        // 2. Stop the expired pods, and feed the watchdog only if no pod is overdue.
        if let Ok(Some(_)) = signals.read_signal() {
            is_terminating = true;
        }
        let is_none_overdue = enforce(&order.node, &deadlines, is_terminating, &mut stopping);
        if is_none_overdue && let Some(watchdog) = &mut watchdog {
            watchdog.feed();
        }
        // 3. Exit if the daemon has withdrawn the order, or after SIGTERM. The process stays while
        // a pod is overdue, and while it must feed a watchdog that cannot be disarmed.
        let is_withdrawn = match std::fs::read(path) {
            Ok(current) => current != original_bytes,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        if is_none_overdue && (is_withdrawn || is_terminating) {
            let is_disarmed = match &mut watchdog {
                Some(watchdog) => watchdog.disarm(),
                None => true,
            };
            if is_disarmed {
                return Ok(());
            }
        }
        // 4. Write the heartbeat. Skip it after a withdrawal, because the daemon may have started a
        // new enforcer, which writes the same status file.
        if !is_withdrawn {
            status.at = now();
            // If this write fails, the daemon considers the enforcer frozen and replaces it, which
            // is safe.
            _ = write(&status_path(path), &status);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Arms the order's watchdog, if it has one, and records the outcome in `status`.
fn arm_watchdog(order: &Order, status: &mut Status) -> Option<Watchdog> {
    let (device, timeout) = order.watchdog.as_ref()?;
    match Watchdog::arm(device, *timeout) {
        Ok(watchdog) => {
            status.stops_on_close = watchdog.stops_on_close;
            status.watchdog = Ok(watchdog.timeout);
            Some(watchdog)
        }
        Err(error) => {
            status.watchdog = Err(format!("{}: {error}", device.display()));
            None
        }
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
    // If the deadlines cannot be read, a pod may be overdue.
    let Ok(terms) = deadlines.all() else {
        return false;
    };
    let mut is_none_overdue = stopping.is_empty();
    // A pod's `Term` says whether its deadline is still ahead, has passed, or has been enforced.
    for (uid, term) in terms {
        let deadline = match term {
            Term::Expired(deadline) => deadline,
            Term::Valid(_) if expire_all => {
                // Move the deadline into the past, so that the daemon also sees the pod as expired.
                _ = deadlines.set(&uid, Duration::ZERO);
                Duration::ZERO
            }
            Term::Valid(_) | Term::Stopped => continue,
        };
        is_none_overdue = false;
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
            // Without a thread, make one attempt here. The next pass tries again.
            Err(_) => _ = stop(node, &uid, deadline),
        }
    }
    is_none_overdue
}

/// Kills the pod and aborts its mounts. Returns true once the pod can no longer write to any
/// volume, and it has been recorded that `deadline` was enforced.
fn stop(node: &Node, uid: &str, deadline: Duration) -> bool {
    let hierarchy = Hierarchy::detect();
    // The pod's QoS class is not known here, so try its cgroup in each of the three classes.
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
    // A process that waits for an unresponsive file server may survive the kill until its mount is
    // aborted. So abort the mounts before checking that the processes are gone.
    let pod_directory = node.kubelet_dir.join("pods").join(uid);
    if caravel_volumes::shared::abort(&pod_directory, &KernelMounter).is_err() {
        return false;
    }
    let has_processes = groups
        .iter()
        .any(|group| !hierarchy.processes(group).is_empty());
    if has_processes {
        return false;
    }
    Deadlines::new(&node.run_dir)
        .confirm_stop(uid, deadline)
        .is_ok()
}
