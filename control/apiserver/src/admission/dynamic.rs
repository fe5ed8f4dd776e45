//! Dynamic admission: the webhooks and CEL policies that are configured through the API.
//!
//! A *rule* selects requests by resource and operation. A [`Review`] holds the state of one request
//! that some rule matches; other requests have no review, and skip this module. A review has two
//! *phases*:
//!
//! ```text
//! mutating     policies, then webhooks, one at a time; a second round reinvokes some
//! validating   policies, then all webhooks in parallel
//! ```
//!
//! No lock is held during a call to a webhook. Webhooks are never called for the kinds that
//! configure admission, so a broken webhook can always be removed.

mod cel;
pub(crate) mod configuration;
pub(crate) mod connect;
mod matching;
pub(crate) mod metrics;
mod mutating;
mod policy;
mod request;
mod validating;
pub(crate) mod webhook;

pub(crate) use mutating::Rounds;
pub(crate) use request::Caller;

use crate::conversion::Converter;
use crate::outbound::Outbound;
use crate::request::target::Target;
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use caravel_registry::Object;
use caravel_store::Store;
use configuration::{Configuration, Phase};
use request::{NameAndLabels, NewAndOld, Request};
use serde_json::Value;
use std::sync::Arc;

/// The API group of the kinds that configure admission.
const ADMISSION_REGISTRATION_GROUP: &str = "admissionregistration.k8s.io";

/// The dependencies that webhooks and policies share across requests.
pub(crate) struct Dynamic {
    pub store: Store,
    pub outbound: Arc<Outbound>,
    pub converter: Arc<Converter>,
    pub configuration: configuration::Cache,
    pub metrics: metrics::Metrics,
}

/// The dynamic admission of one request. It is kept across the retries of the write, so that no
/// webhook receives the same AdmissionReview twice.
pub(crate) struct Review<'a> {
    request: Request<'a>,
    configuration: Arc<Configuration>,
}

impl<'a> Review<'a> {
    /// Returns `None` if no rule matches the request. `operation` is `CREATE`, `UPDATE`, `DELETE`
    /// or `CONNECT`. `options` builds the request's options object.
    pub(crate) fn of(
        caller: Caller<'a>,
        target: &Target,
        operation: &'static str,
        options: &dyn Fn() -> Value,
    ) -> Result<Option<Box<Self>>, ApiError> {
        // Policies and bindings are exempt, so that a broken policy can always be removed. Policies
        // do apply to webhook configurations.
        if target.resource_type.group == ADMISSION_REGISTRATION_GROUP
            && !target.resource_type.kind.ends_with("WebhookConfiguration")
        {
            return Ok(None);
        }
        let snapshot = caller.dynamic.store.snapshot();
        let Some(configuration) = caller.dynamic.configuration.current(&snapshot)? else {
            return Ok(None);
        };
        // The server's own writes are exempt: it must be able to start, and to publish its address,
        // while the pods of a webhook are down. `annotations` is `None` only for a write from
        // inside this process.
        if caller.annotations.is_none() && *caller.user == UserInfo::apiserver() {
            return Ok(None);
        }
        let request = Request::new(caller, &snapshot, target, operation, options());
        let phases = [&configuration.mutating, &configuration.validating];
        // The object's name is not known yet, so this checks whether any name could match.
        let unknown_name = None;
        // A matcher has the rules of one webhook or policy.
        let has_matching_rule = phases
            .iter()
            .flat_map(|phase| phase.matchers())
            .any(|matcher| {
                matcher
                    .matched_version(&request.subject(unknown_name))
                    .is_some()
            });
        if !has_matching_rule {
            return Ok(None);
        }
        Ok(Some(Box::new(Self {
            request,
            configuration,
        })))
    }

    /// Whether a mutating webhook or policy may apply. This check is cheap, because it does not
    /// encode the objects.
    pub(crate) fn mutates(&self, new: Option<&dyn Object>, old: Option<&dyn Object>) -> bool {
        self.selects(&self.configuration.mutating, new, old)
    }

    /// Whether the rules and selectors of any webhook or policy in `phase` match. An error counts
    /// as a match.
    fn selects(&self, phase: &Phase, new: Option<&dyn Object>, old: Option<&dyn Object>) -> bool {
        let name_and_labels = NameAndLabels::of(&self.request, new, old);
        phase.matchers().any(|matcher| {
            match self.request.matched_version(matcher, &name_and_labels) {
                Ok(matched_version) => matched_version.is_some(),
                Err(_) => true,
            }
        })
    }

    /// Runs one round of the mutating phase. Returns the object if it was changed.
    pub(crate) async fn mutate(
        &self,
        new: Option<&dyn Object>,
        old: Option<&dyn Object>,
        rounds: &mut Rounds,
    ) -> Result<Option<Box<dyn Object>>, ApiError> {
        let objects = self.request.encode_objects(new, old).await?;
        let changed = Box::pin(mutating::round(
            &self.request,
            &self.configuration.mutating,
            objects,
            rounds,
        ))
        .await?;
        let (Some(changed), Some(new)) = (changed, new) else {
            return Ok(None);
        };
        Ok(Some(self.request.decode_mutated(&changed.new, new)?))
    }

    pub(crate) async fn validate(
        &self,
        new: Option<&dyn Object>,
        old: Option<&dyn Object>,
    ) -> Result<(), ApiError> {
        let phase = &self.configuration.validating;
        if !self.selects(phase, new, old) {
            return Ok(());
        }
        let objects = self.request.encode_objects(new, old).await?;
        Box::pin(validating::validate(&self.request, phase, &objects)).await
    }

    /// Mutates and validates a body that is not stored: a Binding, an Eviction, a TokenRequest or
    /// connect options.
    pub(crate) async fn admit_body(&self, mut body: Value) -> Result<Value, ApiError> {
        let Self {
            request,
            configuration,
        } = self;
        let (api_version, kind) = request.type_meta();
        body["apiVersion"] = api_version;
        body["kind"] = kind;
        let no_old_object = Arc::new(Value::Null);
        let mut objects = NewAndOld::new(request.target.version.clone(), body, no_old_object);
        let mut rounds = Rounds::default();
        for _ in 0..Rounds::COUNT {
            let changed = Box::pin(mutating::round(
                request,
                &configuration.mutating,
                objects.clone(),
                &mut rounds,
            ))
            .await?;
            match changed {
                Some(changed) => objects = changed,
                None => break,
            }
        }
        Box::pin(validating::validate(
            request,
            &configuration.validating,
            &objects,
        ))
        .await?;
        Ok(objects.new.clone())
    }
}
