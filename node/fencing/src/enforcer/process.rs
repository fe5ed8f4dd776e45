//! `caravel fence-enforcer`: kills each pod at its deadline and aborts its shared volumes. It stops
//! feeding the watchdog while a pod is *overdue*: expired, but not yet confirmed as stopped.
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

const ROUND: Duration = Duration::from_millis(250);

/// Runs until the order file at `path` changes or is removed. On SIGTERM it stops all fenced pods,
/// and exits. It forks, so call it before any thread starts.
pub fn main(path: &Path) -> io::Result<()> {
    let ordered = std::fs::read(path)?;
    let order: Order = serde_json::from_slice(&ordered)?;
    nix::unistd::daemon(false, false)?;
    protect(&order.node);
    let terminate = SigSet::from(Signal::SIGTERM);
    terminate.thread_block()?;
    let signals = SignalFd::with_flags(&terminate, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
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
            Ok(current) => current != ordered,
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
            // If this write fails, the daemon takes the enforcer for frozen, which is safe.
            _ = write(&status_path(path), &status);
        }
        sleep(ROUND);
    }
}

/// Protects this process, as far as it is permitted to, from memory and CPU shortages and from
/// signals sent to the daemon's name or cgroup.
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

/// Starts to stop the expired pods, and returns true if none is overdue. Each gets its own thread,
/// so that a hung mount delays no other.
fn enforce(
    node: &Node,
    deadlines: &Deadlines,
    expires_all: bool,
    stopping: &mut BTreeMap<String, JoinHandle<()>>,
) -> bool {
    stopping.retain(|_, thread| !thread.is_finished());
    let Ok(terms) = deadlines.all() else {
        return false;
    };
    let mut is_safe = stopping.is_empty();
    for (uid, term) in terms {
        let deadline = match term {
            Term::Expired(deadline) => deadline,
            Term::Valid(_) if expires_all => {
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
                    sleep(ROUND / 5);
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

/// Kills the pod and aborts its volumes. Returns true once it can no longer write and that is
/// recorded.
fn stop(node: &Node, uid: &str, deadline: Duration) -> bool {
    let hierarchy = Hierarchy::detect();
    let groups = [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort]
        .map(|qos| pod_group(&node.cgroup_parent, qos, uid));
    for group in &groups {
        hierarchy.kill(group);
        // In cgroup v1, a pod that is frozen for a backup dies only when thawed. cgroup v2 has no
        // such file.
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
