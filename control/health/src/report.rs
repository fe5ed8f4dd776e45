//! The result of the health checks, as the API server returns it for `?report=problems`. A
//! *finding* describes one unhealthy object.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The findings. Problems come before warnings. Within each severity, cluster-scoped objects
    /// such as Nodes come first, because they often explain the other findings.
    pub findings: Vec<Finding>,
    /// The number of findings beyond the report's limits.
    pub omitted: usize,
    /// The number of findings that are left out because an annotation on the object silences them.
    #[serde(default)]
    pub silenced: usize,
    /// The number of objects that were checked.
    pub objects: usize,
    /// The number of different kinds among the checked objects.
    pub kinds: usize,
    /// The number of pods and workloads that are still starting or stopping.
    pub in_progress: usize,
    /// The resources that a check needs, but that the requesting user may not list.
    pub forbidden: BTreeSet<String>,
    /// The checks that could not finish, each with its reason.
    pub incomplete: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something has failed.
    Problem,
    /// Something is overdue, or looks wrong but may be intended.
    Warning,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct Reference {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
    pub kind: String,
    /// The resource as kubectl names it, such as `deployments.apps`.
    pub resource: String,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct Finding {
    pub severity: Severity,
    pub about: Reference,
    pub reason: String,
    /// How much is affected, such as `0 of 3 ready`. It may be empty.
    pub extent: String,
    pub cause: String,
    pub fix: Fix,
}

/// The next step that is suggested to the user, and the object to apply it to.
#[derive(Debug, Deserialize, Serialize)]
#[serde(tag = "action", content = "to", rename_all = "lowercase")]
pub enum Fix {
    Describe(Reference),
    Edit(Reference),
    Logs(Reference),
    /// Show the scheduler's explanation of why the pod is pending.
    Explain(Reference),
    /// Trace a request from the Ingress or route to its Services and pods.
    Follow(Reference),
}

impl Finding {
    pub(crate) fn problem(about: &Reference, reason: &str, cause: impl Into<String>) -> Self {
        Finding {
            severity: Severity::Problem,
            about: about.clone(),
            reason: reason.to_owned(),
            extent: String::new(),
            cause: cause.into(),
            fix: Fix::Describe(about.clone()),
        }
    }

    pub(crate) fn warning(about: &Reference, reason: &str, cause: impl Into<String>) -> Self {
        Finding {
            severity: Severity::Warning,
            ..Self::problem(about, reason, cause)
        }
    }
}

/// Formats a number with its noun, such as `1 pod` or `2 pods`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Cuts `text` to `max_bytes` and appends an ellipsis. Tenants control the length of reasons and messages.
pub(crate) fn truncated(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(max_bytes)])
}
