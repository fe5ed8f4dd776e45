//! Defaults and validation of ResourceClaims and ResourceClaimTemplates. The module `allocation`
//! validates a claim's status.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::resource::v1::{
    DeviceRequest, DeviceSelector, DeviceToleration, ResourceClaim, ResourceClaimSpec,
    ResourceClaimTemplate,
};

use super::fields::{self, LIST_MAX};
use super::{allocation, taint};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, omit_empty};
use crate::{meta, validation::labels, validation::names};

const MAX_SUBREQUESTS: usize = 8;
const MAX_TOLERATIONS: usize = 16;
const EXACTLY_OR_FIRST_AVAILABLE: &str = "exactly one of `exactly` or `firstAvailable` is required";

impl Strategy for ResourceClaim {
    const RETURN_DELETED_OBJECT: bool = true;
    const QUANTITIES_BY_SCHEMA: bool = true;

    fn apply_defaults(&mut self) {
        default_spec(self.spec.get_or_insert_default());
        if let Some(allocation) = &mut self.status.get_or_insert_default().allocation {
            let results = allocation
                .devices
                .get_or_insert_default()
                .results
                .iter_mut();
            let tolerations = results.flatten().flat_map(|result| &mut result.tolerations);
            for toleration in tolerations.flatten() {
                default_if_empty(&mut toleration.operator, "Equal");
            }
        }
    }

    standard_methods!(prepare_create, prepare_update);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        crate::meta::reset_for_status_update(&mut self.metadata, &old.metadata);
        // Drop the status of the devices that this update deallocates.
        allocation::drop_deallocated(self, old);
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(
            &mut errors,
            self.spec.as_ref(),
            &FieldPath::Root.child("spec"),
        );
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(&FieldPath::Root.child("spec"), &self.spec, &old.spec);
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let requests = request_names(self.spec.as_ref());
        allocation::validate(self, old, &requests)
    }
}

impl Strategy for ResourceClaimTemplate {
    const RETURN_DELETED_OBJECT: bool = true;
    const QUANTITIES_BY_SCHEMA: bool = true;

    fn apply_defaults(&mut self) {
        let template = self.spec.get_or_insert_default();
        template.metadata.get_or_insert_default();
        default_spec(template.spec.get_or_insert_default());
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let template = self.spec.clone().unwrap_or_default();
        validate_spec(&mut errors, template.spec.as_ref(), &at.child("spec"));
        let (mut metadata, at) = (template.metadata.unwrap_or_default(), at.child("metadata"));
        labels::validate(
            &mut errors,
            &metadata.labels.take().unwrap_or_default(),
            &at.child("labels"),
        );
        meta::annotations(
            &mut errors,
            &metadata.annotations.take().unwrap_or_default(),
            &at.child("annotations"),
        );
        if metadata != Default::default() {
            errors.forbidden(&at, "only labels and annotations may be set");
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(&FieldPath::Root.child("spec"), &self.spec, &old.spec);
        errors.into_errors()
    }
}

fn default_spec(spec: &mut ResourceClaimSpec) {
    for request in spec
        .devices
        .get_or_insert_default()
        .requests
        .iter_mut()
        .flatten()
    {
        let exact = request.exactly.iter_mut();
        let exact = exact.map(|exact| {
            (
                &mut exact.allocation_mode,
                &mut exact.count,
                &mut exact.tolerations,
            )
        });
        let subrequests = request.first_available.iter_mut().flatten();
        let subrequests = subrequests.map(|subrequest| {
            (
                &mut subrequest.allocation_mode,
                &mut subrequest.count,
                &mut subrequest.tolerations,
            )
        });
        for (mode, count, tolerations) in exact.chain(subrequests) {
            default_if_empty(mode, "ExactCount");
            omit_empty(count);
            if mode.as_deref() == Some("ExactCount") {
                count.get_or_insert(1);
            }
            for toleration in tolerations.iter_mut().flatten() {
                default_if_empty(&mut toleration.operator, "Equal");
            }
        }
    }
}

/// Returns the names by which other fields can refer to the claim's requests: `request` and
/// `request/subrequest`.
fn request_names(spec: Option<&ResourceClaimSpec>) -> BTreeSet<String> {
    let devices = spec.and_then(|spec| spec.devices.as_ref());
    let mut names = BTreeSet::new();
    for request in devices
        .into_iter()
        .flat_map(|devices| devices.requests.iter().flatten())
        .take(LIST_MAX)
    {
        let subrequests = request.first_available.iter().flatten().take(LIST_MAX);
        names.extend(subrequests.map(|subrequest| format!("{}/{}", request.name, subrequest.name)));
        names.insert(request.name.clone());
    }
    names
}

fn validate_spec(errors: &mut ErrorList, spec: Option<&ResourceClaimSpec>, at: &FieldPath) {
    let Some(devices) = spec.and_then(|spec| spec.devices.as_ref()) else {
        return;
    };
    let (known_requests, at) = (request_names(spec), at.child("devices"));
    errors.no_duplicates(
        &at.child("requests"),
        devices
            .requests
            .iter()
            .flatten()
            .map(|request| &request.name),
    );
    errors.validate_bounded_list(
        &at.child("requests"),
        &devices.requests,
        LIST_MAX,
        validate_request,
    );
    errors.validate_bounded_list(
        &at.child("constraints"),
        &devices.constraints,
        LIST_MAX,
        |errors, constraint, at| {
            allocation::references(errors, &constraint.requests, &known_requests, at);
            let (field, name) = match (&constraint.match_attribute, &constraint.distinct_attribute)
            {
                (Some(name), None) => ("matchAttribute", name),
                (None, Some(name)) => ("distinctAttribute", name),
                _ => {
                    return errors.required(
                        at,
                        r#"exactly one of "matchAttribute" or "distinctAttribute" is required"#,
                    );
                }
            };
            fields::attribute_name(errors, name, &at.child(field));
            if !name.contains('/') {
                errors.invalid(
                    &at.child(field),
                    name.as_str(),
                    "a fully qualified name must be a domain and a name separated by a slash",
                );
            }
        },
    );
    errors.validate_bounded_list(
        &at.child("config"),
        &devices.config,
        LIST_MAX,
        |errors, config, at| {
            allocation::references(errors, &config.requests, &known_requests, at);
            fields::opaque(errors, config.opaque.as_ref(), at);
        },
    );
}

fn validate_request(errors: &mut ErrorList, request: &DeviceRequest, at: &FieldPath) {
    errors.report_problems(
        &at.child("name"),
        &request.name,
        names::dns_label(&request.name),
    );
    match (&request.exactly, &request.first_available) {
        (None, None) => errors.required(at, EXACTLY_OR_FIRST_AVAILABLE),
        (Some(_), Some(_)) => errors.invalid_without_value(
            at,
            format!("{EXACTLY_OR_FIRST_AVAILABLE}, but multiple fields are set"),
        ),
        (Some(exact), None) => {
            let at = at.child("exactly");
            validate_device_selection(
                errors,
                &exact.device_class_name,
                &exact.selectors,
                &exact.tolerations,
                &at,
            );
            validate_count(errors, exact.allocation_mode.as_deref(), exact.count, &at);
        }
        (None, Some(_)) => {
            let subrequests = &request.first_available;
            let at = at.child("firstAvailable");
            errors.no_duplicates(
                &at,
                subrequests
                    .iter()
                    .flatten()
                    .map(|subrequest| &subrequest.name),
            );
            errors.validate_bounded_list(
                &at,
                subrequests,
                MAX_SUBREQUESTS,
                |errors, subrequest, at| {
                    errors.report_problems(
                        &at.child("name"),
                        &subrequest.name,
                        names::dns_label(&subrequest.name),
                    );
                    validate_device_selection(
                        errors,
                        &subrequest.device_class_name,
                        &subrequest.selectors,
                        &subrequest.tolerations,
                        at,
                    );
                    validate_count(
                        errors,
                        subrequest.allocation_mode.as_deref(),
                        subrequest.count,
                        at,
                    );
                },
            );
        }
    }
}

fn validate_device_selection(
    errors: &mut ErrorList,
    class: &str,
    selectors: &Option<Vec<DeviceSelector>>,
    tolerations: &Option<Vec<DeviceToleration>>,
    at: &FieldPath,
) {
    errors.required_name(&at.child("deviceClassName"), class, names::dns_subdomain);
    fields::selectors(errors, selectors, at);
    errors.validate_bounded_list(
        &at.child("tolerations"),
        tolerations,
        MAX_TOLERATIONS,
        taint::toleration,
    );
}

fn validate_count(errors: &mut ErrorList, mode: Option<&str>, count: Option<i64>, at: &FieldPath) {
    errors.one_of(&at.child("allocationMode"), mode, &["All", "ExactCount"]);
    match (mode, count) {
        (Some("All"), Some(count)) => errors.invalid(
            &at.child("count"),
            count,
            "must not be specified when allocationMode is 'All'",
        ),
        (_, Some(count)) if count < 0 => {
            errors.invalid(&at.child("count"), count, "must be greater than zero")
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the kind of write, a JSON merge patch of `base`, and a part
    // of the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn claims_are_validated() {
        let base = json!({"metadata": {"name": "a", "namespace": "n"}, "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}}});
        assert_errors("ResourceClaim", &base, &[
            (Update, json!({"spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "count": 1}}]}}}), ""),
            (Update, json!({"spec": {"devices": {"requests": null}}}), "immutable"),
            (Create, json!({"spec": {"devices": {"requests": [{"name": "r"}]}}}), "exactly one of"),
            (Create, json!({"spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "All", "count": 2}}]}}}), "count: Invalid"),
            (Create, json!({"spec": {"devices": {"constraints": [{"requests": ["x"], "matchAttribute": "e.com/numa"}]}}}), "name of a request"),
            (Status, json!({"status": {"allocation": {"devices": {"results": [{"request": "r", "driver": "d", "pool": "p", "device": "x"}]}}}}), ""),
            (Status, json!({"status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}}), "reservedFor: Forbidden"),
            (Status, json!({"status": {"devices": [{"driver": "d", "pool": "p", "device": "x"}]}}), "must be an allocated device"),
        ]);
    }

    #[test]
    #[rustfmt::skip]
    fn templates_are_validated() {
        let base = json!({"metadata": {"name": "a", "namespace": "n"}});
        assert_errors("ResourceClaimTemplate", &base, &[
            (Create, json!({"spec": {"metadata": {"labels": {"a": "b"}}}}), ""),
            (Create, json!({"spec": {"metadata": {"name": "x"}}}), "only labels and annotations"),
            (Update, json!({"spec": {"metadata": {"labels": {"a": "b"}}}}), "immutable"),
        ]);
    }
}
