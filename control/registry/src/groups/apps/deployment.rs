//! Defaults and validation of Deployments.
//!
//! Follows `pkg/registry/apps/deployment/strategy.go`, `pkg/apis/apps/v1/defaults.go` and
//! `pkg/apis/apps/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use super::amount::{amount, at_most_100_percent, count_or_percent};
use super::template;
use crate::groups::core::pod;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, omit_empty};

impl Strategy for Deployment {
    const TRACKS_GENERATION: bool = true;

    fn quantities(&self) -> Vec<&Quantity> {
        let spec = self.spec.template.spec.as_ref();
        spec.map(pod::normalise::quantities).unwrap_or_default()
    }

    fn normalise(&mut self) {
        let spec = &mut self.spec;
        omit_empty(&mut spec.min_ready_seconds);
        omit_empty(&mut spec.paused);
        omit_empty(&mut spec.strategy.get_or_insert_default().type_);
        pod::normalise::template(&mut spec.template);
        if let Some(status) = &mut self.status {
            for count in [
                &mut status.replicas,
                &mut status.updated_replicas,
                &mut status.ready_replicas,
                &mut status.available_replicas,
                &mut status.unavailable_replicas,
            ] {
                omit_empty(count);
            }
            omit_empty(&mut status.observed_generation);
        }
    }

    fn apply_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.replicas.get_or_insert(1);
        let strategy = spec.strategy.get_or_insert_default();
        default_if_empty(&mut strategy.type_, "RollingUpdate");
        if strategy.type_.as_deref() == Some("RollingUpdate") {
            let rolling = strategy
                .rolling_update
                .get_or_insert_with(RollingUpdateDeployment::default);
            rolling
                .max_unavailable
                .get_or_insert_with(twenty_five_percent);
            rolling.max_surge.get_or_insert_with(twenty_five_percent);
        }
        spec.revision_history_limit.get_or_insert(10);
        spec.progress_deadline_seconds.get_or_insert(600);
        pod::defaults::template(&mut spec.template);
    }

    // A create clears the status, and an update keeps the old status.
    standard_methods!(prepare_create, prepare_update);

    fn prepare_status(&mut self, old: &Self) {
        if self.spec != old.spec {
            self.spec.clone_from(&old.spec);
        }
        self.metadata.labels.clone_from(&old.metadata.labels);
    }

    /// A change of annotations increments the generation too, because the annotations are copied to
    /// the ReplicaSet.
    fn increments_generation(&self, old: &Self) -> bool {
        self.spec != old.spec || self.metadata.annotations != old.metadata.annotations
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(&mut errors, &self.spec, &FieldPath::Root.child("spec"));
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("spec");
        validate_spec(&mut errors, &self.spec, &at);
        errors.immutable(
            &at.child("selector"),
            &self.spec.selector,
            &old.spec.selector,
        );
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("status");
        let status = self.status.clone().unwrap_or_default();
        let replicas = status.replicas.unwrap_or(0);
        for (name, count) in [
            ("replicas", status.replicas),
            ("updatedReplicas", status.updated_replicas),
            ("readyReplicas", status.ready_replicas),
            ("availableReplicas", status.available_replicas),
            ("unavailableReplicas", status.unavailable_replicas),
        ] {
            errors.not_negative(&at.child(name), i64::from(count.unwrap_or(0)));
        }
        errors.not_negative(
            &at.child("observedGeneration"),
            status.observed_generation.unwrap_or(0),
        );
        for (name, count) in [
            ("updatedReplicas", status.updated_replicas),
            ("readyReplicas", status.ready_replicas),
            ("availableReplicas", status.available_replicas),
        ] {
            if count.unwrap_or(0) > replicas {
                errors.invalid(
                    &at.child(name),
                    count.unwrap_or(0),
                    "cannot be greater than status.replicas",
                );
            }
        }
        if status.available_replicas > status.ready_replicas {
            errors.invalid(
                &at.child("availableReplicas"),
                status.available_replicas.unwrap_or(0),
                "cannot be greater than readyReplicas",
            );
        }
        let old_count = old
            .status
            .as_ref()
            .and_then(|status| status.collision_count);
        // `None` is less than any count, so removing the count is a decrement too.
        if old_count.is_some() && status.collision_count < old_count {
            errors.invalid(
                &at.child("collisionCount"),
                json!(status.collision_count),
                "cannot be decremented",
            );
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let spec = self.spec.template.spec.as_ref();
        spec.map(|spec| {
            pod::warnings::of_spec(
                spec,
                &FieldPath::Root
                    .child("spec")
                    .child("template")
                    .child("spec"),
            )
        })
        .unwrap_or_default()
    }
}

fn twenty_five_percent() -> IntOrString {
    IntOrString::String("25%".to_owned())
}

fn validate_spec(errors: &mut ErrorList, spec: &DeploymentSpec, at: &FieldPath) {
    errors.not_negative(&at.child("replicas"), i64::from(spec.replicas.unwrap_or(0)));
    template::validate(errors, &spec.selector, Some(&spec.template), at);
    validate_strategy(errors, spec, &at.child("strategy"));
    let min_ready_seconds = spec.min_ready_seconds.unwrap_or(0);
    errors.not_negative(&at.child("minReadySeconds"), i64::from(min_ready_seconds));
    if let Some(limit) = spec.revision_history_limit {
        errors.not_negative(&at.child("revisionHistoryLimit"), i64::from(limit));
    }
    if let Some(deadline) = spec.progress_deadline_seconds {
        let at = at.child("progressDeadlineSeconds");
        errors.not_negative(&at, i64::from(deadline));
        if deadline <= min_ready_seconds {
            errors.invalid(&at, deadline, "must be greater than minReadySeconds");
        }
    }
}

fn validate_strategy(errors: &mut ErrorList, spec: &DeploymentSpec, at: &FieldPath) {
    let strategy = spec.strategy.clone().unwrap_or_default();
    let rolling_at = at.child("rollingUpdate");
    match strategy.type_.as_deref().unwrap_or_default() {
        "Recreate" => {
            if strategy.rolling_update.is_some() {
                errors.forbidden(
                    &rolling_at,
                    "may not be specified when strategy `type` is 'Recreate'",
                );
            }
        }
        "RollingUpdate" => match &strategy.rolling_update {
            None => errors.required(&rolling_at, "this should be defaulted and never be nil"),
            Some(rolling) => validate_rolling(errors, rolling, &rolling_at),
        },
        other => errors.not_supported(at, json!({"type": other}), &["Recreate", "RollingUpdate"]),
    }
}

fn validate_rolling(errors: &mut ErrorList, rolling: &RollingUpdateDeployment, at: &FieldPath) {
    let zero = IntOrString::Int(0);
    let unavailable = rolling.max_unavailable.as_ref().unwrap_or(&zero);
    let surge = rolling.max_surge.as_ref().unwrap_or(&zero);
    let unavailable_at = at.child("maxUnavailable");
    count_or_percent(errors, unavailable, &unavailable_at);
    count_or_percent(errors, surge, &at.child("maxSurge"));
    if amount(unavailable) == Some(0) && amount(surge) == Some(0) {
        errors.invalid(
            &unavailable_at,
            json!(unavailable),
            "may not be 0 when `maxSurge` is 0",
        );
    }
    at_most_100_percent(errors, unavailable, &unavailable_at);
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const DEPLOYMENTS: Typed<Deployment> = Typed::NEW;

    fn deployment(spec: Value) -> Box<dyn Object> {
        let mut value = json!({
            "metadata": {"name": "d", "namespace": "n"},
            "spec": {
                "selector": {"matchLabels": {"app": "a"}},
                "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}
            }
        });
        value["spec"]
            .as_object_mut()
            .unwrap()
            .extend(spec.as_object().unwrap().clone());
        let mut object = DEPLOYMENTS.from_value(value).unwrap();
        DEPLOYMENTS.apply_defaults(&mut *object);
        DEPLOYMENTS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn defaults() {
        let value = deployment(json!({})).to_value();
        for (pointer, want) in [
            ("/spec/replicas", json!(1)),
            (
                "/spec/strategy",
                json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}}),
            ),
            ("/spec/revisionHistoryLimit", json!(10)),
            ("/spec/progressDeadlineSeconds", json!(600)),
            (
                "/spec/template/spec/terminationGracePeriodSeconds",
                json!(30),
            ),
            ("/spec/template/spec/dnsPolicy", json!("ClusterFirst")),
            ("/metadata/generation", json!(1)),
        ] {
            assert_eq!(value.pointer(pointer), Some(&want), "{pointer}");
        }
        assert_eq!(
            deployment(json!({"strategy": {"type": "Recreate"}})).to_value()["spec"]["strategy"],
            json!({"type": "Recreate"})
        );
    }

    #[test]
    fn new_deployments() {
        for (spec, want) in [
            (json!({}), "[]"),
            (
                json!({"replicas": -1}),
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 0}}}),
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0",
            ),
            (
                json!({"strategy": {"rollingUpdate": {"maxUnavailable": "120%"}}}),
                "must not be greater than 100%",
            ),
            (
                json!({"strategy": {"rollingUpdate": {"maxSurge": "a"}}}),
                "a valid percent string",
            ),
            (
                json!({"strategy": {"type": "Recreate", "rollingUpdate": {"maxSurge": 1}}}),
                "spec.strategy.rollingUpdate: Forbidden: may not be specified when strategy `type` is 'Recreate'",
            ),
            (
                json!({"selector": {}}),
                "[spec.selector: Required value, spec.template.metadata.labels: Invalid value: {\"app\":\"a\"}: `selector` does not match template `labels`]",
            ),
            (
                json!({"selector": {"matchLabels": {"app": "b"}}}),
                "spec.template.metadata.labels: Invalid value: {\"app\":\"a\"}: `selector` does not match template `labels`",
            ),
            (
                json!({"template": {"metadata": {"labels": {"app": "a"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x"}]}}}),
                "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
            ),
            (
                json!({"progressDeadlineSeconds": 5, "minReadySeconds": 5}),
                "must be greater than minReadySeconds",
            ),
            (
                json!({"template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c"}]}}}),
                "spec.template.spec.containers[0].image: Required value",
            ),
        ] {
            let message = DEPLOYMENTS.validate(&*deployment(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
            assert!(want != "[]" || message == "[]", "{spec}: {message}");
        }
    }

    #[test]
    fn changed_deployments() {
        let old = deployment(json!({}));
        let mut new = deployment(json!({"selector": {"matchLabels": {"app": "b"}}}));
        DEPLOYMENTS.prepare_update(&mut *new, &*old);
        let message = DEPLOYMENTS.validate_update(&*new, &*old).message();
        assert!(message.contains("spec.selector: Invalid value: {\"matchLabels\":{\"app\":\"b\"}}: field is immutable"), "{message}");
        assert_eq!(new.meta().generation, Some(2));
        let mut same = deployment(json!({"paused": false, "minReadySeconds": 0}));
        DEPLOYMENTS.prepare_update(&mut *same, &*old);
        assert_eq!(same.meta().generation, Some(1));
    }
}
