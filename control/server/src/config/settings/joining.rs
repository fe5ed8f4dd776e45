//! Refuses a joining server whose own configuration contradicts the cluster-wide settings, as k3s
//! does. Unlike in k3s, the server may leave a setting out, and then inherits the cluster's value.

use super::table::{self, Kind, shown};
use super::{Record, Values};
use crate::quorum::enrollment::Enrollment;
use crate::quorum::{Disk, Start, decide};
use std::path::Path;

#[derive(Debug, thiserror::Error)]
#[error("{}: {remedy}", differences.join("; "))]
pub(crate) struct Contradiction {
    differences: Vec<String>,
    remedy: &'static str,
}

/// Runs on the server that receives a join request. Fails if the joining server's `given` values
/// differ from the cluster's values in `record`. During an upgrade, `record` has no values yet, and
/// none are inherited. `given` is then compared with this server's own `running` values.
pub(crate) fn check(
    record: &Record,
    running: &Values,
    given: &Values,
) -> Result<(), Contradiction> {
    let inherits = record.values.is_some();
    let cluster = record.values.as_ref().unwrap_or(running);
    // Servers may differ in a setting of `Kind::Node`. If nothing is inherited, an omitted setting
    // is compared by its default, unless the cluster keeps that setting in an annotation.
    let differences: Vec<String> = table::inherited()
        .filter(|setting| setting.kind != Kind::Node)
        .filter(|setting| {
            given.contains_key(setting.name) || (!inherits && setting.kind != Kind::Annotation)
        })
        .map(|setting| (setting.name, setting.value(given), setting.value(cluster)))
        .filter(|(_, own, stored)| own != stored)
        .map(|(name, own, stored)| difference(name, &own, &stored))
        .collect();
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

/// The start of the message about a setting that differs. It is public because a joining server
/// gets the refusal only as text, and finds the setting by this prefix.
#[must_use]
pub fn difference_prefix(name: &str) -> String {
    format!("{name} is ")
}

pub(super) fn difference(name: &str, own: &str, stored: &str) -> String {
    format!(
        "{}{} in this server's configuration, but {} in the cluster",
        difference_prefix(name),
        shown(own),
        shown(stored)
    )
}

/// Whether a start with `--join` would request a new server ID from the cluster. Such a start ends
/// with [`super::RestartNeeded`], so that the server restarts with the inherited settings.
#[must_use]
pub fn is_first_join(data_dir: &Path, etc_dir: &Path) -> bool {
    let disk = Disk::of(data_dir);
    let start = Enrollment::load(etc_dir).and_then(|enrollment| decide(disk, enrollment, true));
    matches!(start, Ok(Start::RequestId))
}
