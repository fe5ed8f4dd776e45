//! The built-in plugins of admission, in their order. Mutating policies and webhooks run after `CHANGE`, validating ones last.

use super::{
    Admission, New, Old, Operation, allocate, definition, disruption_budget, external_ips, ingress,
    ingress_claims, legacy_token, limit_range, mountable_secrets, namespace, node, pod, pod_preset,
    pod_ranges, pod_security, policy_params, priority, quota, rbac_escalation, resize,
    runtime_class, service_account, storage, wireguard_keys,
};
use Plugin::{Now, Waits};
use caravel_api::ApiError;
use caravel_registry::Object;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::Ingress;
use std::sync::OnceLock;
use std::time::Instant;

type Rule = fn(&mut Admission<'_>, &mut New<'_>, Old<'_>) -> Result<(), ApiError>;
type Waiting = for<'a> fn(
    &'a mut Admission<'_>,
    &'a mut New<'_>,
    Old<'a>,
) -> BoxFuture<'a, Result<(), ApiError>>;

enum Plugin {
    Now(Rule),
    Waits(Waiting),
}

/// These may change the object.
const CHANGE: &[(&str, Plugin)] = &[
    ("NamespaceLifecycle", Now(namespace::lifecycle)),
    ("LimitRanger", Now(limit_range::defaults)),
    (
        "DefaultServiceAccount",
        Waits(|write, object, _| Box::pin(service_account::await_default(write, object))),
    ),
    ("ServiceAccount", Now(service_account::admit)),
    ("NodeRestriction", Now(node::restriction)),
    ("TaintNodesByCondition", Now(node::taint)),
    ("NodeLeaseDuration", Now(node::lease)),
    ("PodPreset", Now(pod_preset::apply)),
    ("Priority", Now(priority::resolve)),
    ("DefaultTolerationSeconds", Now(pod::tolerations)),
    ("RuntimeClass", Now(runtime_class::apply)),
    ("DefaultIngressClass", Now(ingress::class)),
    ("DefaultStorageClass", Now(storage::class)),
    ("StorageObjectInUseProtection", Now(storage::protection)),
    ("PersistentVolumePhaseTime", Now(storage::phase_time)),
];

/// These judge the result.
const JUDGE: &[(&str, Plugin)] = &[
    ("SupportedFields", Now(pod::supported)),
    ("LimitRanger", Now(limit_range::enforce)),
    ("ServiceAccount", Now(mountable_secrets::enforce)),
    ("PodSecurity", Now(pod_security::enforce)),
    ("PodSecurityLabels", Now(pod_security::labels)),
    ("PodResizeValidator", Now(resize::fits_node)),
    ("PriorityClass", Now(priority::classes)),
    ("Certificates", Now(super::certificates::admit)),
    ("DynamicResourceAllocation", Now(super::devices::admit)),
    ("RBACEscalation", Now(rbac_escalation::escalation)),
    ("AdmissionPolicyParams", Now(policy_params::readable)),
    ("PersistentVolumeClaimResize", Now(storage::resize)),
    ("DenyServiceExternalIPs", Now(external_ips::deny)),
    ("ReservedExternalIPs", Now(external_ips::warn)),
];

/// These run for each attempt to commit, and put what they count or rely on into the transaction.
const RESERVE: &[Rule] = &[
    namespace::lifecycle,
    definition::holds,
    service_account::holds,
    node::not_revoked,
    legacy_token::make,
    allocate::admit,
    ingress_claims::record,
    external_ips::record,
    pod_ranges::record,
    wireguard_keys::refuse_copy,
    disruption_budget::spend,
];

/// Whether a rule of `RESERVE` may change this object, so that another attempt must start from a copy.
pub(crate) fn reserve_may_change(object: &dyn Object) -> bool {
    let object = object.as_any();
    object.is::<Service>()
        || object.is::<ServiceAccount>()
        || object.is::<Ingress>()
        || object.is::<Node>()
}

/// Changes, then judges.
pub(crate) async fn admit(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    run("admit", CHANGE, write, &mut object, old).await?;
    run("validate", JUDGE, write, &mut object, old).await
}

/// Only changes. It runs again after a webhook or a policy has changed the object, so each plugin is idempotent.
pub(crate) async fn change(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    run("admit", CHANGE, write, &mut object, old).await
}

async fn run(
    step: &'static str,
    plugins: &'static [(&'static str, Plugin)],
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let series = &write.api.series;
    let operation = match write.operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
    };
    let rejected = |result: &Result<(), ApiError>| if result.is_ok() { "false" } else { "true" };
    let started = Instant::now();
    let mut previous = started;
    let mut result = Ok(());
    let cached = series.accepting_plugins[usize::from(step == "validate")]
        [write.operation as usize]
        .get_or_init(|| vec![OnceLock::new(); plugins.len()]);
    for ((name, plugin), cached) in plugins.iter().zip(cached) {
        result = match plugin {
            Now(rule) => rule(write, object, old),
            Waits(rule) => rule(write, object, old).await,
        };
        let now = Instant::now();
        let labels = [*name, step, operation, rejected(&result)];
        let histogram = || series.admission_plugins.with_label_values(&labels);
        let seconds = (now - previous).as_secs_f64();
        match result {
            Ok(()) => cached.get_or_init(histogram).observe(seconds),
            Err(_) => histogram().observe(seconds),
        }
        previous = now;
        if let Err(error) = &result {
            tracing::debug!(plugin = name, %error, "admission refused");
            break;
        }
    }
    let labels = [step, operation, rejected(&result)];
    series
        .admission_steps
        .with_label_values(&labels)
        .observe((previous - started).as_secs_f64());
    result
}

/// Charges the quotas. It follows `reserve` and validation, so that an invalid object is reported as invalid.
pub(crate) fn charge(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    quota::charge(write, &mut object, old)
}

pub(crate) fn reserve(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    RESERVE
        .iter()
        .try_for_each(|rule| rule(write, &mut object, old))
}
