//! Defaults and validation of DaemonSets.
//!
//! Follows `pkg/registry/apps/daemonset/strategy.go`, `pkg/apis/apps/v1/defaults.go` and `pkg/apis/apps/validation`.

use caravel_api::FieldErrors;
use caravel_api::storage::annotation;
use k8s_openapi::api::apps::v1::{
    DaemonSet, DaemonSetSpec, DaemonSetStatus, DaemonSetUpdateStrategy, RollingUpdateDaemonSet,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use super::amount::{amount, at_most_100_percent, count_or_percent};
use crate::groups::core::pod;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, omit_empty};
use crate::validation::labels;

/// The annotation that counts changes of the template, for clients that predate
/// ControllerRevisions.
pub(crate) const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

impl Strategy for DaemonSet {
    const TRACKS_GENERATION: bool = true;

    fn quantities(&self) -> Vec<&Quantity> {
        let spec = self.spec.template.spec.as_ref();
        spec.map(pod::normalise::quantities).unwrap_or_default()
    }

    fn normalise(&mut self) {
        let spec = &mut self.spec;
        omit_empty(&mut spec.min_ready_seconds);
        omit_empty(&mut spec.update_strategy.get_or_insert_default().type_);
        pod::normalise::template(&mut spec.template);
        if let Some(status) = &mut self.status {
            for count in [
                &mut status.updated_number_scheduled,
                &mut status.number_available,
                &mut status.number_unavailable,
            ] {
                omit_empty(count);
            }
            omit_empty(&mut status.observed_generation);
        }
    }

    fn apply_defaults(&mut self) {
        let spec = &mut self.spec;
        let strategy = spec.update_strategy.get_or_insert_default();
        default_if_empty(&mut strategy.type_, "RollingUpdate");
        if strategy.type_.as_deref() == Some("RollingUpdate") {
            let rolling = strategy.rolling_update.get_or_insert_default();
            rolling.max_unavailable.get_or_insert(IntOrString::Int(1));
            rolling.max_surge.get_or_insert(IntOrString::Int(0));
        }
        spec.revision_history_limit.get_or_insert(10);
        pod::defaults::template(&mut spec.template);
        // Kubernetes adds the annotation `TEMPLATE_GENERATION` before it records managedFields, so
        // the client's field manager owns the annotation. Setting it as a default has the same
        // effect. The `prepare_*` methods replace the 0 with the real value.
        if annotation(&self.metadata, TEMPLATE_GENERATION).is_none() {
            set_template_generation(self, 0);
        }
    }

    fn prepare_create(&mut self) {
        self.status = Some(DaemonSetStatus::default());
        // `template_generation` turns an invalid value, or one below 1, into 1.
        set_template_generation(self, template_generation(self));
    }

    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        let changed = self.spec.template != old.spec.template;
        set_template_generation(
            self,
            template_generation(old).saturating_add(changed.into()),
        );
    }

    fn prepare_status(&mut self, old: &Self) {
        if self.spec != old.spec {
            self.spec.clone_from(&old.spec);
        }
        set_template_generation(self, template_generation(old));
    }

    standard_methods!(increments_generation);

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
        for (name, count) in [
            ("currentNumberScheduled", status.current_number_scheduled),
            ("numberMisscheduled", status.number_misscheduled),
            ("desiredNumberScheduled", status.desired_number_scheduled),
            ("numberReady", status.number_ready),
            (
                "updatedNumberScheduled",
                status.updated_number_scheduled.unwrap_or(0),
            ),
            ("numberAvailable", status.number_available.unwrap_or(0)),
            ("numberUnavailable", status.number_unavailable.unwrap_or(0)),
        ] {
            errors.not_negative(&at.child(name), i64::from(count));
        }
        errors.not_negative(
            &at.child("observedGeneration"),
            status.observed_generation.unwrap_or(0),
        );
        let before = old
            .status
            .as_ref()
            .and_then(|status| status.collision_count);
        if before.is_some() && status.collision_count < before {
            errors.invalid(
                &at.child("collisionCount"),
                json!(status.collision_count),
                "cannot be decremented",
            );
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let at = FieldPath::Root.child("spec");
        let at = at.child("template");
        let spec = self.spec.template.spec.as_ref();
        spec.map(|spec| pod::warnings::of_spec(spec, &at.child("spec")))
            .unwrap_or_default()
    }
}

fn template_generation(set: &DaemonSet) -> i64 {
    let written = annotation(&set.metadata, TEMPLATE_GENERATION).and_then(|text| text.parse().ok());
    written.unwrap_or(1).max(1)
}

fn set_template_generation(set: &mut DaemonSet, generation: i64) {
    let annotations = set.metadata.annotations.get_or_insert_default();
    annotations.insert(TEMPLATE_GENERATION.to_owned(), generation.to_string());
}

fn validate_spec(errors: &mut ErrorList, spec: &DaemonSetSpec, at: &FieldPath) {
    let selector_at = at.child("selector");
    labels::validate_selector(errors, &spec.selector, &selector_at);
    let template_labels = spec.template.metadata.as_ref();
    let template_labels = template_labels.and_then(|metadata| metadata.labels.as_ref());
    if !labels::selects(&spec.selector, template_labels) {
        errors.invalid(
            &at.child("template").child("metadata").child("labels"),
            json!(template_labels),
            "`selector` does not match template `labels`",
        );
    }
    if labels::is_empty(&spec.selector) {
        errors.invalid(
            &selector_at,
            json!(spec.selector),
            "empty selector is invalid for daemonset",
        );
    }
    let template_at = at.child("template");
    pod::spec::validate_template(errors, &spec.template, &template_at);
    if let Some(pod) = &spec.template.spec {
        let at = template_at.child("spec");
        let policy = pod.restart_policy.as_deref().unwrap_or_default();
        if policy != "Always" {
            errors.not_supported(&at.child("restartPolicy"), policy, &["Always"]);
        }
        if pod.active_deadline_seconds.is_some() {
            errors.forbidden(
                &at.child("activeDeadlineSeconds"),
                "activeDeadlineSeconds in DaemonSet is not Supported",
            );
        }
    }
    errors.not_negative(
        &at.child("minReadySeconds"),
        i64::from(spec.min_ready_seconds.unwrap_or(0)),
    );
    errors.not_negative(
        &at.child("revisionHistoryLimit"),
        i64::from(spec.revision_history_limit.unwrap_or(0)),
    );
    let strategy = spec.update_strategy.clone().unwrap_or_default();
    validate_strategy(errors, &strategy, &at.child("updateStrategy"));
}

fn validate_strategy(errors: &mut ErrorList, strategy: &DaemonSetUpdateStrategy, at: &FieldPath) {
    match strategy.type_.as_deref() {
        Some("OnDelete") => {}
        Some("RollingUpdate") => match &strategy.rolling_update {
            None => errors.required(&at.child("rollingUpdate"), ""),
            Some(rolling) => validate_rolling(errors, rolling, &at.child("rollingUpdate")),
        },
        _ => errors.not_supported(at, json!(strategy), &["OnDelete", "RollingUpdate"]),
    }
}

fn validate_rolling(errors: &mut ErrorList, rolling: &RollingUpdateDaemonSet, at: &FieldPath) {
    let zero = IntOrString::Int(0);
    let unavailable = rolling.max_unavailable.as_ref().unwrap_or(&zero);
    let surge = rolling.max_surge.as_ref().unwrap_or(&zero);
    let (unavailable_at, surge_at) = (at.child("maxUnavailable"), at.child("maxSurge"));
    for (value, at) in [(unavailable, &unavailable_at), (surge, &surge_at)] {
        count_or_percent(errors, value, at);
        at_most_100_percent(errors, value, at);
    }
    let is_nonzero = |value: &IntOrString| amount(value).unwrap_or(0) != 0;
    match (is_nonzero(unavailable), is_nonzero(surge)) {
        (true, true) => errors.invalid(
            &surge_at,
            json!(surge),
            "may not be set when maxUnavailable is non-zero",
        ),
        (false, false) => errors.required(&unavailable_at, "cannot be 0 when maxSurge is 0"),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const DAEMON_SETS: Typed<DaemonSet> = Typed::NEW;

    fn daemon_set(spec: Value) -> Box<dyn Object> {
        let mut value = json!({
            "metadata": {"name": "d", "namespace": "n"},
            "spec": {
                "selector": {"matchLabels": {"app": "a"}},
                "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}
            }
        });
        let members = value["spec"].as_object_mut().unwrap();
        members.extend(spec.as_object().unwrap().clone());
        let mut object = DAEMON_SETS.from_value(value).unwrap();
        DAEMON_SETS.apply_defaults(&mut *object);
        DAEMON_SETS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn new_daemon_sets_are_validated() {
        let rolling = |rolling: Value| json!({"updateStrategy": {"rollingUpdate": rolling}});
        for (spec, want) in [
            (json!({}), "[]"),
            (json!({"updateStrategy": {"type": "OnDelete"}}), "[]"),
            (
                rolling(json!({"maxSurge": "10%", "maxUnavailable": 0})),
                "[]",
            ),
            (
                rolling(json!({"maxSurge": 1})),
                "spec.updateStrategy.rollingUpdate.maxSurge: Invalid value: 1: may not be set when maxUnavailable is non-zero",
            ),
            (
                rolling(json!({"maxUnavailable": "0%"})),
                "spec.updateStrategy.rollingUpdate.maxUnavailable: Required value: cannot be 0 when maxSurge is 0",
            ),
            (
                rolling(json!({"maxUnavailable": "101%"})),
                "must not be greater than 100%",
            ),
            (
                json!({"selector": {}}),
                "spec.selector: Invalid value: {}: empty selector is invalid for daemonset",
            ),
            (
                json!({"selector": {"matchLabels": {"app": "b"}}}),
                "`selector` does not match template `labels`",
            ),
            (
                json!({"template": {"metadata": {"labels": {"app": "a"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x"}]}}}),
                "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"",
            ),
        ] {
            let message = DAEMON_SETS.validate(&*daemon_set(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
            assert!(want != "[]" || message == "[]", "{spec}: {message}");
        }
    }

    #[test]
    fn changes_of_the_template_are_counted() {
        let old = daemon_set(json!({}));
        // Returns `metadata.generation`, and the annotation that counts changes of the template.
        let generations = |object: &dyn Object| {
            let annotations = object.meta().annotations.clone().unwrap();
            (
                object.meta().generation,
                annotations[TEMPLATE_GENERATION].clone(),
            )
        };
        assert_eq!(generations(&*old), (Some(1), "1".to_owned()));
        let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "x:2"}]}});
        for (spec, want) in [
            (json!({}), (Some(1), "1")),
            (json!({"minReadySeconds": 5}), (Some(2), "1")),
            (json!({"template": template}), (Some(2), "2")),
        ] {
            let mut new = daemon_set(spec);
            DAEMON_SETS.prepare_update(&mut *new, &*old);
            assert_eq!(generations(&*new), (want.0, want.1.to_owned()));
        }
    }
}
