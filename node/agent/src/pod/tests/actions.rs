//! Tests the steps that `plan` returns for a pod: the order of container starts, hooks and signals.
//! The situations are those of upstream's `TestComputePodActions*` and
//! `test/e2e_node/container_lifecycle_test.go`.
//!
//! A row is `restart policy | containers | expected steps`. In this row, the first init container
//! has exited with 0 and nothing else has run, so the second init container starts:
//!
//! ```text
//! Always | i1=0 i2=new c1=new | start i2
//! ```
//!
//! The policy may be followed by `deleted`, or by `suspended` for a pod that is being stopped for
//! a reboot.
//!
//! A container is `NAME=STATE`, and its name begins with its role: `i` for an init container, `s`
//! for a sidecar, `c` for a main one, `h` for a main one with a postStart hook, `e` for an
//! ephemeral one. `NAME:POLICY` gives it a restart policy of its own. `set_state` lists the
//! states, and `describe` explains the steps.

use super::*;
use crate::pod::observed::ProbeType;
use crate::pod::plan::kill;

/// The current time in every test, in seconds. A container that has exited did so at 1 s.
const NOW: i64 = 2;
const GRACE_SECONDS: i64 = 30;

/// Puts the container `name` into `state`, in the pod's observed state. The states are:
///
/// - `new`, `starting`, `unpulled`, `pulling`, `misconfigured`: it has not run yet.
/// - `up`: it is running and ready.
/// - `probing`: it is running, and its startup probe has not passed yet.
/// - `in-hook`, `hook-failed`, `hook-lost`: its postStart hook is running, has failed, or was
///   interrupted by a restart of the daemon.
/// - `not-live`, `not-started`: its liveness or startup probe has failed.
/// - `outdated`: it is running, and the spec has another image now.
/// - `crashing`, `repaired`: it is in CrashLoopBackOff. With `repaired`, the spec has a new image.
/// - `killed-0`: the node killed it in order to restart it, and it exited with 0.
/// - `lost`: it is gone, and the runtime has no exit code.
/// - A number: it has exited with that code. 42 triggers `RestartAllContainers`.
/// - `old-CODE`: it has exited with that code in an earlier sandbox, as before a reboot.
fn set_state(pod: &Pod, observed: &mut Observed, name: &str, state: &str) {
    observed.images.insert(name.into(), ImageState::Present);
    match state {
        "new" => {}
        "starting" => {
            observed.starting.insert(name.into());
        }
        "unpulled" => {
            observed.images.remove(name);
        }
        "pulling" => {
            observed.images.insert(name.into(), ImageState::Pulling);
        }
        "misconfigured" => {
            let failure = StartFailure {
                reason: "CreateContainerConfigError",
                message: String::new(),
                failures: 1,
                retry_at: at(NOW + 7),
            };
            observed.start_failures.insert(name.into(), failure);
        }
        _ => add_attempt(pod, observed, name, state),
    }
}

/// An attempt that has exited with `code`, after `restarts` consecutive restarts.
fn exited_after(restarts: u32, code: i32) -> Attempt {
    let (started_at, finished_at) = (0, 1);
    ended(restarts, restarts, code, started_at, finished_at)
}

/// Sets a state in which the container has run. Each such state is a variation of `up`.
fn add_attempt(pod: &Pod, observed: &mut Observed, name: &str, state: &str) {
    let (no_restarts, three_restarts, failure_code) = (0, 3, 1);
    let exited = |code| exited_after(no_restarts, code);
    let crash_looping = || exited_after(three_restarts, failure_code);
    let mut probes = Probes {
        post_start_done: true,
        started: true,
        ready: true,
    };
    let mut last = running(no_restarts);
    match state {
        "up" => {}
        "probing" => probes.started = false,
        "in-hook" => {
            observed.hooks_begun.insert(name.into());
            probes.post_start_done = false;
        }
        "hook-lost" => probes.post_start_done = false,
        // The spec has the image `a:1`.
        "outdated" => last.requested_image = "a:0".into(),
        "not-live" | "not-started" => {
            let spec = pod.spec.as_ref().unwrap();
            let container =
                caravel_pod::spec::containers(spec).find(|container| container.name == name);
            probes.started = state == "not-live";
            let which = if probes.started {
                ProbeType::Liveness
            } else {
                ProbeType::Startup
            };
            observed.kill_requests.insert(
                name.into(),
                kill::for_probe(spec, container.unwrap(), which),
            );
        }
        "hook-failed" => {
            probes.post_start_done = false;
            observed.kill_requests.insert(name.into(), kill::for_hook());
        }
        "killed-0" => {
            last = Attempt {
                must_restart: true,
                ..exited(0)
            }
        }
        "crashing" => last = crash_looping(),
        "repaired" => {
            last = Attempt {
                requested_image: "a:0".into(),
                ..crash_looping()
            }
        }
        "lost" => last.state = ContainerState::Lost,
        // The container exited in an earlier sandbox.
        _ if state.starts_with("old-") => {
            last = exited(state[4..].parse().unwrap());
            last.mark_from_old_sandbox();
        }
        code => last = exited(code.parse().unwrap()),
    }
    last.id = name.into();
    observed.probes.insert(name.into(), probes);
    observed.attempts.insert(name.into(), vec![last]);
}

/// Builds the pod and its observed state from the first two cells of a row.
fn situation(policy: &str, containers: &str) -> (Pod, Observed) {
    let (policy, condition) = policy.split_once(' ').unwrap_or((policy, ""));
    let mut spec = json!({"restartPolicy": policy, "initContainers": [], "containers": [], "ephemeralContainers": []});
    let mut states = Vec::new();
    for word in containers.split(' ') {
        let (name, state) = word.split_once('=').unwrap();
        let (name, own_policy) = name
            .split_once(':')
            .map_or((name, None), |(name, policy)| (name, Some(policy)));
        let mut container = json!({"name": name, "image": "a:1", "restartPolicy": own_policy});
        match &name[..1] {
            "s" => container["restartPolicy"] = "Always".into(),
            "h" => container["lifecycle"] = json!({"postStart": {"sleep": {"seconds": 1}}}),
            _ => {}
        }
        if state == "42" {
            let codes = json!({"operator": "In", "values": [42]});
            container["restartPolicyRules"] =
                json!([{"action": "RestartAllContainers", "exitCodes": codes}]);
        }
        let list = match &name[..1] {
            "i" | "s" => "initContainers",
            "e" => "ephemeralContainers",
            _ => "containers",
        };
        spec[list].as_array_mut().unwrap().push(container);
        states.push((name, state));
    }
    let mut pod = pod(spec);
    let mut observed = ready();
    for (name, state) in states {
        set_state(&pod, &mut observed, name, state);
    }
    match condition {
        "deleted" => pod = deleted(pod, GRACE_SECONDS),
        "suspended" => observed.suspended = Some(GRACE_SECONDS),
        _ => {}
    }
    // Begin a `RestartAllContainers` restart if a container's exit code triggers one.
    crate::pod::plan::restart_all::observe(&pod, &mut observed, at(NOW));
    (pod, observed)
}

/// Formats a step for a row. `restart` is a stop after which the container always runs again, and
/// `finish` is the pod's cleanup. In `stop s1 after c1`, the preStop hook of `s1` begins at once,
/// but its stop signal waits until `c1` has exited.
fn describe(step: Step) -> Option<String> {
    Some(match step {
        Step::Start { container, .. } => format!("start {container}"),
        Step::GetImage { container, .. } => format!("pull {container}"),
        Step::Stop(stop) => {
            let verb = if stop.restarts { "restart" } else { "stop" };
            let after = String::from_iter(stop.after.iter().map(|id| format!(" after {id}")));
            format!("{verb} {}{after}", stop.container)
        }
        Step::CleanUp => "finish".into(),
        Step::SyncAt(_) => return None,
        other => shown(&[other]),
    })
}

/// Asserts that `plan` returns the expected steps for every row.
fn check(table: &str) {
    let mut wrong = Vec::new();
    for row in table.lines().filter(|row| !row.trim().is_empty()) {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let [policy, containers, expected] = cells[..] else {
            panic!("a row needs three cells: {row}");
        };
        let (pod, observed) = situation(policy, containers);
        let steps = Vec::from_iter(
            plan(&pod, &observed, at(NOW))
                .into_iter()
                .filter_map(describe),
        );
        if steps.join(", ") != expected {
            wrong.push(format!("{row} <- {steps:?}"));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn main_containers() {
    check(
        "
        Always    | c1=up c2=up                             |
        Always    | c1=new c2=new                           | start c1, start c2
        Always    | c1=0 c2=111 c3=up                       | start c1, start c2
        OnFailure | c1=0 c2=111 c3=up                       | start c2
        Never     | c1=0 c2=111 c3=up                       |
        Never     | c1:Always=0 c2:Always=111 c3=up         | start c1, start c2
        Never     | c1:OnFailure=0 c2:OnFailure=111 c3=up   | start c2
        Always    | c1:Never=0 c2:Never=111 c3=up           |
        Always    | c1=old-255 c2=old-0                     | start c1, start c2
        OnFailure | c1=old-255 c2=old-0                     | start c1
        Always    | c1=old-255 c2:OnFailure=old-0           | start c1
        OnFailure | c1=old-0 c2=old-0                       | finish
        Never     | c1=old-0 c2=old-0                       | finish
        OnFailure | c1=up c2=lost                           | start c2
        Never     | c1=up c2=lost                           |
        Always    | c1=crashing                             | backing off c1
        Always    | c1=repaired                             | start c1
        Never     | c1=repaired                             | finish
        ",
    );
}

#[test]
fn the_reason_for_a_kill_determines_whether_the_container_restarts() {
    // A new image restarts a container under every policy. A failed probe or a suspension does so
    // unless the policy is `Never`. After a failed hook, work under `OnFailure` runs again.
    check(
        "
        Always              | c1=outdated c2=up             | restart c1
        OnFailure           | c1=outdated                   | restart c1
        Never               | c1=outdated                   | restart c1
        Always              | c1=not-live                   | restart c1
        OnFailure           | c1=not-live                   | restart c1
        Never               | c1=not-live                   | stop c1
        Always              | c1=not-started                | restart c1
        OnFailure           | c1=not-started                | restart c1
        Never               | c1=not-started                | stop c1
        Never               | c1:OnFailure=not-live         | restart c1
        Always              | c1:Never=not-live             | stop c1
        OnFailure           | h1=hook-failed                | restart h1
        OnFailure           | c1=killed-0                   | start c1
        Never               | c1=killed-0                   | start c1
        OnFailure           | i1=killed-0 c1=new            | start i1
        OnFailure suspended | c1=up                         | restart c1
        OnFailure suspended | c1=killed-0                   |
        OnFailure suspended | i1=up c1=new                  | restart i1
        Always suspended    | i1=up c1=new                  | restart i1
        Never suspended     | i1=up c1=new                  | stop i1
        Never suspended     | c1=up                         | stop c1
        OnFailure deleted   | c1=outdated                   | stop c1
        OnFailure deleted   | c1=killed-0                   | finish
        ",
    );
}

#[test]
fn init_containers() {
    // Once a container has started, the init containers before it count as complete, even if they
    // are `new`. In a new sandbox they all run again, unless the policy is `Never`.
    check(
        "
        Always    | i1=new i2=new c1=new                    | start i1
        Always    | i1=0 i2=new c1=new                      | start i2
        Always    | i1=0 i2=up c1=new                       |
        Always    | i1=0 i2=0 c1=new c2=new                 | start c1, start c2
        Always    | i1=0 i2=137 c1=new                      | start i2
        OnFailure | i1=0 i2=137 c1=new                      | start i2
        Never     | i1=0 i2=137 c1=new                      | finish
        Always    | i1=0 i2=lost c1=new                     | start i2
        OnFailure | i1=0 i2=lost c1=new                     | start i2
        Never     | i1=0 i2=lost c1=new                     | finish
        Always    | i1=old-0 i2=old-0 c1=old-255            | start i1
        Always    | i1=0 i2=old-0 c1=old-255                | start i2
        OnFailure | i1=old-0 i2=old-137 c1=new              | start i1
        Never     | i1=old-0 i2=old-0 c1=new                | finish
        Always    | i1=new i2=new i3=up c1=new              |
        Always    | i1=new i2=new c1=up                     |
        Always    | i1=0 c1=1                               | start c1
        Always    | i1=outdated c1=new                      |
        Always    | i1=repaired c1=new                      | start i1
        ",
    );
}

#[test]
fn sidecars() {
    // A sidecar always restarts, whatever the pod's policy is. The next container starts once the
    // sidecar before it has passed its postStart hook and its startup probe. Once a container has
    // started, the sidecars before it hold nothing back, even if they exit.
    check(
        "
        Always    | s1=new s2=new c1=new                    | start s1
        Always    | s1=up s2=new s3=new c1=new              | start s2
        Always    | s1=up s2=probing s3=new c1=new          |
        Always    | s1=in-hook s2=new c1=new                |
        Always    | s1=up s2=up c1=new c2=new               | start c1, start c2
        Always    | s1=up s2=not-live c1=new                | restart s2, start c1
        Never     | s1=up s2=not-started c1=new             | restart s2
        Always    | s1=up s2=outdated c1=new                | restart s2, start c1
        Never     | s1=outdated i2=up s3=new c1=new         | restart s1
        Always    | s1=0 s2=up s3=0 c1=new                  | start s1, start s3
        Always    | s1=0 s2=up s3=up c1=new                 | start s1, start c1
        Always    | s1=new s2=new s3=up c1=new              | start s1, start s2, start c1
        Always    | s1=crashing s2=not-live c1=new          | backing off s1, restart s2, start c1
        Never     | s1=crashing i2=0 c1=new                 | backing off s1, start c1
        OnFailure | s1=probing i2=1 c1=new                  | start i2
        Never     | s1=crashing i2=new c1=new               | backing off s1
        Never     | s1=up s2=137 c1=new                     | start s2
        Never     | s1=up s2=lost c1=new                    | start s2
        Never     | s1=up s2=137 c1=up                      | start s2
        Never     | s1=up c1=0                              | stop s1
        Never     | i1=1 s2=new c1=new                      | finish
        Never     | s1=up i2=1 c1=new                       | stop s1
        OnFailure | i1=crashing s2=new c1=new               | backing off i1
        Always    | s1=old-255 s2=old-137 c1=old-255        | start s1
        OnFailure | s1=old-255 s2=old-137 c1=new            | start s1
        Never     | s1=old-255 s2=old-137 c1=new            | start s1
        ",
    );
}

#[test]
fn ephemeral_containers() {
    check(
        "
        Always    | c1=up e1=up                             |
        Always    | c1=up e1=up e2=new                      | start e2
        Always    | c1=up e1=1                              |
        Never     | c1=up e1=lost                           |
        Always    | i1=up c1=new e1=new                     | start e1
        Always    | i1=old-0 c1=old-255 e1=old-255          | start i1
        Never     | c1=0 e1=up                              | stop e1
        Always    | h1=in-hook c2=new e1=new                | start e1
        ",
    );
}

#[test]
fn the_exit_code_42_restarts_all_containers() {
    // All containers are killed, each sidecar only after the later containers have exited. Then the
    // pod starts again from its first container.
    check(
        "
        Never     | c1=42 c2=up c3=up                       | stop c2, stop c3
        Never     | i1=0 c1=42 c2=up                        | stop c2
        Never     | s1=up s2=up c1=42 c2=up                 | stop c2
        Never     | s1=up s2=up c1=42 c2=137                | stop s2
        Never     | s1=up i2=42 c1=new                      | stop s1
        Never     | s1=up s2=42 c1=up                       | stop c1
        Never     | i1=0 i2=0 c1=42 c2=137                  | start i1
        Never     | c1=42 c2=137                            | start c1, start c2
        ",
    );
}

#[test]
fn a_post_start_hook_holds_back_the_containers_after_it() {
    check(
        "
        Always    | i1=up h1=new                            |
        Always    | c1=new h2=new c3=new                    | start c1, start h2
        Always    | h1=new h2=new c3=new                    | start h1
        Always    | h1=unpulled c2=new                      | pull h1
        Always    | h1=pulling c2=new                       |
        Always    | h1=starting c2=new                      |
        Always    | h1=in-hook c2=unpulled                  | pull c2
        Always    | h1=in-hook c2=new                       |
        Always    | h1=in-hook c2=not-live                  | restart c2
        Always    | h1=probing c2=new                       | start c2
        Always    | h1=up h2=new c3=new                     | start h2
        Always    | h1=hook-lost c2=new                     | hook h1
        Always    | h1=hook-failed c2=new                   | stop h1
        Never     | h1=137 c2=new                           | start c2
        Always    | h1=crashing c2=new                      | backing off h1, start c2
        Always    | h1=misconfigured c2=new                 | start c2
        Always    | h1=old-255 c2=old-255                   | start h1
        Always    | c1=pulling c2=new                       | start c2
        ",
    );
}

#[test]
fn all_stops_begin_at_once_but_a_sidecar_is_signalled_after_later_containers() {
    check(
        "
        Always deleted   | s1=up s2=up c1=up                | stop c1, stop s1 after s2 after c1, stop s2 after c1
        Always deleted   | s1=up s2=up c1=0                 | stop s1 after s2, stop s2
        Always deleted   | s1=up s2=probing s3=new c1=new   | stop s1 after s2, stop s2
        Always deleted   | i1=up s2=new c1=new              | stop i1
        Always deleted   | s1=up i2=up c1=new               | stop i2, stop s1 after i2
        Always deleted   | s1=1 c1=up                       | stop c1
        Always deleted   | s1=outdated c1=up e1=up          | stop c1, stop e1, stop s1 after c1
        Always suspended | s1=up c1=up                      | stop c1, stop s1 after c1
        ",
    );
}

#[test]
fn only_main_containers_decide_the_final_phase() {
    for (policy, containers, phase) in [
        ("Never", "s1=137 c1=0", "Succeeded"),
        ("Always deleted", "s1=1 c1=0", "Succeeded"),
        ("Always deleted", "s1=0 c1=137", "Failed"),
        ("OnFailure", "c1=killed-0", "Running"),
        ("OnFailure suspended", "c1=killed-0", "Running"),
        ("OnFailure deleted", "c1=killed-0", "Failed"),
    ] {
        let (pod, observed) = situation(policy, containers);
        let reported = status(&pod, &observed, None, at(NOW)).phase.unwrap();
        assert_eq!(reported, phase, "{policy} {containers}");
    }
}

#[test]
fn a_container_that_restarts_against_its_policy_is_never_reported_as_terminated() {
    for policy in ["OnFailure", "Never", "OnFailure suspended"] {
        let (pod, observed) = situation(policy, "c1=killed-0");
        let reported = status_summary(&pod, &observed, NOW);
        assert!(
            reported.starts_with("Running | c1 ContainerCreating last Completed:0"),
            "{policy}: {reported}"
        );
    }
}
