//! Validates updates of a pod's status.
//!
//! Follows `ValidatePodStatusUpdate` of `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use caravel_pod::resize::may_be_resized;
use caravel_pod::restart::{may_restart_all, should_restart};
use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodStatus};
use serde_json::json;

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

/// The maximum number of old conditions that are searched for each new condition. Without this
/// limit, a status with very many conditions would take quadratic time.
const MAX_SEARCHED_CONDITIONS: usize = 100;

/// Keeps the old `observedGeneration` of the status, and of each condition, if the update has none.
/// A client that predates the field must not clear it.
pub(super) fn keep_observed_generations(status: &mut PodStatus, old: &Pod) {
    // A generation of 0 counts as unset.
    let keep = |new: &mut Option<i64>, old: Option<i64>| *new = new.filter(|new| *new > 0).or(old);
    let old = old.status.as_ref();
    keep(
        &mut status.observed_generation,
        old.and_then(|old| old.observed_generation),
    );
    for condition in status.conditions.iter_mut().flatten() {
        let earlier = old.into_iter().flat_map(|old| &old.conditions);
        let earlier = earlier
            .flatten()
            .take(MAX_SEARCHED_CONDITIONS)
            .find(|earlier| earlier.type_ == condition.type_);
        keep(
            &mut condition.observed_generation,
            earlier.and_then(|earlier| earlier.observed_generation),
        );
    }
}

pub fn validate(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    let at = FieldPath::Root.child("status");
    let Some(status) = &new.status else { return };
    let empty = Default::default();
    let before = old.status.as_ref().unwrap_or(&empty);
    for (index, condition) in status.conditions.iter().flatten().enumerate() {
        if !matches!(
            condition.type_.as_str(),
            "PodScheduled" | "Ready" | "Initialized"
        ) {
            // Upstream reports this error under `metadata.conditions`, although the field is in the
            // status.
            let path = FieldPath::Root
                .child("metadata")
                .child("conditions")
                .path()
                .index(index)
                .child("Type");
            for fault in names::qualified_name(&condition.type_) {
                errors.push(caravel_api::FieldError::invalid(
                    &path,
                    condition.type_.as_str(),
                    fault,
                ));
            }
        }
    }
    if let Some(node) = non_empty(&status.nominated_node_name)
        && status.nominated_node_name != before.nominated_node_name
    {
        errors.report_problems(
            &at.child("nominatedNodeName"),
            node,
            names::dns_subdomain(node),
        );
    }
    errors.immutable(&at.child("qosClass"), &status.qos_class, &before.qos_class);
    for (name, statuses, earlier) in [
        (
            "containerStatuses",
            &status.container_statuses,
            &before.container_statuses,
        ),
        (
            "initContainerStatuses",
            &status.init_container_statuses,
            &before.init_container_statuses,
        ),
        (
            "ephemeralContainerStatuses",
            &status.ephemeral_container_statuses,
            &before.ephemeral_container_statuses,
        ),
    ] {
        let policy = super::spec_of(old).restart_policy.as_deref();
        // If the pod always restarts, any of its init containers may run again.
        if policy == Some("Always") && name == "initContainerStatuses" {
            continue;
        }
        let statuses = statuses.as_deref().unwrap_or_default();
        check_transitions(
            errors,
            statuses,
            earlier.as_deref().unwrap_or_default(),
            old,
            &at.child(name),
        );
    }
    let ips: Vec<&str> = status
        .pod_ips
        .iter()
        .flatten()
        .map(|ip| ip.ip.as_str())
        .collect();
    check_addresses(errors, &ips, &at.child("podIPs"));
    let hosts: Vec<&str> = status
        .host_ips
        .iter()
        .flatten()
        .map(|ip| ip.ip.as_str())
        .collect();
    if let Some(first) = hosts.first()
        && status.host_ip.as_deref() != Some(*first)
    {
        errors.invalid(
            &at.child("hostIPs").index(0).child("ip"),
            *first,
            "must be equal to `hostIP`",
        );
    }
    check_addresses(errors, &hosts, &at.child("hostIPs"));
}

/// Checks that a terminated container leaves that state only if it may restart. `new` and `old` are
/// the same list of container statuses after and before the update, and `pod` is the stored pod.
fn check_transitions(
    errors: &mut ErrorList,
    new: &[ContainerStatus],
    old: &[ContainerStatus],
    pod: &Pod,
    at: &FieldPath,
) {
    let not_terminated = new.iter().filter(|status| {
        status
            .state
            .as_ref()
            .is_none_or(|state| state.terminated.is_none())
    });
    let not_terminated: BTreeSet<&String> = not_terminated.map(|status| &status.name).collect();
    let spec = super::spec_of(pod);
    let by_name: BTreeMap<&String, &Container> = containers(spec)
        .map(|container| (&container.name, container))
        .collect();
    // A rule that restarts the whole pod lets every container run again.
    if may_restart_all(spec) {
        return;
    }
    let may_restart = |container: &Container, code: i32| {
        let mut policies = container.resize_policy.iter().flatten();
        let restarts_for_resize = may_be_resized(pod)
            && policies.any(|policy| policy.restart_policy == "RestartContainer");
        // After a node reboots, the pod's restart policy applies regardless of the container's
        // policy.
        let restarts_after_reboot = match spec.restart_policy.as_deref() {
            None | Some("Always") => true,
            Some("OnFailure") => code != 0,
            Some(_) => false,
        };
        should_restart(spec, container, code) || restarts_for_resize || restarts_after_reboot
    };
    for (index, before) in old.iter().enumerate() {
        let Some(termination) = before
            .state
            .as_ref()
            .and_then(|state| state.terminated.as_ref())
        else {
            continue;
        };
        if by_name
            .get(&before.name)
            .is_some_and(|container| may_restart(container, termination.exit_code))
        {
            continue;
        }
        if not_terminated.contains(&before.name) {
            errors.forbidden(
                &at.index(index).child("state"),
                "may not be transitioned to non-terminated state",
            );
        }
    }
}

fn check_addresses(errors: &mut ErrorList, ips: &[&str], at: &FieldPath) {
    let mut seen = BTreeSet::new();
    for (index, ip) in ips.iter().enumerate() {
        errors.report_problems(&at.index(index), ip, names::ip(ip));
        if !seen.insert(*ip) {
            errors.duplicate(&at.index(index), json!({"ip": ip}));
        }
    }
    let ipv6_count = ips.iter().filter(|ip| ip.contains(':')).count();
    if ipv6_count > 1 || ips.len() - ipv6_count > 1 {
        let values: Vec<_> = ips.iter().map(|ip| json!({"ip": ip})).collect();
        errors.invalid(
            at,
            json!(values),
            "may specify no more than one IP for each IP family",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminated_container_may_restart_if_its_own_policy_or_rules_allow_it() {
        let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
        // Columns: the container's `restartPolicy`, its rules, its exit code, and whether it may
        // run again. The pod's own policy is `Never`.
        for (container_policy, rules, code, allowed) in [
            (None, None, 42, false),
            (Some("Never"), Some(&rules), 42, true),
            (Some("Never"), Some(&rules), 1, false),
            (Some("OnFailure"), None, 1, true),
            (Some("OnFailure"), None, 0, false),
            (Some("Always"), None, 0, true),
        ] {
            let pod = |state| -> Pod {
                let container = json!({"name": "c", "restartPolicy": container_policy, "restartPolicyRules": rules});
                let spec = json!({"restartPolicy": "Never", "containers": [container]});
                let status = json!({"containerStatuses": [{"name": "c", "state": state}]});
                serde_json::from_value(json!({"spec": spec, "status": status})).unwrap()
            };
            let (mut errors, old) = (
                ErrorList::new(),
                pod(json!({"terminated": {"exitCode": code}})),
            );
            validate(&mut errors, &pod(json!({"running": {}})), &old);
            assert_eq!(errors.is_empty(), allowed, "{container_policy:?} {code}");
        }
    }
}
