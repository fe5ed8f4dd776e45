//! Checks pods against the simulated processes on the nodes. A pod's status must match its
//! processes, and its containers must obey the init order and the restart policy.

use anyhow::ensure;
use serde_json::Value;

use crate::invariants::objects::{Change, Object, items, number, text};
use crate::node::processes::Processes;

pub fn check(processes: &Processes, pod: &Object) -> anyhow::Result<()> {
    if pod.kind() != "Pod" {
        return Ok(());
    }
    let (name, spec) = (pod.name(), &pod["spec"]);
    let main = &spec["containers"][0];
    // A container has one process for each of its runs. They are found by the container's command,
    // which is unique within the pod.
    let runs = |container: &Value| {
        Vec::from_iter(processes.runs(pod.uid(), text(&container["command"][0])))
    };
    let has_finished_work =
        |container: &Value| runs(container).iter().any(|run| run.has_finished_work);
    let main_runs = runs(main);

    ensure!(
        !pod.is_finished() || processes.running_in(pod.uid()).next().is_none(),
        "{name} has {} while a container runs",
        pod.phase()
    );
    ensure!(
        spec["restartPolicy"] != "Never" || main_runs.len() <= 1,
        "{name} ran twice with restartPolicy Never"
    );
    let earlier_runs = &main_runs[..main_runs.len().saturating_sub(1)];
    ensure!(
        earlier_runs.iter().all(|run| !run.has_finished_work),
        "{name} runs again after it has succeeded"
    );
    // As in Kubernetes, a deleted pod succeeds if its process exits with 0.
    ensure!(
        pod.phase() != "Succeeded"
            || pod.is_terminating()
            || pod.is_condition_true("DisruptionTarget")
            || has_finished_work(main),
        "{name} has succeeded without finishing its work"
    );
    // An init container with a restart policy is a sidecar, which need not finish.
    let mut inits = items(&spec["initContainers"]).filter(|init| init["restartPolicy"].is_null());
    ensure!(
        main_runs.is_empty() || inits.all(has_finished_work),
        "{name} started before its init container was done"
    );
    let id = text(&pod["status"]["containerStatuses"][0]["containerID"]);
    let reported = id
        .split_once("://")
        .and_then(|(_, id)| processes.running.get(id));
    // A serving pod is Ready, and is neither finished nor terminating.
    if let Some(process) = reported.filter(|_| pod.is_serving()) {
        ensure!(
            process.has_run_post_start || main["lifecycle"]["postStart"].is_null(),
            "{name} is ready without its postStart hook"
        );
        ensure!(
            pod["status"]["podIP"] == *process.address,
            "{name} has the address {}, and reports another",
            process.address
        );
    }
    Ok(())
}

/// Checks that a pod's phase, its Initialized condition and its restart counts never go backwards.
pub fn never_regresses(change: &Change) -> anyhow::Result<()> {
    let pod = &change.object;
    let Some(before) = change.before.as_ref().filter(|_| pod.kind() == "Pod") else {
        return Ok(());
    };
    let (name, from, to) = (pod.name(), before.phase(), pod.phase());
    let may_change = !before.is_finished() && to != "Pending";
    ensure!(from == to || may_change, "{name} goes from {from} to {to}");
    ensure!(
        pod.is_condition_true("Initialized") || !before.is_condition_true("Initialized"),
        "{name} is no longer initialized"
    );
    for list in ["initContainerStatuses", "containerStatuses"] {
        for (old, new) in items(&before["status"][list]).zip(items(&pod["status"][list])) {
            let (old, new) = (number(&old["restartCount"]), number(&new["restartCount"]));
            ensure!(
                old <= new,
                "a restart count of {name} falls from {old} to {new}"
            );
        }
    }
    Ok(())
}
