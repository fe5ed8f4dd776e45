//! Parses a JSON object of a ServiceMonitor or PodMonitor by removing its fields one by one, so
//! that the fields that remain can be reported as ignored or unsupported. A fixed struct would not
//! do, because the CRDs differ between releases of the Prometheus operator.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{Cause, MonitorError};

/// A warning about a part of a ServiceMonitor or PodMonitor that has no effect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// True if some targets are not scraped as a result. False if only a setting is ignored.
    pub skipped: bool,
    pub message: String,
}

impl Finding {
    pub(crate) fn skipped(reason: impl std::fmt::Display) -> Self {
        Self {
            skipped: true,
            message: reason.to_string(),
        }
    }

    pub(crate) fn ignored(reason: impl std::fmt::Display) -> Self {
        Self {
            skipped: false,
            message: reason.to_string(),
        }
    }
}

/// The fields that can be ignored without preventing a scrape. Each row has field names, separated
/// by spaces, and the explanation for the user.
const IGNORED: &[(&str, &str)] = &[
    ("interval", "targets are scraped every 15s"),
    (
        "honorTimestamps trackTimestampsStaleness",
        "scraped timestamps are not used",
    ),
    ("minVersion maxVersion", "TLS 1.2 and 1.3 are offered"),
    ("enableHttp2", "targets are scraped over HTTP/1.1"),
    ("filterRunning", "only running pods are scraped"),
    (
        "scrapeProtocols fallbackScrapeProtocol scrapeClassicHistograms scrapeNativeHistograms",
        "formats are fixed",
    ),
    (
        "nativeHistogramBucketLimit nativeHistogramMinBucketFactor convertClassicHistogramsToNHCB",
        "only classic histograms are scraped",
    ),
    ("targetLimit", "the built-in limits apply"),
    (
        "keepDroppedTargets selectorMechanism serviceDiscoveryRole attachMetadata scrapeClass",
        "it configures a Prometheus server",
    ),
];

pub(crate) struct Fields {
    /// The object's field path, such as `spec.endpoints[0]`.
    pub path: String,
    /// The fields that have not been taken yet.
    rest: Map<String, Value>,
}

impl Fields {
    pub fn new(path: String, rest: Map<String, Value>) -> Self {
        Self { path, rest }
    }

    pub fn is_empty(&self) -> bool {
        self.rest.values().all(is_unset)
    }

    pub fn invalid(&self, name: &str, cause: impl Into<Cause>) -> MonitorError {
        MonitorError::field(format!("{}.{name}", self.path), cause)
    }

    /// Removes a field and returns its value, or the type's default if it is missing.
    pub fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, MonitorError> {
        match self.rest.remove(name) {
            None | Some(Value::Null) => Ok(T::default()),
            Some(value) => serde_json::from_value(value).map_err(|error| self.invalid(name, error)),
        }
    }

    /// Takes a string, or returns `default` if it is missing or empty.
    pub fn take_text(&mut self, name: &str, default: &str) -> Result<String, MonitorError> {
        let text: String = self.take(name)?;
        Ok(if text.is_empty() {
            default.into()
        } else {
            text
        })
    }

    /// Takes a duration or a size. A missing field gives 0.
    pub fn take_amount(
        &mut self,
        name: &str,
        parse: fn(&str) -> Option<u64>,
    ) -> Result<u64, MonitorError> {
        let text: String = self.take(name)?;
        parse(&text).ok_or_else(|| self.invalid(name, "must be a number with a unit"))
    }

    /// Takes a nested object.
    pub fn take_object(&mut self, name: &str) -> Result<Self, MonitorError> {
        Ok(Self::new(format!("{}.{name}", self.path), self.take(name)?))
    }

    /// Takes a list of nested objects.
    pub fn take_list(&mut self, name: &str, max_items: usize) -> Result<Vec<Self>, MonitorError> {
        let items: Vec<Map<String, Value>> = self.take(name)?;
        if items.len() > max_items {
            return Err(self.invalid(name, format!("must have at most {max_items} items")));
        }
        let item = |(index, rest)| Self::new(format!("{}.{name}[{index}]", self.path), rest);
        Ok(items.into_iter().enumerate().map(item).collect())
    }

    /// Reports the fields that were not taken. Those in [`IGNORED`] are added to `findings`, and
    /// any other is an error.
    pub fn report_remaining(self, findings: &mut Vec<Finding>) -> Result<(), MonitorError> {
        let mut unsupported = Vec::new();
        for (name, _) in self.rest.iter().filter(|(_, value)| !is_unset(value)) {
            match why_ignored(name) {
                Some(explanation) => findings.push(Finding::ignored(format!(
                    "{}.{name}: ignored: {explanation}",
                    self.path
                ))),
                None => unsupported.push(format!("{}.{name}", self.path)),
            }
        }
        if unsupported.is_empty() {
            Ok(())
        } else {
            Err(MonitorError::Unsupported { paths: unsupported })
        }
    }
}

/// Returns the explanation for a field in [`IGNORED`].
fn why_ignored(field: &str) -> Option<&'static str> {
    let (_, explanation) = IGNORED
        .iter()
        .find(|(names, _)| names.split(' ').any(|name| name == field))?;
    Some(*explanation)
}

/// Whether a value counts as unset. Go clients serialize unset structs, as in
/// `bearerTokenSecret: {key: ""}`.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_unset),
        Value::Bool(_) | Value::Number(_) => false,
    }
}
