//! Pod Security Admission: applies a namespace's labels
//! `pod-security.kubernetes.io/{enforce,audit,warn}`. Upstream: k8s.io/pod-security-admission.
//!
//! There are two plugins. `enforce` checks writes of pods and workloads, and `labels` checks writes
//! of namespaces. Only pods are refused. A violation in a workload's pod template gives a warning.

use super::standards::{Level, violations};
use crate::admission::{Admission, New, Old};
use crate::request::offload;
use caravel_api::{ApiError, FieldError, FieldErrors, Kind, Path};
use caravel_pod::spec::containers;
use caravel_registry::Object;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use std::collections::BTreeMap;
use std::sync::Arc;

const PREFIX: &str = "pod-security.kubernetes.io/";
const LEVELS: [&str; 3] = ["privileged", "baseline", "restricted"];
/// The maximum number of existing pods that are checked when a namespace's enforce level changes.
const MAX_CHECKED_PODS: usize = 3000;

#[derive(PartialEq)]
struct Policy {
    level: Level,
    /// The level and version for messages, such as `baseline:latest`.
    name: String,
}

/// The namespace's policy for a mode, or `None` if it allows everything. An unknown level counts as
/// `restricted`.
fn policy(labels: &BTreeMap<String, String>, mode: &str) -> Option<Policy> {
    let level = labels
        .get(&format!("{PREFIX}{mode}"))
        .filter(|level| *level != "privileged")?;
    let version = labels
        .get(&format!("{PREFIX}{mode}-version"))
        .map_or("latest", String::as_str);
    Some(Policy {
        level: Level {
            restricted: level != "baseline",
            // `latest` is represented as the highest minor version.
            minor: minor(version).unwrap_or(u16::MAX),
        },
        name: format!("{level}:{version}"),
    })
}

/// Checks a pod or a pod template in all three modes.
pub(crate) fn enforce(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let target = write.target;
    let Some(object) = object.as_deref() else {
        return Ok(());
    };
    // This is the JSON pointer to the pod template within the object. It is empty for a Pod.
    let Some(pointer) = caravel_registry::support::pod_in(&target.resource_type) else {
        return Ok(());
    };
    if !matches!(target.subresource, "" | "ephemeralcontainers") {
        return Ok(());
    }
    let is_pod = pointer.is_empty();
    let Some(namespace) = write
        .snapshot
        .entry(&Namespace::resource_type().key("", &target.namespace))
    else {
        return Ok(());
    };
    let labels = &namespace.meta.labels;
    let restricts = |(key, level): (&String, &String)| {
        matches!(key.strip_prefix(PREFIX), Some("enforce" | "audit" | "warn"))
            && level != "privileged"
    };
    if !labels.iter().any(restricts) {
        return Ok(());
    }
    // A Pod's update that changes no image is not checked. An existing pod can thus still be
    // labelled, or lose its finalizers.
    let keeps_images =
        is_pod && target.subresource.is_empty() && old.and_then(images) == images(object);
    if keeps_images {
        return Ok(());
    }
    let value = object.to_value();
    // Describes the violations of a mode's policy, if there are any. For example:
    // `PodSecurity "baseline:latest": host namespaces (hostPID=true)`.
    let violated = |mode| {
        let policy = policy(labels, mode)?;
        let found = violations(value.pointer(pointer)?, policy.level);
        let found: Vec<_> = found
            .iter()
            .map(|(what, detail)| format!("{what} ({detail})"))
            .collect();
        (!found.is_empty()).then(|| format!("PodSecurity {:?}: {}", policy.name, found.join(", ")))
    };
    if let (Some(what), Some(audit)) = (violated("audit"), write.annotations) {
        audit.audit(
            "pod-security.kubernetes.io/audit-violations".to_owned(),
            &format!("would violate {what}"),
        );
    }
    if is_pod && let Some(what) = violated("enforce") {
        return Err(write.forbidden(format!("violates {what}")));
    }
    // Without a `warn` label, warn about violations of the enforced level.
    let mode = if labels.contains_key(&format!("{PREFIX}warn")) {
        "warn"
    } else {
        "enforce"
    };
    write
        .warnings
        .extend(violated(mode).map(|what| format!("would violate {what}")));
    Ok(())
}

/// The images of the containers, if the object is a Pod.
fn images(object: &dyn Object) -> Option<Vec<Option<String>>> {
    let spec = object.typed::<Pod>()?.spec.as_ref()?;
    Some(
        containers(spec)
            .map(|container| container.image.clone())
            .collect(),
    )
}

/// Refuses invalid values of a namespace's Pod Security labels, and warns of existing pods that
/// violate a new enforce level.
pub(crate) fn labels(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    if !write.is("", "namespaces") {
        return Ok(());
    }
    let Some(new_labels) = object.as_deref().and_then(|new| new.meta().labels.as_ref()) else {
        return Ok(());
    };
    let old_labels = old
        .and_then(|old| old.meta().labels.clone())
        .unwrap_or_default();
    check_changed_labels(write, &old_labels, new_labels)?;
    if let Some(enforced) = policy(new_labels, "enforce")
        && policy(&old_labels, "enforce").as_ref() != Some(&enforced)
    {
        warn_of_existing_pods(write, &enforced)?;
    }
    Ok(())
}

/// Warns of unknown labels with the prefix, and refuses invalid values of the known ones.
fn check_changed_labels(
    write: &mut Admission<'_>,
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    for (key, value) in new {
        let Some(label) = key.strip_prefix(PREFIX) else {
            continue;
        };
        if old.get(key) == Some(value) {
            continue;
        }
        let mode = label.strip_suffix("-version").unwrap_or(label);
        if !matches!(mode, "enforce" | "audit" | "warn") {
            write.warnings.push(format!(
                "the label {key} has no effect: the modes are enforce, audit and warn"
            ));
        } else if let Some(why) = label_error(label, value) {
            errors.push(FieldError::invalid(
                &Path::new("metadata").child("labels").key(key),
                value.as_str(),
                why,
            ));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid(
        Namespace::resource_type(),
        &write.target.name,
        &FieldErrors(errors),
    ))
}

/// Warns of the namespace's pods that violate the newly `enforced` policy.
fn warn_of_existing_pods(write: &mut Admission<'_>, enforced: &Policy) -> Result<(), ApiError> {
    let name = &write.target.name;
    // The names of the violating pods, grouped by the checks that they fail.
    let mut offenders: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let pods = write
        .snapshot
        .list(&Pod::resource_type().prefix(Some(name)));
    let pods: Vec<_> = pods.take(MAX_CHECKED_PODS).collect();
    let check = |pod: &&Arc<Entry>| {
        serde_json::from_slice(&pod.json).map(|pod| violations(&pod, enforced.level))
    };
    // `offload` runs the checks as blocking work if the pods are large in total.
    let cost = pods.iter().map(|pod| pod.json.len()).sum();
    let checked: Vec<_> = offload::run_now(cost, || pods.iter().map(check).collect());
    for (pod, found) in pods.iter().zip(checked) {
        let found = found.map_err(ApiError::internal)?;
        if !found.is_empty() {
            let failed_checks = Vec::from_iter(found.iter().map(|(what, _)| *what)).join(", ");
            offenders
                .entry(failed_checks)
                .or_default()
                .push(&pod.meta.name);
        }
    }
    if !offenders.is_empty() {
        write.warnings.push(format!(
            "existing pods in namespace {name:?} violate the new PodSecurity enforce level {:?}",
            enforced.name
        ));
    }
    // Each group gets one warning, such as `web-1 (and 2 other pods): hostPort, privileged`.
    for (failed_checks, names) in &offenders {
        let first = names[0];
        write.warnings.push(match names.len() - 1 {
            0 => format!("{first}: {failed_checks}"),
            others => format!("{first} (and {others} other pods): {failed_checks}"),
        });
    }
    Ok(())
}

/// The minor version: 30 for `v1.30`.
fn minor(version: &str) -> Option<u16> {
    version.strip_prefix("v1.")?.parse().ok()
}

/// Why `value` is invalid for a label, given without its prefix. Returns `None` if the value is
/// valid or the label is unknown.
fn label_error(label: &str, value: &str) -> Option<&'static str> {
    let is_version = value == "latest" || minor(value).is_some();
    match label {
        "enforce" | "audit" | "warn" => {
            (!LEVELS.contains(&value)).then_some("must be one of privileged, baseline, restricted")
        }
        "enforce-version" | "audit-version" | "warn-version" => {
            (!is_version).then_some("must be \"latest\" or \"v1.x\"")
        }
        _ => None,
    }
}
