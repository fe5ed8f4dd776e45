//! Stops one container: the preStop hook, then the stop signal, then SIGKILL. With a grace period
//! of 30 s, a container that ignores its stop signal is killed as follows:
//!
//! ```text
//! preStop hook   stop signal at   SIGKILL at
//! none           0 s              30 s
//! takes 10 s     10 s             30 s
//! takes 29 s     29 s             31 s         MIN_GRACE after the signal
//! hangs          30 s             32 s
//! ```
//!
//! `deadline` is the end of the grace period. It moves earlier if the pod is deleted again with a
//! shorter grace period. Follows killContainer of pkg/kubelet/kuberuntime.

use std::sync::Arc;
use std::time::Duration;

use caravel_node_state::events::{Events, Kind};
use caravel_runtime::{ContainerState, Runtime, RuntimeError};
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pod::unwind;
use crate::probes::handler;

/// The time between the stop signal and SIGKILL if the grace period was used up before the signal.
const MIN_GRACE: Duration = Duration::from_secs(2);
/// How often a stopping container's state is polled, in addition to the runtime's exit notifications.
const POLL: Duration = Duration::from_millis(200);
/// How long a container may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// The container to stop, and how to stop it.
pub(crate) struct StopSpec {
    pub pod: Arc<Pod>,
    /// The container's spec, if the pod's spec has it.
    pub container: Option<Container>,
    pub id: String,
    pub signal: i32,
    /// The pod's IP, for an HTTP hook.
    pub ip: Option<std::net::IpAddr>,
    /// For a sidecar, the IDs of the containers that must exit before it gets its stop signal.
    pub after: Vec<String>,
}

pub(crate) async fn stop(
    runtime: &dyn Runtime,
    events: &Events,
    spec: StopSpec,
    mut deadline: watch::Receiver<Instant>,
) -> Result<(), RuntimeError> {
    let mut exits = runtime.exits();
    let begun = Instant::now();
    let hook = spec
        .container
        .as_ref()
        .and_then(|container| container.lifecycle.as_ref())
        .and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    // Step 1: run the preStop hook until it finishes or the grace period expires. A hook that
    // outlasts the grace period keeps running while the stop signal is sent. Its future is
    // therefore kept, because dropping the future would kill the hook's process.
    let has_grace_period = *deadline.borrow() > begun;
    let mut running_hook = match (hook, &spec.container) {
        (Some(hook), Some(container)) if has_grace_period => {
            let run = handler::run(runtime, &spec.id, container, spec.ip, hook);
            Some((container, Box::pin(unwind::catch_panic(run))))
        }
        _ => None,
    };
    if let Some((container, run)) = &mut running_hook {
        loop {
            let until = *deadline.borrow_and_update();
            tokio::select! {
                result = &mut *run => {
                    if let Err(message) = result {
                        events.container(&spec.pod, &container.name, Kind::Warning, "FailedPreStopHook", format!("PreStopHook failed: {message}"));
                    }
                    break;
                }
                () = tokio::time::sleep_until(until) => break,
                changed = deadline.changed() => if changed.is_err() { break },
            }
        }
    }
    // Step 2: a sidecar waits for the containers that must exit before it.
    wait_for_dependents(runtime, &spec.id, &spec.after, &mut deadline).await;
    let has_hook_or_wait = hook.is_some() || !spec.after.is_empty();
    // Step 3: send the stop signal, unless there is no grace period, and wait for the exit.
    if *deadline.borrow() > begun {
        runtime.signal(&spec.id, spec.signal).await?;
    }
    let earliest_kill = if has_hook_or_wait {
        Instant::now() + MIN_GRACE
    } else {
        begun
    };
    loop {
        if !is_running(runtime, &spec.id).await {
            return Ok(());
        }
        let grace_end = *deadline.borrow_and_update();
        // Kill at the end of the grace period, or up to `MIN_GRACE` later if the signal came late.
        let kill_at = earliest_kill.clamp(grace_end, grace_end + MIN_GRACE);
        if Instant::now() >= kill_at {
            break;
        }
        tokio::select! {
            _ = exits.recv() => {}
            () = tokio::time::sleep_until(kill_at.min(Instant::now() + POLL)) => {}
            _ = deadline.changed() => {}
        }
    }
    // Step 4: send SIGKILL, and wait for the exit.
    runtime.signal(&spec.id, libc::SIGKILL).await?;
    let give_up_at = Instant::now() + KILL_TIMEOUT;
    while matches!(
        runtime.state(&spec.id).await,
        Ok(ContainerState::Running(_) | ContainerState::Creating)
    ) {
        if Instant::now() > give_up_at {
            return Err(RuntimeError::Refused(format!(
                "container {} did not exit after SIGKILL",
                spec.id
            )));
        }
        tokio::select! {
            _ = exits.recv() => {}
            () = tokio::time::sleep(POLL) => {}
        }
    }
    Ok(())
}

/// Waits until the containers in `after` have exited, the container `id` itself has exited, or the grace period expires.
async fn wait_for_dependents(
    runtime: &dyn Runtime,
    id: &str,
    after: &[String],
    deadline: &mut watch::Receiver<Instant>,
) {
    let mut exits = runtime.exits();
    for other in after {
        while is_running(runtime, other).await && is_running(runtime, id).await {
            let until = *deadline.borrow_and_update();
            if Instant::now() >= until {
                return;
            }
            tokio::select! {
                _ = exits.recv() => {}
                () = tokio::time::sleep_until(until.min(Instant::now() + POLL)) => {}
            }
        }
    }
}

async fn is_running(runtime: &dyn Runtime, id: &str) -> bool {
    runtime
        .state(id)
        .await
        .is_ok_and(|state| state.is_running())
}

/// Parses a stop signal as images and Pods write it: `SIGQUIT`, `QUIT`, `3` or `SIGRTMIN+3`. The default is SIGTERM.
pub(crate) fn signal_number(text: &str) -> i32 {
    if let Ok(number) = text.parse::<i32>() {
        return number;
    }
    let name = if text.starts_with("SIG") {
        text.to_owned()
    } else {
        format!("SIG{text}")
    };
    // Real-time signals are numbered as in glibc, which most images use.
    for (base, number) in [("SIGRTMIN", 34), ("SIGRTMAX", 64)] {
        if let Some(offset) = name.strip_prefix(base) {
            return number + i32::from(offset.parse::<i8>().unwrap_or(0));
        }
    }
    name.parse::<nix::sys::signal::Signal>()
        .map_or(libc::SIGTERM, |signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::signal_number;

    #[test]
    fn signals() {
        for (text, want) in [
            ("", 15),
            ("SIGQUIT", 3),
            ("QUIT", 3),
            ("9", 9),
            ("SIGRTMIN+3", 37),
            ("SIGRTMIN", 34),
            ("SIGRTMAX-2", 62),
            ("NONSENSE", 15),
        ] {
            assert_eq!(signal_number(text), want, "{text}");
        }
    }
}
