//! In-place resize: updates a running pod's cgroups to the resources in its spec. Follows
//! `doPodResizeAction` of pkg/kubelet/kuberuntime.
//!
//! 1. The containers whose resize policy requires a restart are stopped (`needs_restart`).
//! 2. Once they have exited (`is_due`), `plan_change` collects the new values and `apply` writes them.
//! 3. Containers may start again. During steps 1 and 2, `blocks_starts` holds them back.
//!
//! Each `spec` here has the resources that the node has allocated to the pod. `observed` is the
//! pod's actual state, and `observed.resize` has the resources that its cgroups now enforce.

use caravel_pod::resize::changed as differing_resources;
use caravel_pod::spec::containers;
use caravel_runtime::{Resources, Runtime, Stats};
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};

use super::observed::{Attempt, Observed, Stage};
use crate::container::qos;

/// The cgroup changes for `apply` to write.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// The current settings of the pod's cgroup.
    pub from: Resources,
    /// The new settings of the pod's cgroup.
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

/// The running containers, each with its latest `Attempt`. An attempt is one run of a container,
/// from its start to its exit, and has the container ID.
fn running<'a>(
    spec: &'a PodSpec,
    observed: &'a Observed,
) -> impl Iterator<Item = (&'a Container, &'a Attempt)> {
    containers(spec).filter_map(|container| {
        let attempt = observed.last(&container.name)?;
        attempt.may_be_running().then_some((container, attempt))
    })
}

/// The names of the resources, such as `memory`, in which a running container's cgroup differs from
/// its allocation.
fn outdated_resources(
    spec: &PodSpec,
    container: &Container,
    id: &str,
    observed: &Observed,
) -> Vec<&'static str> {
    let allocated = qos::inherited(container.resources.as_ref(), spec.resources.as_ref());
    match observed.resize.containers.get(id) {
        Some(enforced) => differing_resources(Some(enforced), allocated.as_ref()),
        None => Vec::new(),
    }
}

/// Whether the container's resize policy requires a restart for a resource that is outdated.
pub(super) fn needs_restart(
    spec: &PodSpec,
    container: &Container,
    id: &str,
    observed: &Observed,
) -> bool {
    container.resize_policy.iter().flatten().any(|policy| {
        policy.restart_policy == "RestartContainer"
            && outdated_resources(spec, container, id, observed)
                .contains(&policy.resource_name.as_str())
    })
}

/// Returns the `resources` for a container's status. They are the `enforced` ones if those are
/// known, without the limits that the container only inherits from the pod.
pub(super) fn reported(
    container: &Container,
    enforced: Option<&ResourceRequirements>,
) -> ResourceRequirements {
    let own = container.resources.as_ref();
    let mut resources = enforced.or(own).cloned().unwrap_or_default();
    let is_own = |name: &String| {
        own.and_then(|resources| resources.limits.as_ref())
            .is_some_and(|limits| limits.contains_key(name))
    };
    if let Some(limits) = &mut resources.limits {
        limits.retain(|name, _| is_own(name));
        if limits.is_empty() {
            resources.limits = None;
        }
    }
    resources.claims = None;
    resources
}

/// Whether the cgroups lag behind the allocation: in the settings of the pod's cgroup, in the
/// pod-level `spec.resources`, or in the resources of a running container.
pub(super) fn is_in_progress(spec: &PodSpec, observed: &Observed) -> bool {
    let Some(pod_cgroup) = &observed.resize.pod_cgroup else {
        return false;
    };
    // `qos::pod` computes the cgroup settings that the spec calls for.
    if *pod_cgroup != qos::pod(spec) {
        return true;
    }
    let enforced_pod_level = observed.resize.pod_level.as_ref();
    if !differing_resources(enforced_pod_level, spec.resources.as_ref()).is_empty() {
        return true;
    }
    running(spec, observed).any(|(container, attempt)| {
        !outdated_resources(spec, container, &attempt.id, observed).is_empty()
    })
}

/// Whether the cgroups should be written now. The write waits for containers that are starting, and
/// for those that must be stopped first.
pub(super) fn is_due(spec: &PodSpec, observed: &Observed) -> bool {
    // The cgroups' values are unknown after a failed resize or a restart of the daemon.
    let needs_write = observed.resize.are_cgroups_unknown || is_in_progress(spec, observed);
    if !needs_write || !observed.sandbox.is_ready() || !observed.starting.is_empty() {
        return false;
    }
    let must_stop_a_container = running(spec, observed)
        .any(|(container, attempt)| needs_restart(spec, container, &attempt.id, observed));
    !must_stop_a_container
}

/// Whether containers must wait before they start. A container starts with its new limits, which
/// may not exceed the pod's, so it waits until the pod's cgroup is written. After a failed resize,
/// for example because memory cannot shrink, containers may start anyway.
pub(super) fn blocks_starts(spec: &PodSpec, observed: &Observed) -> bool {
    match observed.resize.stage {
        // The cgroups are being written right now.
        Stage::InProgress => true,
        _ => observed.resize.error.is_none() && is_in_progress(spec, observed),
    }
}

pub(super) fn plan_change(spec: &PodSpec, observed: &Observed) -> Change {
    let running_containers = running(spec, observed)
        .map(|(container, attempt)| (attempt.id.clone(), qos::effective(spec, container)));
    Change {
        from: observed.resize.pod_cgroup.clone().unwrap_or_default(),
        to: qos::pod(spec),
        pod_level: spec.resources.clone(),
        containers: running_containers.collect(),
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
/// below current usage. For example, with more CPU and less memory:
///
/// ```text
/// from                    1 CPU    2 GiB
/// first write (`grown`)   2 CPUs   2 GiB   the larger of each limit
///                                          the containers' cgroups are written
/// last write (`to`)       2 CPUs   1 GiB
/// ```
pub(crate) async fn apply(
    runtime: &dyn Runtime,
    uid: &str,
    change: &Change,
) -> Result<(), ResizeError> {
    let Change { from, to, .. } = change;
    let grown = Resources {
        cpu_quota: larger_limit(from.cpu_quota, to.cpu_quota),
        memory_limit: larger_limit(from.memory_limit, to.memory_limit),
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

/// The larger of two limits, where `None` is unlimited.
fn larger_limit(a: Option<i64>, b: Option<i64>) -> Option<i64> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.max(b)),
        _ => None,
    }
}

/// Fails if the memory limit would shrink to the current usage or below it.
fn check_usage(whose: &str, new: &Resources, stats: &Stats) -> Result<(), ResizeError> {
    let usage = stats.memory_working_set;
    let current_limit = stats.memory_limit.unwrap_or(u64::MAX);
    match new.memory_limit.map(i64::unsigned_abs) {
        Some(limit) if limit < current_limit && limit <= usage => Err(ResizeError::BelowUsage {
            whose: whose.to_owned(),
            limit,
            usage,
        }),
        _ => Ok(()),
    }
}
