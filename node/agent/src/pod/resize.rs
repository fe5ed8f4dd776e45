//! In-place resize: updates a running pod's cgroups to the resources that the node has allocated to it.
//!
//! First, the containers whose resize policy requires a restart are stopped. Then `apply` writes
//! the cgroups, and then containers may start again. Follows `doPodResizeAction` of
//! pkg/kubelet/kuberuntime.
//!
//! `spec` always has the allocated resources. `observed.resize` has the values that the cgroups
//! currently enforce. An `Attempt` is one run of a container. The module `qos` computes cgroup
//! settings from a spec.

use caravel_pod::resize::changed;
use caravel_pod::spec::containers;
use caravel_runtime::{Resources, Runtime};
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};

use super::observed::{Attempt, Observed, Stage};
use crate::container::qos;

/// The cgroup changes for `apply` to write. `from` and `to` are the settings of the pod's cgroup.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub from: Resources,
    pub to: Resources,
    /// The pod's own `spec.resources`.
    pub pod_level: Option<ResourceRequirements>,
    /// The ID and the spec of each running container.
    pub containers: Vec<(String, Container)>,
}

/// The settings of a pod's cgroup, without the limits that a resize does not change.
pub(super) fn cpu_and_memory(resources: &Resources) -> Resources {
    Resources {
        pids: None,
        hugepages: Default::default(),
        ..resources.clone()
    }
}

fn running<'a>(
    spec: &'a PodSpec,
    observed: &'a Observed,
) -> impl Iterator<Item = (&'a Container, &'a Attempt)> {
    containers(spec).filter_map(|container| {
        Some((
            container,
            observed
                .last(&container.name)
                .filter(|last| last.running())?,
        ))
    })
}

/// The names of the resources, such as `memory`, in which a running container's cgroup differs from
/// its allocation.
fn outdated(
    spec: &PodSpec,
    container: &Container,
    id: &str,
    observed: &Observed,
) -> Vec<&'static str> {
    let allocated = qos::inherited(container.resources.as_ref(), spec.resources.as_ref());
    let actual = observed.resize.containers.get(id);
    actual.map_or_else(Vec::new, |actual| changed(Some(actual), allocated.as_ref()))
}

pub(super) fn needs_restart(
    spec: &PodSpec,
    container: &Container,
    id: &str,
    observed: &Observed,
) -> bool {
    container.resize_policy.iter().flatten().any(|policy| {
        policy.restart_policy == "RestartContainer"
            && outdated(spec, container, id, observed).contains(&policy.resource_name.as_str())
    })
}

/// Returns the `resources` for a container's status. They are the resources in effect (`actual`),
/// without the limits that the container only inherits from the pod.
pub(super) fn reported(
    container: &Container,
    actual: Option<&ResourceRequirements>,
) -> ResourceRequirements {
    let own = container.resources.as_ref();
    let mut resources = actual.or(own).cloned().unwrap_or_default();
    let is_own = |name: &String| {
        own.and_then(|resources| resources.limits.as_ref())
            .is_some_and(|limits| limits.contains_key(name))
    };
    resources
        .limits
        .iter_mut()
        .for_each(|limits| limits.retain(|name, _| is_own(name)));
    resources.limits.take_if(|limits| limits.is_empty());
    resources.claims = None;
    resources
}

/// Whether any cgroup differs from the allocation.
pub(super) fn is_in_progress(spec: &PodSpec, observed: &Observed) -> bool {
    let Some(pod) = &observed.resize.pod else {
        return false;
    };
    *pod != qos::pod(spec)
        || !changed(observed.resize.pod_level.as_ref(), spec.resources.as_ref()).is_empty()
        || running(spec, observed)
            .any(|(container, last)| !outdated(spec, container, &last.id, observed).is_empty())
}

/// Whether the cgroups should be written now. Their values are unknown after a failed resize or a
/// restart of the daemon. The write waits for containers that are starting, and for those that must
/// be stopped first.
pub(super) fn is_due(spec: &PodSpec, observed: &Observed) -> bool {
    (observed.resize.are_cgroups_unknown || is_in_progress(spec, observed))
        && observed.sandbox.is_ready()
        && observed.starting.is_empty()
        && !running(spec, observed)
            .any(|(container, last)| needs_restart(spec, container, &last.id, observed))
}

/// Whether containers must wait before they start. A container's limits may not exceed the pod's,
/// so the pod's cgroup is written first. A resize that has failed, for example because memory
/// cannot shrink, does not block starts.
pub(super) fn blocks_starts(spec: &PodSpec, observed: &Observed) -> bool {
    match observed.resize.stage {
        // The cgroups are being written right now.
        Stage::InProgress => true,
        _ => observed.resize.error.is_none() && is_in_progress(spec, observed),
    }
}

pub(super) fn change(spec: &PodSpec, observed: &Observed) -> Change {
    let all = running(spec, observed)
        .map(|(container, last)| (last.id.clone(), qos::effective(spec, container)));
    Change {
        from: observed.resize.pod.clone().unwrap_or_default(),
        to: qos::pod(spec),
        pod_level: spec.resources.clone(),
        containers: all.collect(),
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ResizeError {
    #[error(transparent)]
    Runtime(#[from] caravel_runtime::RuntimeError),
    #[error(
        "cannot decrease memory limits: attempting to set {whose} memory limit ({limit}) below current usage ({usage})"
    )]
    BelowUsage {
        whose: String,
        limit: u64,
        usage: u64,
    },
}

/// Writes the cgroups. The pod's limits are raised before the containers' limits change, and
/// lowered afterwards, so that a container's limit never exceeds the pod's. No memory limit is set
/// below current usage.
pub(crate) async fn apply(
    runtime: &dyn Runtime,
    uid: &str,
    change: &Change,
) -> Result<(), ResizeError> {
    let Change { from, to, .. } = change;
    // `None` is unlimited.
    let larger = |a: Option<i64>, b: Option<i64>| a.zip(b).map(|(a, b)| a.max(b));
    let grown = Resources {
        cpu_quota: larger(from.cpu_quota, to.cpu_quota),
        memory_limit: larger(from.memory_limit, to.memory_limit),
        ..to.clone()
    };
    runtime.update_sandbox(uid, grown).await?;
    for (id, container) in &change.containers {
        let stats = runtime.stats(id).await?;
        let whose = format!("container {:?}", container.name);
        check_usage(&whose, &qos::container(container), &stats)?;
    }
    check_usage("pod", to, &runtime.pod_stats(uid).await?)?;
    for (id, container) in &change.containers {
        runtime.update(id, qos::container(container)).await?;
    }
    runtime.update_sandbox(uid, to.clone()).await?;
    Ok(())
}

fn check_usage(
    whose: &str,
    new: &Resources,
    now: &caravel_runtime::Stats,
) -> Result<(), ResizeError> {
    let (usage, before) = (now.memory_working_set, now.memory_limit.unwrap_or(u64::MAX));
    match new.memory_limit.map(i64::unsigned_abs) {
        Some(limit) if limit < before && limit <= usage => Err(ResizeError::BelowUsage {
            whose: whose.to_owned(),
            limit,
            usage,
        }),
        _ => Ok(()),
    }
}
