//! The built-in plugins of admission, in their order. Mutating policies and webhooks run after `MUTATE`, and validating ones after `VALIDATE`.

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

/// These may change the object. They run again after a webhook or a policy has changed it, so each is idempotent.
const MUTATE: &[(&str, Plugin)] = &[
    ("NamespaceLifecycle", Now(namespace::lifecycle)),
    ("LimitRanger", Now(limit_range::defaults)),
    (
        "DefaultServiceAccount",
        Waits(|write, object, _| Box::pin(service_account::await_default(write, object))),
    ),
    ("ServiceAccount", Now(service_account::admit)),
    ("TaintNodesByCondition", Now(node::taint)),
    ("NodeLeaseDuration", Now(node::lease)),
    ("PodPreset", Now(pod_preset::apply)),
    ("Priority", Now(priority::resolve)),
    ("DefaultTolerationSeconds", Now(pod::tolerations)),
    ("RuntimeClass", Now(runtime_class::apply)),
    ("DefaultIngressClass", Now(ingress::class)),
    ("DefaultStorageClass", Now(storage::class)),
    ("StorageObjectInUseProtection", Now(storage::protection)),
];

/// These complete a strategy's work with what only the server knows. They run for each attempt to commit.
const ALLOCATE: &[Rule] = &[
    storage::phase_time,
    super::certificates::admit,
    legacy_token::make,
    allocate::admit,
    ingress_claims::record,
    external_ips::record,
    pod_ranges::record,
];

/// These see a valid object, as it will be stored.
const VALIDATE: &[(&str, Plugin)] = &[
    ("SupportedFields", Now(pod::supported)),
    ("LimitRanger", Now(limit_range::enforce)),
    ("ServiceAccount", Now(mountable_secrets::enforce)),
    ("PodSecurity", Now(pod_security::enforce)),
    ("PodSecurityLabels", Now(pod_security::labels)),
    ("PodResizeValidator", Now(resize::fits_node)),
    ("PriorityClass", Now(priority::classes)),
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
    wireguard_keys::refuse_copy,
    disruption_budget::spend,
    quota::charge,
];

/// Whether a rule of `ALLOCATE` may choose differently in another attempt, which must therefore start from a copy.
pub(crate) fn allocates_for(object: &dyn Object) -> bool {
    let object = object.as_any();
    object.is::<Service>()
        || object.is::<ServiceAccount>()
        || object.is::<Ingress>()
        || object.is::<Node>()
}

pub(crate) async fn mutate(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    run("admit", MUTATE, write, &mut object, old).await
}

/// NodeRestriction comes before the strategy's validation, whose messages quote objects that the node may not read.
pub(crate) fn restrict_nodes(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    node::restriction(write, &mut object, old)
}

pub(crate) async fn validate(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    run("validate", VALIDATE, write, &mut object, old).await
}

async fn run(
    step: &'static str,
    plugins: &'static [(&'static str, Plugin)],
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let series = &write.inputs.metrics;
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

pub(crate) fn allocate(
    write: &mut Admission<'_>,
    mut object: New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    ALLOCATE
        .iter()
        .try_for_each(|rule| rule(write, &mut object, old))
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
