//! ReplicationControllers, the predecessors of ReplicaSets. Their selector is a plain map of
//! labels.
//!
//! Follows `pkg/registry/core/replicationcontroller/strategy.go` and
//! `pkg/apis/core/{v1,validation}`.

use std::collections::BTreeMap;

use caravel_api::{FieldErrors, Selector};
use k8s_openapi::api::core::v1::{
    PodTemplateSpec, ReplicationController, ReplicationControllerSpec,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;

use super::pod;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, omit_empty};

fn spec_of(controller: &ReplicationController) -> &ReplicationControllerSpec {
    static EMPTY: std::sync::LazyLock<ReplicationControllerSpec> =
        std::sync::LazyLock::new(ReplicationControllerSpec::default);
    controller.spec.as_ref().unwrap_or(&EMPTY)
}

fn labels_of(template: &PodTemplateSpec) -> Option<&BTreeMap<String, String>> {
    let labels = template.metadata.as_ref()?.labels.as_ref();
    labels.filter(|labels| !labels.is_empty())
}

impl Strategy for ReplicationController {
    const TRACKS_GENERATION: bool = true;
    const ORPHANS_BY_DEFAULT: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["status.replicas"];

    fn quantities(&self) -> Vec<&Quantity> {
        let template = spec_of(self).template.as_ref();
        let pod_spec = template.and_then(|template| template.spec.as_ref());
        pod_spec.map(pod::normalise::quantities).unwrap_or_default()
    }

    fn normalise(&mut self) {
        let spec = self.spec.get_or_insert_default();
        omit_empty(&mut spec.min_ready_seconds);
        if let Some(template) = &mut spec.template {
            pod::normalise::template(template);
        }
        if let Some(status) = &mut self.status {
            for count in [
                &mut status.fully_labeled_replicas,
                &mut status.ready_replicas,
                &mut status.available_replicas,
            ] {
                omit_empty(count);
            }
            omit_empty(&mut status.observed_generation);
        }
    }

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.replicas.get_or_insert(1);
        let Some(template) = &mut spec.template else {
            return;
        };
        pod::defaults::template(template);
        if let Some(labels) = labels_of(template) {
            for field in [&mut spec.selector, &mut self.metadata.labels] {
                if field.as_ref().is_none_or(BTreeMap::is_empty) {
                    *field = Some(labels.clone());
                }
            }
        }
    }

    // This generates the usual implementations of these three methods.
    standard_methods!(prepare_create, prepare_update, increments_generation);

    /// Prepares a status update, which keeps the old spec. If the request has no labels, they
    /// default to those of the stored template.
    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        if self.metadata.labels.is_none() {
            self.metadata.labels = spec_of(old).template.as_ref().and_then(labels_of).cloned();
        }
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let (spec, at) = (spec_of(self), FieldPath::Root.child("spec"));
        for (name, value) in [
            ("minReadySeconds", spec.min_ready_seconds),
            ("replicas", spec.replicas),
        ] {
            errors.not_negative(&at.child(name), i64::from(value.unwrap_or(0)));
        }
        let empty = BTreeMap::new();
        let selector = spec.selector.as_ref().unwrap_or(&empty);
        if selector.is_empty() {
            errors.required(&at.child("selector"), "");
        }
        let at = at.child("template");
        match &spec.template {
            None => errors.required(&at, ""),
            Some(template) => validate_template(&mut errors, template, selector, &at),
        }
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("status");
        let status = self.status.clone().unwrap_or_default();
        errors.not_negative(&at.child("replicas"), i64::from(status.replicas));
        for (name, count) in [
            ("fullyLabeledReplicas", status.fully_labeled_replicas),
            ("readyReplicas", status.ready_replicas),
            ("availableReplicas", status.available_replicas),
        ] {
            let count = count.unwrap_or(0);
            errors.not_negative(&at.child(name), i64::from(count));
            if count > status.replicas {
                let why = "cannot be greater than status.replicas";
                errors.invalid(&at.child(name), count, why);
            }
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let at = FieldPath::Root.child("spec");
        let at = at.child("template");
        let template = spec_of(self).template.as_ref();
        let pod_spec = template.and_then(|template| template.spec.as_ref());
        pod_spec
            .map(|spec| pod::warnings::of_spec(spec, &at.child("spec")))
            .unwrap_or_default()
    }

    fn field(&self, path: &str) -> Option<String> {
        let replicas = self.status.as_ref().map_or(0, |status| status.replicas);
        (path == "status.replicas").then(|| replicas.to_string())
    }
}

fn validate_template(
    errors: &mut ErrorList,
    template: &PodTemplateSpec,
    selector: &BTreeMap<String, String>,
    at: &FieldPath,
) {
    let template_labels = labels_of(template).cloned().unwrap_or_default();
    if !Selector::from_map(selector).matches(&template_labels) {
        errors.invalid(
            &at.child("metadata").child("labels"),
            json!(template_labels),
            "`selector` does not match template `labels`",
        );
    }
    pod::spec::validate_template(errors, template, at);
    let Some(pod) = &template.spec else { return };
    let at = at.child("spec");
    let policy = pod.restart_policy.as_deref().unwrap_or_default();
    if policy != "Always" {
        errors.not_supported(&at.child("restartPolicy"), policy, &["Always"]);
    }
    if pod.active_deadline_seconds.is_some() {
        errors.forbidden(
            &at.child("activeDeadlineSeconds"),
            "activeDeadlineSeconds in ReplicationController is not Supported",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::Value;

    const CONTROLLERS: Typed<ReplicationController> = Typed::NEW;

    fn controller(spec: Value) -> Box<dyn Object> {
        let mut value = json!({
            "metadata": {"name": "r", "namespace": "n"},
            "spec": {"template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}}
        });
        let members = value["spec"].as_object_mut().unwrap();
        members.extend(spec.as_object().unwrap().clone());
        let mut object = CONTROLLERS.from_value(value).unwrap();
        CONTROLLERS.apply_defaults(&mut *object);
        CONTROLLERS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn the_selector_defaults_to_the_template_labels() {
        let value = controller(json!({})).to_value();
        assert_eq!(value["spec"]["selector"], json!({"app": "a"}));
        assert_eq!(value["metadata"]["labels"], json!({"app": "a"}));
        // Each case has the spec and a part of the error message. `[]` means that there is no
        // error.
        for (spec, want) in [
            (json!({}), "[]"),
            (
                json!({"selector": {"app": "b"}}),
                "`selector` does not match template `labels`",
            ),
            (
                json!({"template": null}),
                "[spec.selector: Required value, spec.template: Required value]",
            ),
            (
                json!({"replicas": -1}),
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
            ),
        ] {
            assert!(
                CONTROLLERS
                    .validate(&*controller(spec.clone()))
                    .message()
                    .contains(want),
                "{spec}"
            );
        }
    }
}
