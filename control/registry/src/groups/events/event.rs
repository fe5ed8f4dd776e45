//! Events of `events.k8s.io/v1`. They are converted to and from core Events, which have other field
//! names and are the stored form.
//!
//! Follows `pkg/apis/events/v1/conversion.go` and `pkg/apis/core/validation/events.go`.

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::events::v1::{Event, EventSeries};

use crate::groups::core::event::{self, FieldNames};
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty, omit_empty};

impl Strategy for Event {
    const ALLOW_CREATE_ON_UPDATE: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] = &[
        "action",
        "reason",
        "regarding.apiVersion",
        "regarding.fieldPath",
        "regarding.kind",
        "regarding.name",
        "regarding.namespace",
        "regarding.resourceVersion",
        "regarding.uid",
        "reportingController",
        "type",
    ];

    fn normalise(&mut self) {
        omit_empty(&mut self.deprecated_count);
        for member in [
            &mut self.note,
            &mut self.reason,
            &mut self.type_,
            &mut self.action,
            &mut self.reporting_controller,
        ] {
            omit_empty(member);
        }
    }

    fn validate(&self) -> FieldErrors {
        let mut own_errors = ErrorList::new();
        if self.event_time.is_none() {
            own_errors.required(&FieldPath::Root.child("eventTime"), "");
        }
        if let Some(series) = &self.series
            && series.count < 2
        {
            own_errors.invalid(
                &FieldPath::Root.child("series").child("count"),
                series.count,
                "should be at least 2",
            );
        }
        let kind = non_empty(&self.type_).unwrap_or_default();
        if !matches!(kind, "Normal" | "Warning") {
            own_errors.invalid(
                &FieldPath::Root.child("type"),
                "",
                format!("has invalid value: {kind}"),
            );
        }
        for (name, set) in [
            (
                "deprecatedFirstTimestamp",
                self.deprecated_first_timestamp.is_some(),
            ),
            (
                "deprecatedLastTimestamp",
                self.deprecated_last_timestamp.is_some(),
            ),
            ("deprecatedCount", self.deprecated_count.is_some()),
            (
                "deprecatedSource",
                self.deprecated_source.as_ref().is_some_and(|source| {
                    non_empty(&source.component)
                        .or(non_empty(&source.host))
                        .is_some()
                }),
            ),
        ] {
            if set {
                own_errors.invalid(&FieldPath::Root.child(name), "", "needs to be unset");
            }
        }
        // Also apply the rules for core Events, with this version's field names in the errors.
        let mut errors = event::validate(&to_core(self.clone()), FieldNames::EVENTS);
        errors.extend(own_errors.into_errors());
        errors
    }

    /// Checks only immutability. Events that were created through the core API are served in this
    /// version too, and `validate` would refuse updates of their `deprecatedCount`.
    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        for (name, same) in [
            ("eventTime", self.event_time == old.event_time),
            (
                "reportingController",
                self.reporting_controller == old.reporting_controller,
            ),
            (
                "reportingInstance",
                self.reporting_instance == old.reporting_instance,
            ),
            ("action", self.action == old.action),
            ("reason", self.reason == old.reason),
            ("regarding", self.regarding == old.regarding),
            ("related", self.related == old.related),
            ("note", self.note == old.note),
            ("type", self.type_ == old.type_),
        ] {
            if !same {
                errors.invalid(
                    &FieldPath::Root.child(name),
                    serde_json::Value::Null,
                    "field is immutable",
                );
            }
        }
        errors.into_errors()
    }

    fn field(&self, path: &str) -> Option<String> {
        let event = to_core(self.clone());
        match path {
            "reportingController" => event::field(&event, "reportingComponent"),
            "reason" | "action" | "type" => event::field(&event, path),
            _ => event::field(
                &event,
                &format!("involvedObject.{}", path.strip_prefix("regarding.")?),
            ),
        }
    }

    fn from_stored(json: &[u8]) -> Result<Self, serde_json::Error> {
        caravel_codec::from_slice(json).map(from_core)
    }

    fn to_stored(&self) -> Vec<u8> {
        caravel_codec::to_vec(&to_core(self.clone()))
    }
}

/// Converts an Event to the core group.
pub fn to_core(event: Event) -> core::Event {
    core::Event {
        action: event.action,
        count: event.deprecated_count,
        event_time: event.event_time,
        first_timestamp: event.deprecated_first_timestamp,
        involved_object: event.regarding.unwrap_or_default(),
        last_timestamp: event.deprecated_last_timestamp,
        message: event.note,
        metadata: event.metadata,
        reason: event.reason,
        related: event.related,
        reporting_component: Some(event.reporting_controller.unwrap_or_default()),
        reporting_instance: Some(event.reporting_instance.unwrap_or_default()),
        series: event.series.map(|series| core::EventSeries {
            count: Some(series.count),
            last_observed_time: Some(series.last_observed_time),
        }),
        source: event.deprecated_source,
        type_: event.type_,
    }
}

/// Converts a core Event to `events.k8s.io/v1`.
pub fn from_core(event: core::Event) -> Event {
    let series = event.series.and_then(|series| {
        Some(EventSeries {
            count: series.count.unwrap_or_default(),
            last_observed_time: series.last_observed_time?,
        })
    });
    Event {
        action: event.action,
        deprecated_count: event.count,
        deprecated_first_timestamp: event.first_timestamp,
        deprecated_last_timestamp: event.last_timestamp,
        deprecated_source: event.source,
        event_time: event.event_time,
        metadata: event.metadata,
        note: event.message,
        reason: event.reason,
        regarding: Some(event.involved_object),
        related: event.related,
        reporting_controller: event.reporting_component.filter(|name| !name.is_empty()),
        reporting_instance: event.reporting_instance.filter(|name| !name.is_empty()),
        series,
        type_: event.type_,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Resource, Typed};
    use serde_json::{Value, json};

    #[test]
    fn an_event_is_stored_as_a_core_event_and_reads_back_unchanged() {
        // This handle decodes, validates and encodes Events, as the API server does.
        let events = Typed::<Event>::NEW;
        let written = json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "e", "namespace": "n"}, "eventTime": "2020-01-01T00:00:00.000000Z",
            "reportingController": "a.b/c", "reportingInstance": "c-1", "action": "Bind", "reason": "Bound", "note": "hello", "type": "Normal",
            "regarding": {"kind": "Pod", "namespace": "n", "name": "p"}
        });
        let object = events.from_value(written.clone()).unwrap();
        assert_eq!(events.validate(&*object).message(), "[]");
        let stored = events.encode_stored(&*object);
        let core: Value = serde_json::from_slice(&stored).unwrap();
        assert_eq!(
            (
                &core["apiVersion"],
                &core["message"],
                &core["involvedObject"]["name"]
            ),
            (&json!("v1"), &json!("hello"), &json!("p"))
        );
        assert_eq!(events.decode_stored(&stored).unwrap().to_value(), written);
        assert_eq!(
            events.field(&*object, "regarding.name").as_deref(),
            Some("p")
        );
        assert_eq!(events.field(&*object, "regarding.colour"), None);
        let bad = events.from_value(json!({"metadata": {"name": "e", "namespace": "n"}, "regarding": {"namespace": "n"}, "type": "Odd"})).unwrap();
        let message = events.validate(&*bad).message();
        assert!(
            message.contains("eventTime: Required value")
                && message.contains("has invalid value: Odd"),
            "{message}"
        );
    }
}
