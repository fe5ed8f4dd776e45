//! The subresource `resize`: it changes a pod's CPU and memory and their resize policies, and
//! nothing else.
//!
//! Follows `podResizeStrategy` and `ValidatePodResize`.

use caravel_api::FieldErrors;
use caravel_api::storage::annotation;
use caravel_pod::qos;
use caravel_pod::resize::RESIZABLE;
use caravel_pod::resources::{parse_limits, parse_requests};
use caravel_pod::spec::{containers, containers_mut, is_sidecar};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};

use super::{spec_of, validate_pod};
use crate::validation::error_list::{ErrorList, FieldPath};

fn container_lists(spec: &PodSpec) -> [(&'static str, &[Container]); 2] {
    let init = spec.init_containers.as_deref().unwrap_or_default();
    [("containers", &spec.containers), ("initContainers", init)]
}

/// Resets `new` to the old pod, but keeps the new resources and resize policies. If containers were
/// added, removed or reordered, the new container lists are kept, so that `validate` rejects them.
pub fn prepare(new: &mut Pod, old: &Pod) {
    let wanted = new.spec.take().unwrap_or_default();
    new.clone_from(old);
    let spec = new.spec.get_or_insert_default();
    let mut errors = ErrorList::new();
    validate_container_order(&mut errors, &wanted, spec);
    if errors.is_empty() {
        for (container, wanted) in containers_mut(spec).zip(containers(&wanted)) {
            container.resources.clone_from(&wanted.resources);
            container.resize_policy.clone_from(&wanted.resize_policy);
        }
    } else {
        (spec.containers, spec.init_containers) = (wanted.containers, wanted.init_containers);
    }
    spec.resources = wanted.resources;
    if new.spec != old.spec {
        new.metadata.generation = Some(old.metadata.generation.unwrap_or(0) + 1);
    }
}

pub fn validate(new: &Pod, old: &Pod) -> FieldErrors {
    let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
    let (after, before) = (spec_of(new), spec_of(old));
    if annotation(&old.metadata, "kubernetes.io/config.mirror").is_some() {
        errors.forbidden(&at, "static pods cannot be resized");
    } else if before.os.as_ref().is_some_and(|os| os.name == "windows") {
        errors.forbidden(&at, "windows pods cannot be resized");
    }
    validate_container_order(&mut errors, after, before);
    // The checks below pair the new and the old containers by position.
    if !errors.is_empty() {
        return errors.into_errors();
    }
    validate_pod(&mut errors, new);
    if qos::class(after) != qos::class(before) {
        let why = "Pod QOS Class may not change as a result of resizing";
        errors.invalid(&at, qos::class(before), why);
    }
    let (new_resources, old_resources) = (after.resources.as_ref(), before.resources.as_ref());
    forbid_removals(
        &mut errors,
        new_resources,
        old_resources,
        "pod-level resource",
        &at,
    );
    if non_resizable(new_resources) != non_resizable(old_resources) {
        errors.forbidden(
            &at,
            "only cpu and memory resources are mutable at pod-level",
        );
    }
    for ((list, new_containers), (_, old_containers)) in container_lists(after)
        .into_iter()
        .zip(container_lists(before))
    {
        let is_init = list == "initContainers";
        let list_at = at.child(list);
        for (index, (new, old)) in new_containers.iter().zip(old_containers).enumerate() {
            validate_container(&mut errors, new, old, is_init, &at, &list_at.index(index));
        }
    }
    errors.into_errors()
}

/// Validates the resize of one container.
fn validate_container(
    errors: &mut ErrorList,
    new: &Container,
    old: &Container,
    is_init: bool,
    spec_at: &FieldPath,
    container_at: &FieldPath,
) {
    let (new_resources, old_resources) = (new.resources.as_ref(), old.resources.as_ref());
    forbid_removals(
        errors,
        new_resources,
        old_resources,
        "resource",
        container_at,
    );
    if non_resizable(new_resources) != non_resizable(old_resources) {
        if is_init {
            errors.forbidden(
                container_at,
                "only cpu and memory resources for init or sidecar containers are mutable",
            );
        } else {
            errors.forbidden(spec_at, "only cpu and memory resources are mutable");
        }
    }
    let mut policies = new.resize_policy.iter().flatten();
    let restarts = policies.any(|policy| policy.restart_policy == "RestartContainer");
    if is_init && !is_sidecar(new) && restarts && new != old {
        let why = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
        errors.forbidden(container_at, why);
    }
}

fn validate_container_order(errors: &mut ErrorList, new: &PodSpec, old: &PodSpec) {
    let spec = FieldPath::Root.child("spec");
    for ((list, new), (_, old)) in container_lists(new).into_iter().zip(container_lists(old)) {
        let at = spec.child(list);
        if new.len() != old.len() {
            errors.forbidden(&at, format!("{list} may not be added or removed on resize"));
            continue;
        }
        for index in (0..new.len()).filter(|index| new[*index].name != old[*index].name) {
            let why = format!("{list} may not be renamed or reordered on resize");
            errors.forbidden(&at.index(index).child("name"), why);
        }
    }
}

type Resources<'a> = Option<&'a ResourceRequirements>;

/// Rejects the removal of a request or a limit. `what` is the start of the error message.
fn forbid_removals(
    errors: &mut ErrorList,
    new: Resources<'_>,
    old: Resources<'_>,
    what: &str,
    at: &FieldPath,
) {
    for (list, new, old) in [
        ("requests", parse_requests(new), parse_requests(old)),
        ("limits", parse_limits(new), parse_limits(old)),
    ] {
        if old.keys().any(|name| !new.contains_key(name)) {
            let why = format!("{what} {list} cannot be removed");
            errors.forbidden(&at.child("resources").child(list), why);
        }
    }
}

/// Returns the resources that a resize may not change, for comparison.
fn non_resizable(resources: Resources<'_>) -> impl PartialEq {
    let lists = [parse_requests(resources), parse_limits(resources)].map(|mut list| {
        list.retain(|name, _| !RESIZABLE.contains(&name.as_str()));
        list
    });
    (
        lists,
        resources.and_then(|resources| resources.claims.clone()),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::strategy::Strategy;

    fn pod(name: &str, image: &str, resources: &Value) -> Pod {
        let container = json!({"name": name, "image": image, "resources": resources});
        let pod = json!({"metadata": {"generation": 1}, "spec": {"containers": [container]}});
        let mut pod: Pod = serde_json::from_value(pod).unwrap();
        pod.apply_defaults();
        pod
    }

    #[test]
    fn only_cpu_and_memory_change() {
        let old = pod("c", "old", &json!({"requests": {"cpu": "1"}}));
        // Columns: the container's new name, its new resources, and a part of the expected error.
        #[rustfmt::skip] // a table
        let cases = [
            ("c", json!({"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {"cpu": "3"}}), None),
            ("d", json!({"requests": {"cpu": "2"}}), Some("may not be renamed")),
            ("c", json!({"requests": {"memory": "1Gi"}}), Some("resource requests cannot be removed")),
            ("c", json!({"limits": {"cpu": "1", "memory": "1Gi"}}), Some("QOS Class may not change")),
            ("c", json!({"requests": {"cpu": "1", "ephemeral-storage": "1Gi"}}), Some("only cpu and memory")),
            ("c", json!({"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}), Some("must be less than or equal")),
        ];
        for (name, resources, expected) in cases {
            let mut new = pod(name, "new", &resources);
            prepare(&mut new, &old);
            let errors = Vec::from_iter(validate(&new, &old).0.iter().map(ToString::to_string));
            if let Some(expected) = expected {
                assert!(
                    errors.len() == 1 && errors[0].contains(expected),
                    "{errors:?}"
                );
            } else {
                assert!(errors.is_empty(), "{errors:?}");
                assert_eq!(new.spec, pod("c", "old", &resources).spec);
                assert_eq!(new.metadata.generation, Some(2));
            }
        }
    }
}
