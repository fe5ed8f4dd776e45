//! Compiles and caches the admission webhooks, policies and bindings in a snapshot of the
//! datastore. Each object is compiled once per revision.
//!
//! The entry point is `Cache::current`. Compiled objects are cached by revision alone, because no
//! two objects have the same revision.

use super::matching::Matcher;
use caravel_api::{ApiError, KeyRange, Kind, Revision};
use caravel_cel::Program;
use caravel_registry::admissionregistration::expression::{Environment, ExpressionError, Purpose};
use caravel_registry::admissionregistration::webhook::{match_resources, validating};
use caravel_registry::extension::blocking::blocking;
use caravel_store::{Entry, Snapshot, Undecodable};
use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhook,
    MutatingWebhookConfiguration, ParamKind, ParamRef, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding, ValidatingWebhookConfiguration, Validation, Variable,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use tokio::time::Instant;

pub(super) struct Expression {
    pub source: String,
    /// This can be an error even for a stored expression, because another release may have
    /// validated the expression.
    pub program: Result<Program, ExpressionError>,
}

pub(crate) struct Webhook {
    /// The name of the webhook configuration object that contains this webhook.
    pub configuration: String,
    /// The webhook's spec. A ValidatingWebhook is converted to this type as well.
    pub spec: MutatingWebhook,
    pub mutating: bool,
    /// The time and error of this server's latest call to the webhook, if that call failed.
    pub failure: Mutex<Option<(Instant, String)>>,
    pub(super) matcher: Matcher,
    pub(super) conditions: Vec<Expression>,
}

pub(super) struct Policy {
    pub name: String,
    pub ignores_failures: bool,
    pub reinvokes_if_needed: bool,
    pub param_kind: Option<ParamKind>,
    pub matcher: Matcher,
    pub conditions: Vec<Expression>,
    pub variables: HashMap<String, Expression>,
    /// Each validation with its compiled `expression` and `messageExpression`.
    pub validations: Vec<(Validation, Expression, Option<Expression>)>,
    /// The key and the value expression of each audit annotation.
    pub annotations: Vec<(String, Expression)>,
    /// Each mutation's expression, and whether it yields a JSON patch or an apply configuration.
    pub mutations: Vec<(Purpose, Expression)>,
}

pub(super) struct Binding {
    pub name: String,
    pub policy: String,
    pub matcher: Matcher,
    pub param: Option<ParamRef>,
    pub actions: Vec<String>,
}

/// The policies and webhooks of the mutating or the validating phase. Policies are invoked before
/// webhooks, and each list is sorted by the names of its objects.
#[derive(Default)]
pub(crate) struct Phase {
    pub(super) policies: Vec<(Arc<Policy>, Arc<Binding>)>,
    pub webhooks: Vec<Arc<Webhook>>,
}

#[derive(Default)]
pub(crate) struct Configuration {
    pub mutating: Phase,
    pub validating: Phase,
    /// The revision and the compiled form of each object that this configuration was built from.
    sources: Vec<(Revision, Compiled)>,
}

#[derive(Clone)]
enum Compiled {
    Webhooks(Vec<Arc<Webhook>>),
    Policy(Arc<Policy>),
    Binding(Arc<Binding>),
}

type Compile = fn(&Arc<Entry>) -> Result<Compiled, Undecodable>;

/// For each configuration kind: its key range, whether it is mutating, and the function that
/// compiles one object. Policies are listed before the bindings that refer to them.
static KINDS: LazyLock<[(KeyRange, bool, Compile); 6]> = LazyLock::new(|| {
    fn mutating<K: Kind>(compile: Compile) -> (KeyRange, bool, Compile) {
        (K::resource_type().prefix(None), true, compile)
    }
    fn non_mutating<K: Kind>(compile: Compile) -> (KeyRange, bool, Compile) {
        (K::resource_type().prefix(None), false, compile)
    }
    [
        mutating::<MutatingWebhookConfiguration>(mutating_webhooks),
        mutating::<MutatingAdmissionPolicy>(mutating_policy),
        mutating::<MutatingAdmissionPolicyBinding>(mutating_binding),
        non_mutating::<ValidatingWebhookConfiguration>(validating_webhooks),
        non_mutating::<ValidatingAdmissionPolicy>(validating_policy),
        non_mutating::<ValidatingAdmissionPolicyBinding>(validating_binding),
    ]
});

/// The latest compiled configuration. It is reused while the revisions of its objects are
/// unchanged.
#[derive(Default)]
pub(crate) struct Cache(Mutex<Arc<Configuration>>);

impl Cache {
    /// The compiled configuration of the snapshot, or `None` if it has no webhook, policy or
    /// binding.
    pub(crate) fn current(
        &self,
        snapshot: &Snapshot,
    ) -> Result<Option<Arc<Configuration>>, ApiError> {
        let mut revisions = KINDS
            .iter()
            .flat_map(|(keys, ..)| snapshot.list(keys))
            .map(|entry| entry.revision)
            .peekable();
        if revisions.peek().is_none() {
            return Ok(None);
        }
        let cached = self.0.lock().clone();
        if revisions.eq(cached.sources.iter().map(|(revision, _)| *revision)) {
            return Ok(Some(cached));
        }
        // Compiling CEL is slow and needs a large stack, which `blocking` provides.
        let next = Arc::new(blocking(|| cached.updated(snapshot)).map_err(ApiError::internal)?);
        *self.0.lock() = next.clone();
        Ok(Some(next))
    }
}

impl Configuration {
    /// Builds the configuration of `snapshot`, and reuses the unchanged objects of `self`.
    fn updated(&self, snapshot: &Snapshot) -> Result<Self, Undecodable> {
        let by_revision: HashMap<_, _> = self
            .sources
            .iter()
            .map(|(revision, compiled)| (revision.0, compiled))
            .collect();
        let mut next = Self::default();
        // Bindings look up their policy here, by whether it is mutating and by its name.
        let mut policies = HashMap::new();
        for (keys, mutating, compile) in KINDS.iter() {
            let phase = if *mutating {
                &mut next.mutating
            } else {
                &mut next.validating
            };
            for entry in snapshot.list(keys) {
                let compiled = match by_revision.get(&entry.revision.0) {
                    Some(&unchanged) => unchanged.clone(),
                    None => compile(entry)?,
                };
                match compiled.clone() {
                    Compiled::Webhooks(hooks) => phase.webhooks.extend(hooks),
                    Compiled::Policy(policy) => {
                        policies.insert((*mutating, policy.name.clone()), policy);
                    }
                    // A policy is invoked once for each of its bindings. A binding without a policy
                    // is ignored.
                    Compiled::Binding(binding) => {
                        if let Some(policy) = policies.get(&(*mutating, binding.policy.clone())) {
                            phase.policies.push((policy.clone(), binding));
                        }
                    }
                }
                next.sources.push((entry.revision, compiled));
            }
            phase
                .policies
                .sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        }
        Ok(next)
    }
}

impl Phase {
    pub(super) fn matchers(&self) -> impl Iterator<Item = &Matcher> {
        let policies = self.policies.iter().map(|(policy, _)| &policy.matcher);
        policies.chain(self.webhooks.iter().map(|hook| &hook.matcher))
    }
}

fn expression(environment: &mut Environment, source: &str, purpose: Purpose) -> Expression {
    Expression {
        source: source.trim().to_owned(),
        program: environment.compile(source, purpose),
    }
}

fn conditions(list: Option<&[MatchCondition]>, has_params: bool) -> Vec<Expression> {
    let mut environment = Environment::new(has_params);
    let list = list.into_iter().flatten();
    list.map(|condition| expression(&mut environment, &condition.expression, Purpose::Condition))
        .collect()
}

/// Compiles a policy's variables, and declares each in `environment` for the expressions that
/// follow.
fn compile_variables(
    environment: &mut Environment,
    list: Option<Vec<Variable>>,
) -> HashMap<String, Expression> {
    let compiled = list.into_iter().flatten().map(|variable| {
        let program = environment.declare(&variable);
        (
            variable.name,
            Expression {
                source: variable.expression,
                program,
            },
        )
    });
    compiled.collect()
}

fn webhooks(entry: &Entry, specs: Vec<MutatingWebhook>, mutating: bool) -> Compiled {
    let hooks = specs.into_iter().map(|spec| Webhook {
        configuration: entry.meta.name.clone(),
        mutating,
        failure: Mutex::default(),
        matcher: Matcher::of_webhook(&match_resources(&spec)),
        conditions: conditions(spec.match_conditions.as_deref(), false),
        spec,
    });
    Compiled::Webhooks(hooks.map(Arc::new).collect())
}

fn mutating_webhooks(entry: &Arc<Entry>) -> Result<Compiled, Undecodable> {
    let specs = entry
        .decode::<MutatingWebhookConfiguration>()?
        .webhooks
        .clone();
    Ok(webhooks(entry, specs.unwrap_or_default(), true))
}

fn validating_webhooks(entry: &Arc<Entry>) -> Result<Compiled, Undecodable> {
    // `validating` converts the webhooks to the type `MutatingWebhook`.
    let specs = validating(&*entry.decode::<ValidatingWebhookConfiguration>()?);
    Ok(webhooks(entry, specs, false))
}

fn validating_policy(entry: &Arc<Entry>) -> Result<Compiled, Undecodable> {
    let spec = entry
        .decode::<ValidatingAdmissionPolicy>()?
        .spec
        .clone()
        .unwrap_or_default();
    let environment = &mut Environment::new(spec.param_kind.is_some());
    let variables = compile_variables(environment, spec.variables);
    let validations = spec.validations.into_iter().flatten().map(|validation| {
        let test = expression(environment, &validation.expression, Purpose::Condition);
        let message = validation
            .message_expression
            .as_ref()
            .map(|source| expression(environment, source, Purpose::Message));
        (validation, test, message)
    });
    let validations = validations.collect();
    let annotations = spec.audit_annotations.into_iter().flatten();
    let annotations = annotations.map(|annotation| {
        (
            annotation.key,
            expression(
                environment,
                &annotation.value_expression,
                Purpose::AuditAnnotation,
            ),
        )
    });
    Ok(Compiled::Policy(Arc::new(Policy {
        name: entry.meta.name.clone(),
        ignores_failures: spec.failure_policy.as_deref() == Some("Ignore"),
        reinvokes_if_needed: false,
        matcher: Matcher::new(spec.match_constraints.as_ref()),
        conditions: conditions(spec.match_conditions.as_deref(), spec.param_kind.is_some()),
        param_kind: spec.param_kind,
        variables,
        validations,
        annotations: annotations.collect(),
        mutations: Vec::new(),
    })))
}

fn mutating_policy(entry: &Arc<Entry>) -> Result<Compiled, Undecodable> {
    let spec = entry
        .decode::<MutatingAdmissionPolicy>()?
        .spec
        .clone()
        .unwrap_or_default();
    let environment = &mut Environment::new(spec.param_kind.is_some());
    let variables = compile_variables(environment, spec.variables);
    let mutations = spec.mutations.into_iter().flatten().map(|mutation| {
        let (purpose, source) = match mutation.json_patch {
            Some(patch) => (Purpose::JsonPatch, patch.expression),
            None => (
                Purpose::ApplyConfiguration,
                mutation
                    .apply_configuration
                    .and_then(|apply| apply.expression),
            ),
        };
        (
            purpose,
            expression(environment, &source.unwrap_or_default(), purpose),
        )
    });
    Ok(Compiled::Policy(Arc::new(Policy {
        name: entry.meta.name.clone(),
        ignores_failures: spec.failure_policy.as_deref() == Some("Ignore"),
        reinvokes_if_needed: spec.reinvocation_policy.as_deref() == Some("IfNeeded"),
        matcher: Matcher::new(spec.match_constraints.as_ref()),
        conditions: conditions(spec.match_conditions.as_deref(), spec.param_kind.is_some()),
        param_kind: spec.param_kind,
        variables,
        validations: Vec::new(),
        annotations: Vec::new(),
        mutations: mutations.collect(),
    })))
}

fn validating_binding(entry: &Arc<Entry>) -> Result<Compiled, Undecodable> {
    let spec = entry
        .decode::<ValidatingAdmissionPolicyBinding>()?
        .spec
        .clone();
    Ok(Compiled::Binding(Arc::new(Binding {
        name: entry.meta.name.clone(),
        policy: spec.policy_name,
        matcher: Matcher::new(spec.match_resources.as_ref()),
        param: spec.param_ref,
        actions: spec.validation_actions,
    })))
}

fn mutating_binding(entry: &Arc<Entry>) -> Result<Compiled, Undecodable> {
    let spec = entry
        .decode::<MutatingAdmissionPolicyBinding>()?
        .spec
        .clone()
        .unwrap_or_default();
    Ok(Compiled::Binding(Arc::new(Binding {
        name: entry.meta.name.clone(),
        policy: spec.policy_name.unwrap_or_default(),
        matcher: Matcher::new(spec.match_resources.as_ref()),
        param: spec.param_ref,
        actions: Vec::new(),
    })))
}
