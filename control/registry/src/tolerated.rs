//! Warnings about writes that Kubernetes refuses, and that Caravel accepts because an earlier
//! Caravel release accepted them.
//!
//! Such a write is *tolerated*: refusing it now would break manifests that work today. So add a
//! missing upstream check here, and not to the kind's validation. Only a write that is a security
//! hole or loses data must be refused.
//!
//! The checks see the object as it was sent, before defaulting or a reset of fields hides a fault.

mod admission;
mod network;
mod others;
mod pod_spec;
mod pod_status;
mod pod_update;
mod storage;
#[cfg(test)]
mod tests;
mod workloads;

use std::fmt::Display;

use caravel_api::FieldError;
use caravel_api::field::FieldErrorKind;

use crate::Object;
use crate::validation::error_list::{ErrorList, FieldPath};

const SPEC: FieldPath = FieldPath::Member(&FieldPath::Root, "spec");
const STATUS: FieldPath = FieldPath::Member(&FieldPath::Root, "status");
/// The maximum number of warnings about one write. They are sent as response headers, which must
/// stay small.
const MAX_WARNINGS: usize = 10;

/// Formats the warning for a tolerated write. `fault` names the field and the problem.
pub fn warning(fault: impl Display) -> String {
    format!("{fault}; Kubernetes refuses this")
}

/// The warnings about a write of `new`, which has no defaults yet. `subresource` is empty for the object itself.
pub fn warnings(new: &dyn Object, old: Option<&dyn Object>, subresource: &str) -> Vec<String> {
    let mut errors = ErrorList::new();
    // Each check takes one kind of object, and runs only if `new` is of that kind.
    macro_rules! check {
        ($($check:path),* $(,)?) => {{
            $(if let Some(new) = new.typed() {
                $check(&mut errors, new, old.and_then(|old| old.typed()));
            })*
        }};
    }
    match subresource {
        "" => check!(
            admission::mutating_binding,
            admission::mutating_policy,
            admission::mutating_webhooks,
            admission::validating_binding,
            admission::validating_policy,
            admission::validating_webhooks,
            network::endpoint_slice,
            network::ingress_class,
            network::service,
            others::custom_resource_definition,
            others::event,
            others::limit_range,
            others::node,
            others::priority_class,
            others::runtime_class,
            pod_update::pod,
            storage::claim,
            storage::class,
            storage::driver,
            storage::volume,
            workloads::cron_job,
            workloads::daemon_set,
            workloads::deployment,
            workloads::job,
            workloads::pod_template,
            workloads::replica_set,
            workloads::replication_controller,
            workloads::stateful_set,
        ),
        "status" => check!(
            admission::policy_status,
            network::service_status,
            others::budget_status,
            others::quota_status,
            pod_status::status,
            storage::claim_status,
            workloads::daemon_set_status,
            workloads::deployment_status,
            workloads::replica_set_status,
            workloads::replication_controller_status,
            workloads::stateful_set_status,
        ),
        "finalize" => check!(others::namespace_finalizers),
        "resize" => check!(pod_update::resize),
        _ => {}
    }
    let errors = errors.into_errors();
    errors.iter().take(MAX_WARNINGS).map(describe).collect()
}

fn describe(error: &FieldError) -> String {
    match error.kind {
        FieldErrorKind::Forbidden => warning(format_args!("{}: {}", error.path, error.detail)),
        _ => warning(error),
    }
}

/// Reports an empty string in a field that is a pointer in Go, because Kubernetes does not treat an
/// empty string in such a field as absent.
fn forbid_empty(errors: &mut ErrorList, at: &FieldPath, value: &Option<String>) {
    if value.as_deref() == Some("") {
        errors.invalid(at, "", "must be omitted instead of empty");
    }
}

/// Calls `check` with each item of the list at `at`, and the item's path.
fn for_each_item<'a, T: 'a>(
    at: &FieldPath,
    list: impl IntoIterator<Item = &'a Vec<T>>,
    mut check: impl FnMut(&'a T, &FieldPath),
) {
    for (index, item) in list.into_iter().flatten().enumerate() {
        check(item, &at.index(index));
    }
}

fn not_negative(errors: &mut ErrorList, at: &FieldPath, value: Option<impl Into<i64>>) {
    errors.not_negative(at, value.map_or(0, Into::into));
}
