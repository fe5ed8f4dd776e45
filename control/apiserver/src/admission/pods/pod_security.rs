//! Pod Security Admission: applies a namespace's labels
//! `pod-security.kubernetes.io/{enforce,audit,warn}`. Upstream: k8s.io/pod-security-admission.
//!
//! Only pods are refused. A violation in a workload's pod template gives a warning.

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
    // `pointer` is the JSON pointer to the pod template within the object. It is empty for a Pod.
    let (Some(object), Some(pointer), "" | "ephemeralcontainers") = (
        object.as_deref(),
        caravel_registry::support::pod_in(&target.resource_type),
        target.subresource,
    ) else {
        return Ok(());
    };
    let Some(namespace) = write
        .snapshot
        .entry(&Namespace::resource_type().key("", &target.namespace))
    else {
        return Ok(());
    };
    let labels = &namespace.meta.labels;
    let images = |pod: &dyn Object| {
        Some(
            containers(pod.typed::<Pod>()?.spec.as_ref()?)
                .map(|container| container.image.clone())
                .collect::<Vec<_>>(),
        )
    };
    let restricts = |(key, level): (&String, &String)| {
        matches!(key.strip_prefix(PREFIX), Some("enforce" | "audit" | "warn"))
            && level != "privileged"
    };
    // Skip the check if the namespace restricts nothing, or if a Pod's update changes no image. An
    // existing pod can thus still be labelled, or lose its finalizers.
    if !labels.iter().any(restricts)
        || pointer.is_empty()
            && target.subresource.is_empty()
            && old.and_then(images) == images(object)
    {
        return Ok(());
    }
    let value = object.to_value();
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
    if pointer.is_empty()
        && let Some(what) = violated("enforce")
    {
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

/// Refuses invalid values of a namespace's Pod Security labels, and warns of existing pods that
/// violate a new enforce level.
pub(crate) fn labels(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let Some(new) = object
        .as_deref()
        .filter(|_| write.is("", "namespaces"))
        .and_then(|new| new.meta().labels.as_ref())
    else {
        return Ok(());
    };
    let (old, name) = (
        old.and_then(|old| old.meta().labels.clone())
            .unwrap_or_default(),
        &write.target.name,
    );
    let changed = new
        .iter()
        .filter(|(key, value)| old.get(*key) != Some(value));
    // `label_error` rejects an empty value for every known label, so `None` means an unknown label.
    let is_misspelt = |key: &&String| {
        key.strip_prefix(PREFIX)
            .is_some_and(|label| label_error(label, "").is_none())
    };
    let misspelt = changed.clone().map(|(key, _)| key).filter(is_misspelt);
    let warnings = misspelt
        .map(|key| format!("the label {key} has no effect: the modes are enforce, audit and warn"));
    write.warnings.extend(warnings);
    let errors = FieldErrors(
        changed
            .filter_map(|(key, value)| {
                Some(FieldError::invalid(
                    &Path::new("metadata").child("labels").key(key),
                    value.as_str(),
                    label_error(key.strip_prefix(PREFIX)?, value)?,
                ))
            })
            .collect(),
    );
    if !errors.is_empty() {
        return Err(ApiError::invalid(Namespace::resource_type(), name, &errors));
    }
    let Some(enforced) =
        policy(new, "enforce").filter(|new| Some(new) != policy(&old, "enforce").as_ref())
    else {
        return Ok(());
    };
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
            offenders
                .entry(
                    found
                        .iter()
                        .map(|(what, _)| *what)
                        .collect::<Vec<_>>()
                        .join(", "),
                )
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
    write
        .warnings
        .extend(offenders.iter().map(|(what, pods)| match pods.len() - 1 {
            0 => format!("{}: {what}", pods[0]),
            others => format!("{} (and {others} other pods): {what}", pods[0]),
        }));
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
