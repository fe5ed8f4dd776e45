//! The built-in admission plugins, in their order. There are four lists, which run in the order
//! `MUTATE`, `ALLOCATE`, `VALIDATE`, `RESERVE`. Mutating policies and webhooks run after `MUTATE`,
//! and validating ones after `VALIDATE`.
//!
//! A plugin receives an [`Admission`], which describes the write (upstream's
//! `admission.Attributes`), and the new and the old object.

use super::identity::{
    legacy_token, monitors, mountable_secrets, policy_params, rbac_escalation, service_account,
};
use super::network::{allocate, external_ips, ingress, ingress_claims};
use super::nodes::{node, node_addresses, pod_ranges, wireguard_keys};
use super::pods::{
    disruption_budget, fencing, limit_range, pod, pod_preset, pod_security, priority, resize,
    runtime_class, topology,
};
use super::{Admission, New, Old, Operation, definition, namespace, quota, storage};
use Plugin::{Async, Immediate};
use caravel_api::ApiError;
use caravel_registry::Object;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::Ingress;
use std::sync::OnceLock;
use std::time::Instant;

type Rule = fn(&mut Admission<'_>, &mut New<'_>, Old<'_>) -> Result<(), ApiError>;
type AsyncRule = for<'a> fn(
    &'a mut Admission<'_>,
    &'a mut New<'_>,
    Old<'a>,
) -> BoxFuture<'a, Result<(), ApiError>>;

/// A plugin is a plain function, unless it has to wait for something.
enum Plugin {
    Immediate(Rule),
    Async(AsyncRule),
}

/// The mutating plugins. They run again after a webhook or a policy has changed the object, so each
/// must be idempotent.
const MUTATE: &[(&str, Plugin)] = &[
    ("NamespaceLifecycle", Immediate(namespace::lifecycle)),
    ("LimitRanger", Immediate(limit_range::defaults)),
    (
        "DefaultServiceAccount",
        Async(|write, object, _| Box::pin(service_account::await_default(write, object))),
    ),
    ("ServiceAccount", Immediate(service_account::admit)),
    ("TaintNodesByCondition", Immediate(node::taint)),
    ("NodeLeaseDuration", Immediate(node::lease)),
    ("PodPreset", Immediate(pod_preset::apply)),
    ("Priority", Immediate(priority::resolve)),
    ("DefaultTolerationSeconds", Immediate(pod::tolerations)),
    ("RuntimeClass", Immediate(runtime_class::apply)),
    ("PodTopologyLabels", Immediate(topology::label)),
    ("DefaultIngressClass", Immediate(ingress::class)),
    ("DefaultStorageClass", Immediate(storage::class)),
    (
        "StorageObjectInUseProtection",
        Immediate(storage::protection),
    ),
];

/// Plugins that fill in values that only the server knows, such as cluster IPs. They run again for
/// each attempt to commit.
const ALLOCATE: &[Rule] = &[
    storage::set_last_phase_transition_time,
    super::identity::certificates::admit,
    super::identity::bootstrap_token::enable,
    legacy_token::create_secret,
    allocate::admit,
    // These three record when an Ingress, a Service or a Node first claimed its hosts, external IPs
    // or pod ranges.
    ingress_claims::record,
    external_ips::record,
    pod_ranges::record,
    // Keeps a node's own IPs in its status when a cloud controller replaces the addresses.
    node_addresses::keep_own,
];

/// The validating plugins. They see an object that has passed its kind's validation, as it will be
/// stored.
const VALIDATE: &[(&str, Plugin)] = &[
    ("SupportedFields", Immediate(pod::supported)),
    ("LimitRanger", Immediate(limit_range::enforce)),
    ("ServiceAccount", Immediate(mountable_secrets::enforce)),
    ("PodSecurity", Immediate(pod_security::enforce)),
    ("PodSecurityLabels", Immediate(pod_security::labels)),
    ("Fencing", Immediate(fencing::validate)),
    ("PodResizeValidator", Immediate(resize::fits_node)),
    ("PriorityClass", Immediate(priority::validate_class_write)),
    (
        "DynamicResourceAllocation",
        Immediate(super::devices::admit),
    ),
    ("RBACEscalation", Immediate(rbac_escalation::escalation)),
    ("AdmissionPolicyParams", Immediate(policy_params::readable)),
    ("MonitorPermissions", Immediate(monitors::authorize)),
    ("PersistentVolumeClaimResize", Immediate(storage::resize)),
    ("DenyServiceExternalIPs", Immediate(external_ips::deny)),
    ("ExternalIPPermission", Immediate(external_ips::authorize)),
    ("ReservedExternalIPs", Immediate(external_ips::warn)),
];

/// Plugins that add preconditions to the transaction, or charge the write to a ResourceQuota or a
/// PodDisruptionBudget. They run again for each attempt to commit.
const RESERVE: &[Rule] = &[
    namespace::lifecycle,
    definition::require_unchanged_crd,
    service_account::require_unchanged_account,
    node::not_revoked,
    wireguard_keys::refuse_duplicate_key,
    disruption_budget::charge_eviction,
    quota::charge,
];

/// Whether `ALLOCATE` may choose different values for this object when the write is retried. Each
/// attempt must then start from a copy of the object as it was before `ALLOCATE`.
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

/// Runs NodeRestriction. It must run before the object is validated, because validation errors can
/// quote a stored object that the node is not allowed to read.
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
    let metrics = &write.inputs.metrics;
    let operation = match write.operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
    };
    let rejected = |result: &Result<(), ApiError>| if result.is_ok() { "false" } else { "true" };
    let started = Instant::now();
    let mut previous = started;
    let mut result = Ok(());
    // Each plugin's histogram for accepted writes is cached, to save a lookup by labels on every
    // write. The cache is indexed by step, operation and plugin.
    let step_index = usize::from(step == "validate");
    let cached_histograms = metrics.accepting_plugins[step_index][write.operation as usize]
        .get_or_init(|| vec![OnceLock::new(); plugins.len()]);
    for ((name, plugin), cached) in plugins.iter().zip(cached_histograms) {
        result = match plugin {
            Immediate(rule) => rule(write, object, old),
            Async(rule) => rule(write, object, old).await,
        };
        let now = Instant::now();
        let labels = [*name, step, operation, rejected(&result)];
        let histogram = || metrics.admission_plugins.with_label_values(&labels);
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
    metrics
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
