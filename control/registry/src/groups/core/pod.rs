//! The registry strategy of pods: how a pod is prepared and validated on each kind of write. The
//! submodules have the defaults and validation, which also apply to the pod templates of workloads.
//!
//! Follows `pkg/registry/core/pod/strategy.go`.

pub mod container;
pub mod defaults;
pub mod env;
pub mod ephemeral;
pub mod image;
pub mod label_keys;
pub mod normalise;
pub mod placement;
mod pod_level;
pub mod probe;
pub mod references;
pub mod resize;
mod security;
pub mod spec;
pub mod status;
pub mod update;
pub mod volume;
pub mod warnings;

use caravel_api::FieldErrors;
use caravel_pod::qos;
use caravel_pod::status::is_terminal;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::strategy::{Grace, Strategy, Subresource, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};

const DEFAULT_GRACE_SECONDS: i64 = 30;

impl Strategy for Pod {
    const RETURN_DELETED_OBJECT: bool = true;
    const TRACKS_GENERATION: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] = &[
        "spec.hostNetwork",
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.schedulerName",
        "spec.serviceAccountName",
        "status.nominatedNodeName",
        "status.phase",
        "status.podIP",
        "status.podIPs",
    ];
    const SUBRESOURCES: &'static [Subresource<Self>] = &[
        Subresource {
            name: "ephemeralcontainers",
            prepare: ephemeral::prepare,
            validate: ephemeral::validate,
        },
        Subresource {
            name: "resize",
            prepare: resize::prepare,
            validate: resize::validate,
        },
        Subresource {
            name: "eviction",
            prepare: |pod, _| *pod = caravel_pod::status::evicted(pod, caravel_api::time::now()),
            validate: |_, _| FieldErrors::new(),
        },
    ];

    fn normalise(&mut self) {
        normalise::pod(self);
    }

    fn quantities(&self) -> Vec<&Quantity> {
        self.spec
            .as_ref()
            .map(normalise::quantities)
            .unwrap_or_default()
    }

    fn apply_defaults(&mut self) {
        defaults::pod(self);
    }

    fn prepare_create(&mut self) {
        // Merge `matchLabelKeys` and `mismatchLabelKeys` into the pod's label selectors.
        label_keys::apply(self);
        let spec = self.spec.get_or_insert_default();
        pod_level::default_requests_without_limit(spec);
        let conditions = has_scheduling_gates(spec).then(|| {
            vec![PodCondition {
                type_: "PodScheduled".to_owned(),
                status: "False".to_owned(),
                reason: Some("SchedulingGated".to_owned()),
                message: Some("Scheduling is blocked due to non-empty scheduling gates".to_owned()),
                last_transition_time: self.metadata.creation_timestamp.clone(),
                ..PodCondition::default()
            }]
        });
        self.status = Some(PodStatus {
            phase: Some("Pending".to_owned()),
            qos_class: Some(qos::class(spec).to_owned()),
            conditions,
            ..PodStatus::default()
        });
    }

    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        // A client may send its original manifest again, in which `matchLabelKeys` is not merged
        // yet.
        label_keys::merge_if_unchanged(self, old);
        if let (Some(new), Some(old)) = (&mut self.spec, &old.spec) {
            new.ephemeral_containers
                .clone_from(&old.ephemeral_containers);
        }
    }

    fn prepare_status(&mut self, old: &Self) {
        if self.spec != old.spec {
            self.spec.clone_from(&old.spec);
        }
        self.metadata
            .owner_references
            .clone_from(&old.metadata.owner_references);
        let status = self.status.get_or_insert_default();
        status::keep_observed_generations(status, old);
        if non_empty(&status.qos_class).is_none() {
            status.qos_class = old
                .status
                .as_ref()
                .and_then(|status| status.qos_class.clone());
        }
    }

    // Any change of the spec increments the generation.
    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_pod(&mut errors, self);
        let at = FieldPath::Root.child("spec");
        let spec = spec_of(self);
        if spec
            .ephemeral_containers
            .as_ref()
            .is_some_and(|list| !list.is_empty())
        {
            errors.forbidden(&at.child("ephemeralContainers"), "cannot be set on create");
        }
        references::validate(&mut errors, spec, &at);
        if non_empty(&spec.node_name).is_some() && has_scheduling_gates(spec) {
            errors.forbidden(
                &at.child("nodeName"),
                "cannot be set until all schedulingGates have been cleared",
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_pod(&mut errors, self);
        update::validate(&mut errors, self, old);
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        update::annotations(&mut errors, self, old);
        status::validate(&mut errors, self, old);
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        warnings::of_spec(spec_of(self), &FieldPath::Root.child("spec"))
    }

    /// A pod that is unscheduled or has terminated is deleted without a grace period.
    fn grace(&self, requested: Option<i64>) -> Grace {
        let spec = spec_of(self);
        if non_empty(&spec.node_name).is_none() || is_terminal(self) {
            return Grace::Immediate;
        }
        match requested
            .or(spec.termination_grace_period_seconds)
            .unwrap_or(DEFAULT_GRACE_SECONDS)
        {
            0 => Grace::Immediate,
            negative if negative < 0 => Grace::After(1),
            seconds => Grace::After(seconds),
        }
    }

    fn field(&self, path: &str) -> Option<String> {
        let spec = spec_of(self);
        let status = self.status.as_ref();
        let value = match path {
            "spec.nodeName" => spec.node_name.clone(),
            "spec.restartPolicy" => spec.restart_policy.clone(),
            "spec.schedulerName" => spec.scheduler_name.clone(),
            "spec.serviceAccountName" => spec.service_account_name.clone(),
            "spec.hostNetwork" => Some(spec.host_network.unwrap_or(false).to_string()),
            "status.phase" => status.and_then(|status| status.phase.clone()),
            "status.podIP" => status.and_then(|status| status.pod_ip.clone()),
            // A field selector compares one value, so this selects by the primary IP.
            "status.podIPs" => status.and_then(|status| status.pod_ip.clone()),
            "status.nominatedNodeName" => {
                status.and_then(|status| status.nominated_node_name.clone())
            }
            _ => return None,
        };
        Some(value.unwrap_or_default())
    }
}

fn spec_of(pod: &Pod) -> &PodSpec {
    static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
    pod.spec.as_ref().unwrap_or(&EMPTY)
}

fn has_scheduling_gates(spec: &PodSpec) -> bool {
    spec.scheduling_gates
        .as_ref()
        .is_some_and(|gates| !gates.is_empty())
}

/// Runs the checks that apply to both create and update.
fn validate_pod(errors: &mut ErrorList, pod: &Pod) {
    let spec = spec_of(pod);
    if let Some(annotations) = &pod.metadata.annotations {
        spec::validate_annotations(
            errors,
            annotations,
            spec,
            &FieldPath::Root.child("metadata").child("annotations"),
        );
    }
    let at = FieldPath::Root.child("spec");
    spec::validate(errors, spec, spec::Holder::Pod, &at);
    require_image_volume_references(errors, spec, &at);
    if non_empty(&spec.service_account_name).is_none() {
        forbid_token_volumes(errors, spec, &at);
    }
    forbid_whitespace_in_images(errors, spec, &at);
}

fn require_image_volume_references(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    for (index, volume) in spec.volumes.iter().flatten().enumerate() {
        if volume
            .image
            .as_ref()
            .is_some_and(|image| non_empty(&image.reference).is_none())
        {
            errors.required(
                &at.child("volumes").index(index).child("image.reference"),
                "",
            );
        }
    }
}

fn forbid_token_volumes(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    for (index, volume) in spec.volumes.iter().flatten().enumerate() {
        let sources = volume
            .projected
            .iter()
            .flat_map(|projected| projected.sources.iter().flatten());
        for (source_index, source) in sources.enumerate() {
            if source.service_account_token.is_some() {
                errors.forbidden(
                    &at.child("volumes")
                        .index(index)
                        .child("projected")
                        .child("sources")
                        .index(source_index)
                        .child("serviceAccountToken"),
                    "must not be specified when serviceAccountName is not set",
                );
            }
        }
    }
}

fn forbid_whitespace_in_images(errors: &mut ErrorList, spec: &PodSpec, at: &FieldPath) {
    for (list, containers) in [
        ("containers", spec.containers.as_slice()),
        (
            "initContainers",
            spec.init_containers.as_deref().unwrap_or_default(),
        ),
    ] {
        for (index, container) in containers.iter().enumerate() {
            container::forbid_image_whitespace(
                errors,
                container.image.as_deref(),
                &at.child(list).index(index),
            );
        }
    }
}

#[cfg(test)]
mod tests;
