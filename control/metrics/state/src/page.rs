//! Builds the Prometheus text of `/metrics/state` (the *page*), which has the same series as
//! kube-state-metrics. [`SeriesWriter`] has helpers for the forms of series that many kinds share.
//!
//! A writer has a name prefix and labels, and `nested` extends both. For the pod `p`:
//!
//! ```text
//! page.writer("Pod", pod)                     kube_pod{pod="p",...}
//! .nested("container", [("container", "c")])  kube_pod_container{pod="p",...,container="c"}
//! .series("info", [], 1)                      kube_pod_container_info{pod="p",...,container="c"} 1
//! ```

use std::collections::BTreeMap;
use std::fmt::Write;

use caravel_api::Quantity;
use caravel_exporter::text::family;
use jiff::Timestamp;
use serde_json::Value;

/// The sample lines, by the name of their metric family. The text format requires the lines of a
/// family to be contiguous.
#[derive(Default)]
pub(crate) struct Page(BTreeMap<String, String>);

/// Writes the series of one object, or of a part of it such as a container.
pub(crate) struct SeriesWriter<'a> {
    page: &'a mut Page,
    /// The start of every metric name, such as `kube_pod`.
    prefix: String,
    /// The labels of every series, each formatted as `,name="value"`.
    labels: String,
}

impl Page {
    /// Returns the writer for an object, after writing the `_created` series that every kind has.
    pub fn writer(&mut self, kind: &str, object: &Value) -> SeriesWriter<'_> {
        let (kind, meta) = (kind.to_lowercase(), &object["metadata"]);
        // The label with the object's name is named after the kind. Prometheus reserves `job`.
        let label = if kind == "job" { "job_name" } else { &kind };
        let uid = if kind == "pod" || kind == "service" {
            text(&meta["uid"])
        } else {
            ""
        };
        let labels = format_labels(&[
            ("namespace", text(&meta["namespace"])),
            (label, text(&meta["name"])),
            ("uid", uid),
        ]);
        let mut writer = SeriesWriter {
            page: self,
            prefix: format!("kube_{kind}"),
            labels,
        };
        writer.value_if_set("created", &meta["creationTimestamp"]);
        writer
    }

    pub fn text(self) -> String {
        let mut out = String::new();
        for (name, lines) in self.0 {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            // This writes the `# HELP` and `# TYPE` lines.
            family(&mut out, &name, kind, "As in kube-state-metrics.");
            out += &lines;
        }
        out
    }
}

impl SeriesWriter<'_> {
    fn metric_name(&self, name: &str) -> String {
        match name {
            "" => self.prefix.clone(),
            name => format!("{}_{name}", self.prefix),
        }
    }

    /// Returns a writer for a part of the object. Its series have the additional `labels`. Unless
    /// `name` is empty, it is appended to the prefix.
    pub fn nested(&mut self, name: &str, labels: &[(&str, &str)]) -> SeriesWriter<'_> {
        SeriesWriter {
            prefix: self.metric_name(name),
            labels: self.labels.clone() + &format_labels(labels),
            page: self.page,
        }
    }

    /// Writes one series, whose name is the prefix followed by `name`.
    pub fn series(&mut self, name: &str, labels: &[(&str, &str)], value: impl Into<f64>) {
        let (name, labels) = (
            self.metric_name(name),
            self.labels.clone() + &format_labels(labels),
        );
        let lines = self.page.0.entry(name.clone()).or_default();
        let _ = writeln!(
            lines,
            "{name}{{{}}} {}",
            labels.trim_start_matches(','),
            value.into()
        );
    }

    /// Writes a field that holds a number, a time or a quantity, unless the field is unset.
    pub fn value_if_set(&mut self, name: &str, field: &Value) {
        if let Some(value) = number(field) {
            self.series(name, &[], value);
        }
    }

    /// Writes numeric fields of `object`. Each entry of `fields` is a metric name and a field name.
    /// A missing field counts as 0, because the API omits zeros.
    pub fn values_or_zero(&mut self, object: &Value, fields: &[(&str, &str)]) {
        for (name, field) in fields {
            self.series(name, &[], number(&object[field]).unwrap_or(0.0));
        }
    }

    /// Writes a series of value 1 whose labels come from `object`. Each entry of `fields` is a
    /// label name and the JSON pointer to the label's value.
    pub fn info(&mut self, name: &str, object: &Value, fields: &[(&str, &str)]) {
        let labels: Vec<_> = fields
            .iter()
            .map(|(label, pointer)| (*label, object.pointer(pointer).map_or("", text)))
            .collect();
        self.series(name, &labels, 1);
    }

    /// Writes a series of value 1 whose `label` has the field's value, unless the field is unset.
    pub fn label_if_set(&mut self, name: &str, label: &str, field: &Value) {
        if let Some(value) = field.as_str() {
            self.series(name, &[(label, value)], 1);
        }
    }

    /// Writes a series for each of the space-separated `states`. Its value is 1 if the field has
    /// that state, and 0 otherwise.
    pub fn state_set(&mut self, name: &str, label: &str, states: &str, field: &Value) {
        for state in states.split(' ') {
            self.series(
                name,
                &[(label, state)],
                state.eq_ignore_ascii_case(text(field)),
            );
        }
    }

    /// Writes the condition of type `kind` as the metric `name`, if `status` has that condition.
    pub fn condition(&mut self, name: &str, status: &Value, kind: &str) {
        if let Some(found) = condition(status, kind) {
            self.state_set(name, "condition", "true false unknown", &found["status"]);
        }
    }

    /// Writes three series for each condition, with the `status` `true`, `false` and `unknown`.
    pub fn conditions(&mut self, status: &Value) {
        for entry in items(&status["conditions"]) {
            self.nested("", &[("condition", text(&entry["type"]))])
                .state_set(
                    "status_condition",
                    "status",
                    "true false unknown",
                    &entry["status"],
                );
        }
    }

    /// Writes a series for each owner, or one without owner labels if the object has no owner.
    pub fn owners(&mut self, object: &Value) {
        let owners = items(&object["metadata"]["ownerReferences"]);
        if owners.is_empty() {
            self.series("owner", &[], 1);
        }
        for owner in owners {
            let is_controller = (owner["controller"] == true).to_string();
            self.series(
                "owner",
                &[
                    ("owner_kind", text(&owner["kind"])),
                    ("owner_name", text(&owner["name"])),
                    ("owner_is_controller", &is_controller),
                ],
                1,
            );
        }
    }

    /// Writes a series for each resource in `list`. For example, `{"cpu": "250m"}` gives the labels
    /// `resource="cpu",unit="core"` and the value 0.25.
    pub fn resources(&mut self, name: &str, list: &Value) {
        for (resource, amount) in list.as_object().into_iter().flatten() {
            let unit = match resource.as_str() {
                "cpu" => "core",
                "memory" | "storage" | "ephemeral-storage" => "byte",
                other if other.starts_with("hugepages-") => "byte",
                _ => "integer",
            };
            let resource = resource.replace(['-', '.', '/'], "_");
            self.nested("", &[("resource", &resource), ("unit", unit)])
                .value_if_set(name, amount);
        }
    }
}

pub(crate) fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

pub(crate) fn items(field: &Value) -> &[Value] {
    field.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn condition<'a>(status: &'a Value, kind: &str) -> Option<&'a Value> {
    items(&status["conditions"])
        .iter()
        .find(|entry| entry["type"] == kind)
}

/// Converts a field to a sample's value. A string is a quantity, or else a time in Unix seconds.
fn number(field: &Value) -> Option<f64> {
    match field {
        Value::Bool(set) => Some(f64::from(*set)),
        Value::String(text) => match Quantity::parse(text) {
            Ok(amount) => Some(amount.milli() as f64 / 1e3),
            Err(_) => Some(text.parse::<Timestamp>().ok()?.as_second() as f64),
        },
        other => other.as_f64(),
    }
}

/// Formats labels and omits the empty ones, which Prometheus treats as absent anyway.
fn format_labels(labels: &[(&str, &str)]) -> String {
    let mut set = labels.to_vec();
    set.retain(|(_, value)| !value.is_empty());
    caravel_exporter::text::labels(&set)
}
