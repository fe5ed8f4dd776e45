//! Defaults and validation of ReplicaSets.
//!
//! Follows `pkg/registry/apps/replicaset/strategy.go` and `pkg/apis/apps/{v1,validation}`.

use caravel_api::FieldErrors;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::template;
use crate::groups::core::pod;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, omit_empty};

impl Strategy for ReplicaSet {
    const TRACKS_GENERATION: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["status.replicas"];

    fn quantities(&self) -> Vec<&Quantity> {
        pod_spec(self)
            .map(pod::normalise::quantities)
            .unwrap_or_default()
    }

    /// Clears the fields that have their zero value, as Go's `omitempty` does.
    fn normalise(&mut self) {
        let spec = &mut self.spec;
        omit_empty(&mut spec.min_ready_seconds);
        pod::normalise::template(spec.template.get_or_insert_default());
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
        let spec = &mut self.spec;
        spec.replicas.get_or_insert(1);
        pod::defaults::template(spec.template.get_or_insert_default());
    }

    // These methods have the implementation that most kinds share.
    standard_methods!(
        prepare_create,
        prepare_update,
        prepare_status,
        increments_generation
    );

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let (spec, at) = (&self.spec, FieldPath::Root.child("spec"));
        errors.not_negative(&at.child("replicas"), i64::from(spec.replicas.unwrap_or(0)));
        errors.not_negative(
            &at.child("minReadySeconds"),
            i64::from(spec.min_ready_seconds.unwrap_or(0)),
        );
        template::validate(&mut errors, &spec.selector, spec.template.as_ref(), &at);
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = self.validate();
        let mut update_errors = ErrorList::new();
        update_errors.immutable(
            &FieldPath::Root.child("spec").child("selector"),
            &self.spec.selector,
            &old.spec.selector,
        );
        errors.extend(update_errors.into_errors());
        errors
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
                errors.invalid(
                    &at.child(name),
                    count,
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
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let Some(spec) = pod_spec(self) else {
            return Vec::new();
        };
        pod::warnings::of_spec(
            spec,
            &FieldPath::Root
                .child("spec")
                .child("template")
                .child("spec"),
        )
    }

    /// Returns the value of a field for a field selector.
    fn field(&self, path: &str) -> Option<String> {
        (path == "status.replicas").then(|| {
            self.status
                .as_ref()
                .map_or(0, |status| status.replicas)
                .to_string()
        })
    }
}

fn pod_spec(set: &ReplicaSet) -> Option<&PodSpec> {
    set.spec.template.as_ref()?.spec.as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const SETS: Typed<ReplicaSet> = Typed::NEW;
    /// The message of an empty list of errors.
    const NO_ERRORS: &str = "[]";

    fn replica_set(selector: Value) -> Box<dyn Object> {
        let mut object = SETS
            .from_value(json!({
                "metadata": {"name": "s", "namespace": "n"},
                "spec": {
                    "selector": selector,
                    "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}
                }
            }))
            .unwrap();
        SETS.apply_defaults(&mut *object);
        SETS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn the_selector_must_match_the_template_and_is_immutable() {
        let good = replica_set(json!({"matchLabels": {"app": "a"}}));
        assert_eq!(SETS.validate(&*good).message(), NO_ERRORS);
        assert_eq!(good.to_value()["spec"]["replicas"], json!(1));
        let other = replica_set(
            json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["b"]}]}),
        );
        assert!(
            SETS.validate(&*other)
                .message()
                .contains("`selector` does not match template `labels`")
        );
        assert!(
            SETS.validate_update(&*other, &*good)
                .message()
                .contains("field is immutable")
        );
    }
}
