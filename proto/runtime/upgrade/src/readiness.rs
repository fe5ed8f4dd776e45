//! Records the evidence that this process works. In an upgrade, a new binary runs on *trial*, and
//! is only installed once that evidence confirms it. The Node's Ready condition is not enough,
//! because the old binary may have reported it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use caravel_host::PerHost;

use crate::protocol::CallError;

type FindPanic = Box<dyn Fn() -> Option<String> + Send + Sync>;

// `PerHost` is like `LazyLock`, except that in a simulation each host has its own value.
static FIND_PANIC: PerHost<OnceLock<FindPanic>> = PerHost::new(OnceLock::new);
static HAS_LED: PerHost<AtomicBool> = PerHost::new(AtomicBool::default);
static RUNS_CONTAINERS: PerHost<AtomicBool> = PerHost::new(AtomicBool::default);
static REPORTED_READY: PerHost<AtomicBool> = PerHost::new(AtomicBool::default);
/// The helper processes that do not run from this binary yet.
static STARTING_HELPERS: PerHost<Mutex<BTreeSet<&'static str>>> = PerHost::new(Mutex::default);

/// Records that this server has been the leader, and has run the controllers and the scheduler.
pub fn record_leadership() {
    HAS_LED.store(true, Ordering::Relaxed);
}

/// Whether this process must still become the leader before its trial can be confirmed. `daemon` is
/// its subcommand. That never applies to `node`, which runs no server.
pub(crate) fn must_lead(daemon: &str) -> bool {
    daemon != "node" && !HAS_LED.load(Ordering::Relaxed)
}

/// Registers `find`, which returns the name of a component (a supervised loop of the daemon) that
/// has panicked. If any has panicked, the trial is not confirmed.
pub fn watch_panics(find: impl Fn() -> Option<String> + Send + Sync + 'static) {
    FIND_PANIC.get_or_init(|| Box::new(find));
}

pub(crate) fn check_panics() -> Result<(), CallError> {
    match FIND_PANIC.get().and_then(|find| find()) {
        Some(name) => Err(CallError::Refused(format!(
            "the component {name} panicked on trial: see the node's log. The old binary is restored when the timeout expires; if it has the same fault, upgrade by hand"
        ))),
        None => Ok(()),
    }
}

/// Records whether the node's last attempt to run a test container succeeded.
pub fn record_container_check(has_succeeded: bool) {
    RUNS_CONTAINERS.store(has_succeeded, Ordering::Relaxed);
}

/// Records the Ready condition that the API last accepted from this process.
pub fn record_ready_condition(ready: bool) {
    REPORTED_READY.store(ready, Ordering::Relaxed);
}

/// Records the state of a helper process: the DNS server, the Ingress proxy or the API load
/// balancer. A helper is up to date if it runs from this binary, or if it is not needed. The Node's
/// condition does not show this, because it stays Ready while the old binary's helper still serves.
pub fn record_helper_state(name: &'static str, is_up_to_date: bool) {
    let mut starting = STARTING_HELPERS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    if is_up_to_date {
        starting.remove(name);
    } else {
        starting.insert(name);
    }
}

pub(crate) fn is_node_ready() -> bool {
    let starting = STARTING_HELPERS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    starting.is_empty()
        && RUNS_CONTAINERS.load(Ordering::Relaxed)
        && REPORTED_READY.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_refuses_the_confirmation() {
        static PANICKED: OnceLock<String> = OnceLock::new();
        watch_panics(|| PANICKED.get().cloned());
        assert!(check_panics().is_ok());
        PANICKED.set("cri".to_owned()).unwrap();
        assert!(matches!(check_panics(), Err(CallError::Refused(_))));
    }
}
