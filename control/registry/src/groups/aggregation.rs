//! Defaults and validation of APIServices. A Local APIService has no backing Service, because the
//! API server serves its group itself. Follows
//! `kube-aggregator/pkg/apis/apiregistration/validation`.

use caravel_api::{FieldErrors, kinds, time};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceCondition, ServiceReference,
};
use serde_json::{Value, json};

use crate::resource::{Resource, Typed};
use crate::strategy::{NameRule, Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty, omit_empty};
use crate::validation::names;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[&Typed::<APIService>::NEW];

/// The label of the Local APIServices that the API server creates and maintains.
pub const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Whether this is a Local APIService that the API server maintains.
pub fn is_managed(api: &APIService) -> bool {
    service(api).is_none() && has_managed_label(api)
}

pub fn has_managed_label(api: &APIService) -> bool {
    let labels = api.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(MANAGED))
}

/// Removes the label [`MANAGED`]. Backup tools skip an APIService that has it, so an add-on's
/// APIService must not inherit the label from the Local one that it replaces.
pub fn remove_managed_label(api: &mut APIService) {
    let Some(labels) = &mut api.metadata.labels else {
        return;
    };
    let had_label = labels.remove(MANAGED).is_some();
    if had_label && labels.is_empty() {
        api.metadata.labels = None;
    }
}

/// Clears the API server's field ownership when an add-on applies its own APIService over a Local
/// one, so that the apply causes no conflict.
pub fn release_api_server_fields(live: &mut Value, applied: &Value) {
    if !applied["spec"]["service"].is_object() {
        return;
    }
    let entries = live.pointer_mut("/metadata/managedFields");
    for entry in entries.and_then(Value::as_array_mut).into_iter().flatten() {
        if entry["manager"] == "kube-apiserver" && entry["subresource"].is_null() {
            entry["fieldsV1"] = json!({});
        }
    }
}

impl Strategy for APIService {
    const NAME: NameRule = NameRule::PathSegment;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn normalise(&mut self) {
        if let Some(spec) = &mut self.spec {
            // Clear the fields that have their zero value, as Go's `omitempty` does.
            omit_empty(&mut spec.group);
            omit_empty(&mut spec.ca_bundle);
            omit_empty(&mut spec.insecure_skip_tls_verify);
        }
    }

    fn apply_defaults(&mut self) {
        if let Some(service) = &mut self.spec.get_or_insert_default().service {
            service.port.get_or_insert(443);
        }
    }

    fn prepare_create(&mut self) {
        reset_status(self);
    }

    /// Resets the status if the backing Service changes, because the old availability no longer
    /// applies.
    fn prepare_update(&mut self, old: &Self) {
        if is_managed(old) && service(self).is_some() {
            remove_managed_label(self);
        }
        if service(self) == service(old) {
            self.status.clone_from(&old.status);
        } else {
            reset_status(self);
        }
    }

    // An update of the status keeps the old spec.
    standard_methods!(prepare_status);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let spec_path = FieldPath::Root.child("spec");
        let spec = self.spec.clone().unwrap_or_default();
        let (group, version) = group_version(self);
        let name = format!("{version}.{group}");
        if self.metadata.name.as_ref() != Some(&name) {
            errors.invalid(
                &FieldPath::Root.child("metadata").child("name"),
                self.metadata.name.clone(),
                format!("must be `spec.version+\".\"+spec.group`: {name:?}"),
            );
        }
        let is_core_group = (group, version) == ("", "v1");
        if !is_core_group {
            errors.report_problems(
                &spec_path.child("group"),
                group,
                names::dns_subdomain(group),
            );
        }
        errors.report_problems(
            &spec_path.child("version"),
            version,
            names::dns_label(version),
        );
        for (field, priority, max) in [
            ("groupPriorityMinimum", spec.group_priority_minimum, 20000),
            ("versionPriority", spec.version_priority, 1000),
        ] {
            if !(1..=max).contains(&priority) {
                errors.invalid(
                    &spec_path.child(field),
                    priority,
                    format!("must be positive and less than {max}"),
                );
            }
        }
        // `normalise` has cleared `insecureSkipTLSVerify` if it was false.
        let (has_ca_bundle, skips_verification) = (
            spec.ca_bundle.is_some(),
            spec.insecure_skip_tls_verify.is_some(),
        );
        if has_ca_bundle && skips_verification {
            errors.invalid(
                &spec_path.child("insecureSkipTLSVerify"),
                true,
                "may not be true if caBundle is present",
            );
        }
        let service_path = spec_path.child("service");
        match &spec.service {
            None if has_ca_bundle || skips_verification => errors.required(
                &service_path,
                "local APIs have no caBundle and no insecureSkipTLSVerify",
            ),
            None => {}
            Some(reference) => {
                validate_service_reference(reference, &service_path, &mut errors);
                if kinds::group_versions().contains(&(group, version)) {
                    errors.forbidden(
                        &service_path,
                        "the built-in kinds cannot be served by another server",
                    );
                }
            }
        }
        errors.into_errors()
    }
}

/// Gives the APIService the status of a new one.
fn reset_status(api: &mut APIService) {
    api.status = Some(Default::default());
    if service(api).is_none() {
        set_available(api, true, "Local", "Local APIServices are always available");
    }
}

fn validate_service_reference(
    reference: &ServiceReference,
    path: &FieldPath,
    errors: &mut ErrorList,
) {
    for (field, value) in [
        ("namespace", &reference.namespace),
        ("name", &reference.name),
    ] {
        match non_empty(value) {
            Some(value) => {
                errors.report_problems(&path.child(field), value, names::dns_label(value))
            }
            None => errors.required(&path.child(field), ""),
        }
    }
    if let Some(port) = reference.port.filter(|port| !(1..=65535).contains(port)) {
        errors.invalid(&path.child("port"), port, names::inclusive_range(1, 65535));
    }
}

pub fn group_version(api: &APIService) -> (&str, &str) {
    api.spec.as_ref().map_or(("", ""), |spec| {
        (
            spec.group.as_deref().unwrap_or_default(),
            spec.version.as_deref().unwrap_or_default(),
        )
    })
}

/// Returns the backing Service, or `None` for a Local APIService.
pub fn service(api: &APIService) -> Option<&ServiceReference> {
    api.spec.as_ref()?.service.as_ref()
}

pub fn available(api: &APIService) -> Option<&APIServiceCondition> {
    api.status
        .as_ref()?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == "Available")
}

pub fn set_available(api: &mut APIService, is_available: bool, reason: &str, message: &str) {
    let status = if is_available { "True" } else { "False" };
    let since = available(api)
        .filter(|old| old.status == status)
        .and_then(|old| old.last_transition_time.clone());
    api.status.get_or_insert_default().conditions = Some(vec![APIServiceCondition {
        type_: "Available".into(),
        status: status.into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_transition_time: since.or_else(|| Some(time::time(time::now()))),
    }]);
}
