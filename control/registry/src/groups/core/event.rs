//! The strategy for Events of the core API group. Events of `events.k8s.io` are stored in this form
//! too.
//!
//! Follows `pkg/registry/core/event` and `pkg/apis/core/validation/events.go`.

use caravel_api::{FieldErrors, ObjectMetaExt};
use k8s_openapi::api::core::v1::Event;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty, omit_empty};
use crate::validation::names;

const TEXT_MAX: usize = 128;
const NOTE_MAX: usize = 1024;

impl Strategy for Event {
    const ALLOW_CREATE_ON_UPDATE: bool = true;
    const ALLOW_UNQUALIFIED_FINALIZERS: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] = &[
        "action",
        "involvedObject.apiVersion",
        "involvedObject.fieldPath",
        "involvedObject.kind",
        "involvedObject.name",
        "involvedObject.namespace",
        "involvedObject.resourceVersion",
        "involvedObject.uid",
        "reason",
        "reportingComponent",
        "source",
        "type",
    ];

    fn normalise(&mut self) {
        omit_empty(&mut self.count);
        for text_field in [
            &mut self.message,
            &mut self.reason,
            &mut self.type_,
            &mut self.action,
        ] {
            omit_empty(text_field);
        }
    }

    fn validate(&self) -> FieldErrors {
        validate(self, FieldNames::CORE)
    }

    fn field(&self, path: &str) -> Option<String> {
        field(self, path)
    }
}

/// The names of an Event's fields in the request's API group, for error messages.
#[derive(Clone, Copy)]
pub struct FieldNames {
    pub object: &'static str,
    pub controller: &'static str,
    pub note: &'static str,
}

impl FieldNames {
    pub const CORE: FieldNames = FieldNames {
        object: "involvedObject",
        controller: "reportingComponent",
        note: "message",
    };
    pub const EVENTS: FieldNames = FieldNames {
        object: "regarding",
        controller: "reportingController",
        note: "note",
    };
}

/// The value of a selectable field.
pub fn field(event: &Event, path: &str) -> Option<String> {
    let object = &event.involved_object;
    let value = match path {
        "involvedObject.kind" => &object.kind,
        "involvedObject.namespace" => &object.namespace,
        "involvedObject.name" => &object.name,
        "involvedObject.uid" => &object.uid,
        "involvedObject.apiVersion" => &object.api_version,
        "involvedObject.resourceVersion" => &object.resource_version,
        "involvedObject.fieldPath" => &object.field_path,
        "reason" => &event.reason,
        "action" => &event.action,
        "type" => &event.type_,
        "reportingComponent" => &event.reporting_component,
        "source" => {
            let component = event
                .source
                .as_ref()
                .and_then(|source| source.component.clone())
                .filter(|component| !component.is_empty());
            return Some(
                component
                    .or_else(|| event.reporting_component.clone())
                    .unwrap_or_default(),
            );
        }
        _ => return None,
    };
    Some(value.clone().unwrap_or_default())
}

/// Validates an Event. Only new-style Events, which have an `eventTime`, are checked in full.
pub fn validate(event: &Event, field_names: FieldNames) -> FieldErrors {
    let mut errors = ErrorList::new();
    let namespace = event.metadata.namespace();
    let object_namespace = event
        .involved_object
        .namespace
        .as_deref()
        .unwrap_or_default();
    let object_at = FieldPath::Root.child(field_names.object);
    let at = object_at.child("namespace");
    if object_namespace.is_empty() {
        // An Event about a cluster-scoped object must be in `default` or `kube-system`.
        if !matches!(namespace, "default" | "kube-system") {
            errors.invalid(&at, object_namespace, "does not match event.namespace");
        }
    } else if object_namespace != namespace && event.event_time.is_none() {
        errors.invalid(&at, object_namespace, "does not match event.namespace");
    }
    if event.event_time.is_none() {
        return errors.into_errors();
    }
    let controller_at = FieldPath::Root.child(field_names.controller);
    match non_empty(&event.reporting_component) {
        None => errors.required(&controller_at, ""),
        Some(name) => errors.report_problems(&controller_at, name, names::qualified_name(name)),
    }
    for (name, value) in [
        ("reportingInstance", &event.reporting_instance),
        ("action", &event.action),
        ("reason", &event.reason),
    ] {
        let at = FieldPath::Root.child(name);
        match non_empty(value) {
            None => errors.required(&at, ""),
            Some(value) if value.len() > TEXT_MAX => errors.invalid(
                &at,
                value,
                format!("can have at most {TEXT_MAX} characters"),
            ),
            Some(_) => {}
        }
    }
    if event
        .message
        .as_ref()
        .is_some_and(|message| message.len() > NOTE_MAX)
    {
        errors.invalid(
            &FieldPath::Root.child(field_names.note),
            "",
            format!("can have at most {NOTE_MAX} characters"),
        );
    }
    errors.into_errors()
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use serde_json::json;

    #[test]
    fn events() {
        for (event, want) in [
            (
                json!({"metadata": {"namespace": "a"}, "involvedObject": {"namespace": "a"}}),
                "[]",
            ),
            (
                json!({"metadata": {"namespace": "default"}, "involvedObject": {"kind": "Node"}}),
                "[]",
            ),
            (
                json!({"metadata": {"namespace": "a"}, "involvedObject": {"namespace": "b"}}),
                "involvedObject.namespace: Invalid value: \"b\": does not match event.namespace",
            ),
            (
                json!({"metadata": {"namespace": "a"}, "involvedObject": {"namespace": "a"}, "eventTime": "2020-01-01T00:00:00.000000Z"}),
                "[reportingComponent: Required value, reportingInstance: Required value, action: Required value, reason: Required value]",
            ),
        ] {
            let event: Event = serde_json::from_value(event).unwrap();
            assert_eq!(event.validate().message(), want);
        }
    }
}
