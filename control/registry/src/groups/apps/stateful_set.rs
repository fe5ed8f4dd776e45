//! Defaults and validation of StatefulSets.
//!
//! Follows `pkg/registry/apps/statefulset/strategy.go`, `pkg/apis/apps/v1/defaults.go` and
//! `pkg/apis/apps/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::apps::v1::{
    RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec, StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, PodTemplateSpec, Volume};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use super::amount::{amount, at_most_100_percent, count_or_percent};
use crate::groups::core::pod;
use crate::groups::storage::claim;
use crate::strategy::{NameRule, Strategy, standard_methods};
use crate::validation::error_list::{
    ErrorList, FieldPath, default_if_empty, non_empty, omit_empty,
};
use crate::validation::labels;
use crate::validation::names;

impl Strategy for StatefulSet {
    // The name becomes part of each pod's hostname.
    const NAME: NameRule = NameRule::DnsLabel;
    const TRACKS_GENERATION: bool = true;

    fn quantities(&self) -> Vec<&Quantity> {
        let spec = &self.spec;
        let pod = spec
            .template
            .spec
            .iter()
            .flat_map(pod::normalise::quantities);
        let claims = spec.volume_claim_templates.iter().flatten();
        let claims = claims.filter_map(|template| template.spec.as_ref());
        pod.chain(claims.flat_map(claim::quantities)).collect()
    }

    /// Converts the object to the form that upstream stores.
    fn normalise(&mut self) {
        let spec = &mut self.spec;
        omit_empty(&mut spec.min_ready_seconds);
        omit_empty(&mut spec.pod_management_policy);
        omit_empty(&mut spec.update_strategy.get_or_insert_default().type_);
        spec.service_name.get_or_insert_default();
        pod::normalise::template(&mut spec.template);
        for template in spec.volume_claim_templates.iter_mut().flatten() {
            claim::normalise(template);
        }
        let status = self.status.get_or_insert_default();
        for count in [
            &mut status.ready_replicas,
            &mut status.current_replicas,
            &mut status.updated_replicas,
        ] {
            omit_empty(count);
        }
        omit_empty(&mut status.observed_generation);
        status.available_replicas.get_or_insert(0);
    }

    fn apply_defaults(&mut self) {
        let spec = &mut self.spec;
        default_if_empty(&mut spec.pod_management_policy, "OrderedReady");
        let strategy = spec.update_strategy.get_or_insert_default();
        if non_empty(&strategy.type_).is_none() {
            default_if_empty(&mut strategy.type_, "RollingUpdate");
            strategy.rolling_update.get_or_insert_default();
        }
        if strategy.type_.as_deref() == Some("RollingUpdate")
            && let Some(rolling) = &mut strategy.rolling_update
        {
            rolling.partition.get_or_insert(0);
            rolling.max_unavailable.get_or_insert(IntOrString::Int(1));
        }
        let retention = spec
            .persistent_volume_claim_retention_policy
            .get_or_insert_default();
        default_if_empty(&mut retention.when_deleted, "Retain");
        default_if_empty(&mut retention.when_scaled, "Retain");
        spec.replicas.get_or_insert(1);
        spec.revision_history_limit.get_or_insert(10);
        pod::defaults::template(&mut spec.template);
        for template in spec.volume_claim_templates.iter_mut().flatten() {
            claim::apply_defaults(template);
        }
    }

    fn prepare_create(&mut self) {
        self.status = Some(StatefulSetStatus {
            available_replicas: Some(0),
            ..StatefulSetStatus::default()
        });
    }

    // An update keeps the old status, and a status update keeps the old spec. Any change of the
    // spec increments the generation.
    standard_methods!(prepare_update, prepare_status, increments_generation);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let (spec, at) = (&self.spec, FieldPath::Root.child("spec"));
        validate_immutable_fields(&mut errors, spec, &at);
        let with_template = true;
        validate_spec(&mut errors, spec, with_template, &at);
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let (spec, before, at) = (&self.spec, &old.spec, FieldPath::Root.child("spec"));
        // The template is validated only if the old spec was valid, so that a stored invalid
        // StatefulSet can still be updated.
        let mut old_errors = ErrorList::new();
        validate_spec(&mut old_errors, before, true, &at);
        validate_spec(&mut errors, spec, old_errors.is_empty(), &at);
        // Copy the mutable fields into the old spec. Any remaining difference is forbidden.
        let mut allowed = before.clone();
        allowed.replicas = spec.replicas;
        allowed.ordinals.clone_from(&spec.ordinals);
        allowed.template.clone_from(&spec.template);
        allowed.update_strategy.clone_from(&spec.update_strategy);
        allowed.revision_history_limit = spec.revision_history_limit;
        allowed.min_ready_seconds = spec.min_ready_seconds;
        allowed
            .persistent_volume_claim_retention_policy
            .clone_from(&spec.persistent_volume_claim_retention_policy);
        if allowed != *spec {
            errors.forbidden(
                &at,
                "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden",
            );
        }
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("status");
        let status = self.status.clone().unwrap_or_default();
        errors.not_negative(&at.child("replicas"), i64::from(status.replicas));
        let ready = status.ready_replicas.unwrap_or(0);
        let available = status.available_replicas.unwrap_or(0);
        for (name, count) in [
            ("readyReplicas", ready),
            ("currentReplicas", status.current_replicas.unwrap_or(0)),
            ("updatedReplicas", status.updated_replicas.unwrap_or(0)),
            ("availableReplicas", available),
        ] {
            let at = at.child(name);
            errors.not_negative(&at, i64::from(count));
            if count > status.replicas {
                errors.invalid(&at, count, "cannot be greater than status.replicas");
            }
        }
        if available > ready {
            errors.invalid(
                &at.child("availableReplicas"),
                available,
                "cannot be greater than status.readyReplicas",
            );
        }
        errors.not_negative(
            &at.child("observedGeneration"),
            status.observed_generation.unwrap_or(0),
        );
        let collisions = |set: &Self| {
            set.status
                .as_ref()
                .and_then(|status| status.collision_count)
        };
        if collisions(old).is_some() && collisions(self) < collisions(old) {
            errors.invalid(
                &at.child("collisionCount"),
                json!(collisions(self).unwrap_or(0)),
                "cannot be decremented",
            );
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let spec = &self.spec;
        let at = FieldPath::Root.child("spec");
        let template_at = at.child("template");
        let mut warnings = match &spec.template.spec {
            Some(pod_spec) => pod::warnings::of_spec(pod_spec, &template_at.child("spec")),
            None => Vec::new(),
        };
        for (index, template) in spec.volume_claim_templates.iter().flatten().enumerate() {
            let at = format!("spec.volumeClaimTemplates[{index}].spec");
            warnings.extend(
                template
                    .spec
                    .as_ref()
                    .and_then(|spec| claim::fractional_size_warning(spec, &at)),
            );
        }
        if spec.revision_history_limit.is_some_and(|limit| limit < 0) {
            warnings.push("spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended".to_owned());
        }
        warnings
    }
}

/// Validates `serviceName` and the claim templates. They are immutable, so this runs only on
/// create.
fn validate_immutable_fields(errors: &mut ErrorList, spec: &StatefulSetSpec, at: &FieldPath) {
    if let Some(service) = non_empty(&spec.service_name) {
        errors.report_problems(&at.child("serviceName"), service, names::dns_label(service));
    }
    let at = at.child("volumeClaimTemplates");
    for (index, template) in spec.volume_claim_templates.iter().flatten().enumerate() {
        let wanted = template.spec.clone().unwrap_or_default();
        claim::validate_spec(errors, &wanted, &at.index(index).child("spec"));
    }
}

fn validate_spec(
    errors: &mut ErrorList,
    spec: &StatefulSetSpec,
    with_template: bool,
    at: &FieldPath,
) {
    let policy = spec.pod_management_policy.as_deref().unwrap_or_default();
    if !["OrderedReady", "Parallel"].contains(&policy) {
        errors.invalid(
            &at.child("podManagementPolicy"),
            policy,
            "must be 'OrderedReady' or 'Parallel'",
        );
    }
    validate_strategy(errors, spec, at);
    let retention = spec.persistent_volume_claim_retention_policy.clone();
    let retention = retention.unwrap_or_default();
    for (name, policy) in [
        ("whenDeleted", &retention.when_deleted),
        ("whenScaled", &retention.when_scaled),
    ] {
        let at = at.child("persistentVolumeClaimRetentionPolicy");
        errors.one_of(&at.child(name), policy.as_deref(), &["Retain", "Delete"]);
    }
    let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start);
    for (name, number) in [
        ("replicas", spec.replicas),
        ("minReadySeconds", spec.min_ready_seconds),
        ("ordinals.start", start),
    ] {
        errors.not_negative(&at.child(name), i64::from(number.unwrap_or(0)));
    }
    let selector_at = at.child("selector");
    let earlier_errors = errors.len();
    labels::validate_selector(errors, &spec.selector, &selector_at);
    if labels::is_empty(&spec.selector) {
        errors.invalid(
            &selector_at,
            json!(spec.selector),
            "empty selector is invalid for statefulset",
        );
    }
    let at = at.child("template");
    let template_labels = spec.template.metadata.as_ref();
    let template_labels = template_labels.and_then(|metadata| metadata.labels.as_ref());
    // Compare the labels only with a valid selector.
    if errors.len() == earlier_errors && !labels::selects(&spec.selector, template_labels) {
        errors.invalid(
            &at.child("metadata").child("labels"),
            json!(template_labels),
            "`selector` does not match template `labels`",
        );
    }
    if with_template {
        pod::spec::validate_template(errors, &effective_template(spec), &at);
    }
    let Some(pod) = &spec.template.spec else {
        return;
    };
    let at = at.child("spec");
    let policy = pod.restart_policy.as_deref().unwrap_or_default();
    if policy != "Always" {
        errors.not_supported(&at.child("restartPolicy"), policy, &["Always"]);
    }
    if pod.active_deadline_seconds.is_some() {
        errors.forbidden(
            &at.child("activeDeadlineSeconds"),
            "activeDeadlineSeconds in StatefulSet is not Supported",
        );
    }
}

fn validate_strategy(errors: &mut ErrorList, spec: &StatefulSetSpec, at: &FieldPath) {
    let strategy = spec.update_strategy.clone().unwrap_or_default();
    let at = at.child("updateStrategy");
    let rolling_at = at.child("rollingUpdate");
    match (strategy.type_.as_deref(), &strategy.rolling_update) {
        (Some("OnDelete"), Some(rolling)) => errors.invalid(
            &rolling_at,
            json!(rolling),
            "only allowed for updateStrategy 'RollingUpdate'",
        ),
        (Some("RollingUpdate"), Some(rolling)) => validate_rolling(errors, rolling, &rolling_at),
        (Some("OnDelete" | "RollingUpdate"), None) => {}
        _ => errors.invalid(
            &at,
            json!(strategy),
            "must be 'RollingUpdate' or 'OnDelete'",
        ),
    }
}

fn validate_rolling(
    errors: &mut ErrorList,
    rolling: &RollingUpdateStatefulSetStrategy,
    at: &FieldPath,
) {
    errors.not_negative(
        &at.child("partition"),
        i64::from(rolling.partition.unwrap_or(0)),
    );
    let Some(unavailable) = &rolling.max_unavailable else {
        return;
    };
    let at = at.child("maxUnavailable");
    count_or_percent(errors, unavailable, &at);
    // This rejects both `0` and `"0%"`.
    if amount(unavailable) == Some(0) {
        errors.invalid(&at, json!(unavailable), "cannot be 0");
    }
    at_most_100_percent(errors, unavailable, &at);
}

/// Returns the template as the controller will use it: with a volume for each claim template, and
/// without `hostname` and `subdomain`, which the controller overwrites.
fn effective_template(spec: &StatefulSetSpec) -> PodTemplateSpec {
    let mut template = spec.template.clone();
    let Some(pod) = &mut template.spec else {
        return template;
    };
    (pod.hostname, pod.subdomain) = (None, None);
    let claims = spec.volume_claim_templates.iter().flatten();
    let claims: Vec<&str> = claims
        .filter_map(|claim| claim.metadata.name.as_deref())
        .collect();
    if claims.is_empty() {
        return template;
    }
    let volumes = pod.volumes.get_or_insert_default();
    volumes.retain(|volume| !claims.contains(&volume.name.as_str()));
    volumes.extend(claims.into_iter().map(|name| Volume {
        name: name.to_owned(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: name.to_owned(),
            read_only: None,
        }),
        ..Volume::default()
    }));
    template
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const SETS: Typed<StatefulSet> = Typed::NEW;

    fn set(more: Value) -> Box<dyn Object> {
        let mut spec = json!({
            "serviceName": "s",
            "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "x:1", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]
        });
        let members = spec.as_object_mut().unwrap();
        members.extend(more.as_object().unwrap().clone());
        let mut object = SETS
            .from_value(json!({"metadata": {"name": "s", "namespace": "n"}, "spec": spec}))
            .unwrap();
        SETS.apply_defaults(&mut *object);
        SETS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn a_new_stateful_set_is_validated() {
        let rolling = |rolling: Value| json!({"updateStrategy": {"rollingUpdate": rolling}});
        for (spec, want) in [
            (json!({}), "[]"),
            (json!({"updateStrategy": {"type": "OnDelete"}}), "[]"),
            (
                rolling(json!({"maxUnavailable": "30%", "partition": 2})),
                "[]",
            ),
            (
                rolling(json!({"maxUnavailable": 0})),
                "spec.updateStrategy.rollingUpdate.maxUnavailable: Invalid value: 0: cannot be 0",
            ),
            (
                json!({"updateStrategy": {"type": "OnDelete", "rollingUpdate": {}}}),
                "only allowed for updateStrategy 'RollingUpdate'",
            ),
            (
                json!({"podManagementPolicy": "Any"}),
                "spec.podManagementPolicy: Invalid value: \"Any\": must be 'OrderedReady' or 'Parallel'",
            ),
            (
                json!({"selector": {}}),
                "spec.selector: Invalid value: {}: empty selector is invalid for statefulset",
            ),
            (
                json!({"selector": {"matchLabels": {"app": "b"}}}),
                "`selector` does not match template `labels`",
            ),
            (
                json!({"ordinals": {"start": -1}}),
                "spec.ordinals.start: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Keep"}}),
                "spec.persistentVolumeClaimRetentionPolicy.whenScaled: Unsupported value: \"Keep\": supported values: \"Delete\", \"Retain\"",
            ),
            (
                json!({"volumeClaimTemplates": []}),
                "spec.template.spec.containers[0].volumeMounts[0].name: Not found: \"data\"",
            ),
            (
                json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"resources": {"requests": {"storage": "1Gi"}}}}]}),
                "spec.volumeClaimTemplates[0].spec.accessModes: Required value",
            ),
        ] {
            let message = SETS.validate(&*set(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
            assert!(want != "[]" || message == "[]", "{spec}: {message}");
        }
    }

    #[test]
    fn only_the_mutable_fields_may_be_updated() {
        let old = set(json!({}));
        for (spec, allowed) in [
            (
                json!({"replicas": 3, "ordinals": {"start": 1}, "minReadySeconds": 3}),
                true,
            ),
            (json!({"updateStrategy": {"type": "OnDelete"}}), true),
            (json!({"serviceName": "t"}), false),
            (json!({"podManagementPolicy": "Parallel"}), false),
        ] {
            let message = SETS.validate_update(&*set(spec.clone()), &*old).message();
            assert_eq!(message == "[]", allowed, "{spec}: {message}");
            assert!(
                allowed || message.contains("updates to statefulset spec for fields other than")
            );
        }
    }
}
