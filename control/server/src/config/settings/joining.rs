//! Refuses a joining server whose own configuration contradicts the cluster-wide settings, as k3s
//! does. Unlike in k3s, the server may leave a setting out, and then inherits the cluster's value.

use super::table::{self, Kind, Setting, shown};
use super::{Record, Values};
use crate::quorum::enrollment::Enrollment;
use crate::quorum::{Start, StoreDir, decide};
use std::path::Path;

#[derive(Debug, thiserror::Error)]
#[error("{}: {remedy}", differences.join("; "))]
pub(crate) struct Contradiction {
    differences: Vec<String>,
    remedy: &'static str,
}

/// Runs on the server that receives a join request. Fails if `given`, the joining server's own
/// configuration, differs from the cluster's values.
///
/// The cluster's values are normally in `record`. During an upgrade from an earlier release,
/// `record` has none yet, and nothing is inherited. The receiving server's `running` values then
/// stand for the cluster's. For a cluster whose `cluster-cidr` is not the default:
///
/// ```text
/// the joining server        normally    during an upgrade
/// gives the same value      admitted    admitted
/// gives another value       refused     refused
/// leaves the setting out    admitted    refused: it would run with the default
/// ```
pub(crate) fn check(
    record: &Record,
    running: &Values,
    given: &Values,
) -> Result<(), Contradiction> {
    let inherits = record.values.is_some();
    let cluster_values = record.values.as_ref().unwrap_or(running);
    let mut differences = Vec::new();
    for setting in table::inherited() {
        let is_given = given.contains_key(setting.name);
        if !must_match(setting, is_given, inherits) {
            continue;
        }
        // `value` returns the default for a setting that is left out.
        let (joining_value, cluster_value) = (setting.value(given), setting.value(cluster_values));
        if joining_value != cluster_value {
            differences.push(difference(setting.name, &joining_value, &cluster_value));
        }
    }
    if differences.is_empty() {
        return Ok(());
    }
    let remedy = if inherits {
        "remove the setting from this server, which then inherits the cluster's value"
    } else {
        "give this server the cluster's value, or first upgrade all servers"
    };
    Err(Contradiction {
        differences,
        remedy,
    })
}

/// Whether the joining server's value of `setting` must equal the cluster's.
fn must_match(setting: &Setting, is_given: bool, inherits: bool) -> bool {
    let would_run_with_default = !is_given && !inherits;
    match setting.kind {
        // Servers may differ in a setting that only their own nodes use.
        Kind::Node => false,
        // The cluster keeps this setting (`pod-encryption`) in an annotation. A server that leaves
        // the setting out does not write the annotation, so its default cannot conflict.
        Kind::Annotation => is_given,
        _ => is_given || would_run_with_default,
    }
}

/// The start of the message about a setting that differs. It is public because a joining server
/// gets the refusal only as text, and finds the setting by this prefix.
#[must_use]
pub fn difference_prefix(name: &str) -> String {
    format!("{name} is ")
}

pub(super) fn difference(name: &str, joining_value: &str, cluster_value: &str) -> String {
    format!(
        "{}{} in this server's configuration, but {} in the cluster",
        difference_prefix(name),
        shown(joining_value),
        shown(cluster_value)
    )
}

/// Whether a start with `--join` would request a new server ID from the cluster. Such a start ends
/// with [`super::RestartNeeded`], so that the server restarts with the inherited settings.
#[must_use]
pub fn is_first_join(data_dir: &Path, etc_dir: &Path) -> bool {
    let store_dir = StoreDir::of(data_dir);
    let has_join_flag = true;
    let start = Enrollment::load(etc_dir)
        .and_then(|enrollment| decide(store_dir, enrollment, has_join_flag));
    matches!(start, Ok(Start::RequestId))
}
