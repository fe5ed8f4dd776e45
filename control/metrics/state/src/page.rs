//! The text of the page, and the shapes of series that many kinds share.

use std::collections::BTreeMap;
use std::fmt::Write;

use caravel_api::Quantity;
use caravel_exporter::text::family;
use jiff::Timestamp;
use serde_json::Value;

/// Lines by the name of their family: the format wants each family in one piece.
#[derive(Default)]
pub(crate) struct Page(BTreeMap<String, String>);

/// What series are written of: an object or a part of one.
pub(crate) struct Subject<'a> {
    page: &'a mut Page,
    /// `kube_pod`
    prefix: String,
    /// Each after a comma.
    labels: String,
}

impl Page {
    /// Begins an object, with the series that every kind has.
    pub fn subject(&mut self, kind: &str, object: &Value) -> Subject<'_> {
        let (kind, meta) = (kind.to_lowercase(), &object["metadata"]);
        // `job` is Prometheus' own label.
        let label = if kind == "job" { "job_name" } else { &kind };
        let uid = if kind == "pod" || kind == "service" {
            text(&meta["uid"])
        } else {
            ""
        };
        let labels = written(&[
            ("namespace", text(&meta["namespace"])),
            (label, text(&meta["name"])),
            ("uid", uid),
        ]);
        let mut subject = Subject {
            page: self,
            prefix: format!("kube_{kind}"),
            labels,
        };
        subject.optional("created", &meta["creationTimestamp"]);
        subject
    }

    pub fn text(self) -> String {
        let mut out = String::new();
        for (name, lines) in self.0 {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            family(&mut out, &name, kind, "As in kube-state-metrics.");
            out += &lines;
        }
        out
    }
}

impl Subject<'_> {
    fn family(&self, name: &str) -> String {
        match name {
            "" => self.prefix.clone(),
            name => format!("{}_{name}", self.prefix),
        }
    }

    /// A subject with a longer prefix and more labels.
    pub fn part(&mut self, name: &str, labels: &[(&str, &str)]) -> Subject<'_> {
        Subject {
            prefix: self.family(name),
            labels: self.labels.clone() + &written(labels),
            page: self.page,
        }
    }

    pub fn put(&mut self, name: &str, labels: &[(&str, &str)], value: impl Into<f64>) {
        let (name, labels) = (self.family(name), self.labels.clone() + &written(labels));
        let lines = self.page.0.entry(name.clone()).or_default();
        let _ = writeln!(
            lines,
            "{name}{{{}}} {}",
            labels.trim_start_matches(','),
            value.into()
        );
    }

    /// A number, time or quantity, where the field is set.
    pub fn optional(&mut self, name: &str, field: &Value) {
        if let Some(value) = number(field) {
            self.put(name, &[], value);
        }
    }

    /// A series for each (name, field of `of`). The API leaves out fields that are 0.
    pub fn counts(&mut self, of: &Value, fields: &[(&str, &str)]) {
        for (name, field) in fields {
            self.put(name, &[], number(&of[field]).unwrap_or(0.0));
        }
    }

    /// A series of value 1, with a label for each (label, JSON pointer into `of`).
    pub fn info(&mut self, name: &str, of: &Value, fields: &[(&str, &str)]) {
        let labels: Vec<_> = fields
            .iter()
            .map(|(label, at)| (*label, of.pointer(at).map_or("", text)))
            .collect();
        self.put(name, &labels, 1);
    }

    /// A series of value 1 with the field as its label, where the field is set.
    pub fn named(&mut self, name: &str, label: &str, field: &Value) {
        if let Some(value) = field.as_str() {
            self.put(name, &[(label, value)], 1);
        }
    }

    /// A series for each of the words in `states`: 1 for the field's, else 0.
    pub fn one_of(&mut self, name: &str, label: &str, states: &str, field: &Value) {
        for state in states.split(' ') {
            self.put(
                name,
                &[(label, state)],
                state.eq_ignore_ascii_case(text(field)),
            );
        }
    }

    /// One condition as a family of its own.
    pub fn condition(&mut self, name: &str, status: &Value, kind: &str) {
        if let Some(found) = condition(status, kind) {
            self.one_of(name, "condition", "true false unknown", &found["status"]);
        }
    }

    pub fn conditions(&mut self, status: &Value) {
        for one in items(&status["conditions"]) {
            self.part("", &[("condition", text(&one["type"]))]).one_of(
                "status_condition",
                "status",
                "true false unknown",
                &one["status"],
            );
        }
    }

    pub fn owners(&mut self, object: &Value) {
        let owners = items(&object["metadata"]["ownerReferences"]);
        if owners.is_empty() {
            self.put("owner", &[], 1);
        }
        for owner in owners {
            let controls = (owner["controller"] == true).to_string();
            self.put(
                "owner",
                &[
                    ("owner_kind", text(&owner["kind"])),
                    ("owner_name", text(&owner["name"])),
                    ("owner_is_controller", &controls),
                ],
                1,
            );
        }
    }

    pub fn resources(&mut self, name: &str, list: &Value) {
        for (resource, amount) in list.as_object().into_iter().flatten() {
            let unit = match resource.as_str() {
                "cpu" => "core",
                "memory" | "storage" | "ephemeral-storage" => "byte",
                other if other.starts_with("hugepages-") => "byte",
                _ => "integer",
            };
            let resource = resource.replace(['-', '.', '/'], "_");
            self.part("", &[("resource", &resource), ("unit", unit)])
                .optional(name, amount);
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
        .find(|one| one["type"] == kind)
}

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

/// An empty label is left out: to Prometheus that is the same.
fn written(labels: &[(&str, &str)]) -> String {
    let mut set = labels.to_vec();
    set.retain(|(_, value)| !value.is_empty());
    caravel_exporter::text::labels(&set)
}
