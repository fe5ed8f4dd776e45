//! Decides how a starting server changes the cluster-wide settings.
//!
//! A server is *given* settings by its flags and configuration file. Only an *edit* changes the
//! cluster's value: a difference from what the same server was given at its last start. An outdated
//! file thus changes nothing. With `election-timeout` at 1000 on both servers:
//!
//! ```text
//! s1 restarts with 2000    an edit: the cluster's value becomes 2000
//! s2 restarts with 1000    not an edit: s2 runs with 2000
//! ```
//!
//! The stored [`Record`] has the cluster's values, and for each server a [`Report`] of what it was
//! given. Servers are identified by their *incarnation*, the random ID of their data directory.

use super::Values;
use super::network::Usage;
use super::record::{Record, Report};
use super::table::{self, DOMAIN, Kind, Setting, shown};

pub(super) struct Merged {
    pub record: Record,
    /// The values that this server is to run with.
    pub running: Values,
    /// A log line for each stored edit.
    pub changes: Vec<String>,
}

/// Adds the starting server's report, `own`, to the record, and applies its edits. `members` has
/// the incarnations of all members, oldest first. `usage` describes the existing Services and
/// nodes, with which the settings must fit.
///
/// A new or upgraded cluster has no values yet. They are chosen once every member has reported.
pub(super) fn merge(stored: &Record, mut own: Report, members: &[u64], usage: &Usage) -> Merged {
    let mut record = stored.clone();
    // Drop this server's previous report, and the reports of former members.
    record.servers.retain(|report| {
        report.incarnation != own.incarnation && members.contains(&report.incarnation)
    });
    let mut running = table::with_defaults(&own.given);
    let mut changes = Vec::new();
    if let Some(values) = &mut record.values {
        let given_last_time = given_at_last_start(stored, &own, members);
        running = edited(values, &given_last_time, &own.given);
        // *Fixed* settings, such as the Service CIDR, change only if the existing objects allow it.
        if !usage.allows(values, &running) {
            refuse_fixed(values, &mut running, &mut own.given);
        }
        prefer_other_servers(values, &mut running, &own.given, &record.servers);
        changes = store_changes(values, &running);
        // An upgraded cluster may have no stored `cluster-domain`. Store an accepted domain even if
        // it is the default, which `store_changes` does not see as a change.
        if let Some(domain) = own.given.get(DOMAIN)
            && running.get(DOMAIN) == Some(domain)
        {
            values.insert(DOMAIN.to_owned(), domain.clone());
        }
    }
    record.servers.push(own);
    let position_among_members = |report: &Report| {
        members
            .iter()
            .position(|member| *member == report.incarnation)
    };
    record.servers.sort_by_key(position_among_members);
    let have_all_reported = record.servers.len() >= members.len();
    if record.values.is_none() && have_all_reported {
        running = initial(&record.servers, usage);
        let mut values = running.clone();
        // Existing nodes may use a domain that no server is given any more. Store no domain then,
        // so that the nodes keep their own.
        let gives_domain = |report: &Report| report.given.contains_key(DOMAIN);
        if !usage.nodes.is_empty() && !record.servers.iter().any(gives_domain) {
            values.remove(DOMAIN);
        }
        record.values = Some(values);
    }
    Merged {
        record,
        running,
        changes,
    }
}

/// Returns the settings that the starting server (`own`) was given at its last start.
fn given_at_last_start(stored: &Record, own: &Report, members: &[u64]) -> Values {
    let mut previous = match stored.report(own.incarnation) {
        Some(report) => report.given.clone(),
        // A lone server without a report has just been restored or reset, which changed its
        // incarnation. Use the report that the record has under the server's name.
        None if members.len() == 1 => stored.before_restore(&own.name, &own.given),
        // This is a server's first start after joining, at which nothing counts as an edit.
        None => own.given.clone(),
    };
    // In earlier releases, a `Kind::Node` setting applied only to the server's own node, and was
    // not reported. It must not count as an edit after the upgrade, or it would reach all nodes.
    let is_own_report_from_earlier_release =
        |report: &Report| report.name == own.name && !report.has_node_settings;
    if stored
        .servers
        .iter()
        .any(is_own_report_from_earlier_release)
    {
        for setting in table::of_kind(Kind::Node) {
            if let Some(value) = own.given.get(setting.name) {
                setting.set(&mut previous, value.clone());
            }
        }
    }
    previous
}

/// If the starting server has removed a setting that another server is still given, replaces the
/// default in `running` by that server's value.
fn prefer_other_servers(values: &Values, running: &mut Values, given: &Values, others: &[Report]) {
    // `inherited` yields every setting that servers take from the cluster's values.
    for setting in table::inherited() {
        let (name, old) = (setting.name, setting.value(values));
        let was_removed = !given.contains_key(name) && setting.value(running) != old;
        if was_removed && let Some(remaining) = after_removal(others, name, &old) {
            setting.set(running, remaining.clone());
        }
    }
}

/// Updates the cluster's `values` to those in `running`, and returns a log line for each change.
fn store_changes(values: &mut Values, running: &Values) -> Vec<String> {
    let mut changes = Vec::new();
    for setting in table::inherited() {
        let (old, new) = (setting.value(values), setting.value(running));
        if new != old {
            changes.push(format!(
                "changed the cluster's {} from {} to {}",
                setting.name,
                shown(&old),
                shown(&new)
            ));
            setting.set(values, new);
        }
    }
    changes
}

/// Chooses among the values that `others` are given for the setting `name`: `current` if one of
/// them has it, and otherwise the oldest server's value.
fn after_removal<'a>(others: &'a [Report], name: &str, current: &str) -> Option<&'a String> {
    let given = || others.iter().filter_map(|report| report.given.get(name));
    let unchanged = given().find(|value| *value == current);
    // `others` begins with the oldest server.
    unchanged.or_else(|| given().next())
}

/// Returns `values` with one server's edits applied: the differences between `previous` and
/// `given`.
pub(super) fn edited(values: &Values, previous: &Values, given: &Values) -> Values {
    let mut result = table::with_defaults(values);
    for setting in table::inherited() {
        match (previous.get(setting.name), given.get(setting.name)) {
            // The server has added or changed the setting.
            (old, Some(new)) if old != Some(new) => setting.set(&mut result, new.clone()),
            // The server has removed the setting, and the cluster was using this server's value.
            // Only some kinds of setting then return to their default (`resets`).
            (Some(old), None) if setting.resets() && *old == setting.value(values) => {
                setting.set(&mut result, setting.default());
            }
            _ => {}
        }
    }
    result
}

/// Undoes the edits of all fixed settings, since their values must be consistent with each other.
/// The edited settings are also removed from the server's report, so that the server's next start
/// sees them as edits and tries again.
fn refuse_fixed(values: &Values, running: &mut Values, reported: &mut Values) {
    for setting in table::of_kind(Kind::Fixed) {
        if setting.value(running) != setting.value(values) {
            setting.set(running, setting.value(values));
            reported.remove(setting.name);
        }
    }
}

/// Chooses the first values from servers that may disagree.
fn initial(servers: &[Report], usage: &Usage) -> Values {
    // Fixed settings come from the server whose values best fit the existing Services and nodes.
    let best_fit = servers
        .iter()
        .min_by_key(|report| usage.misfit(&report.given));
    let value = |setting: &Setting| {
        let given = |report: &Report| report.given.get(setting.name).cloned();
        let oldest = || servers.iter().find_map(given);
        let chosen = match setting.kind {
            Kind::Fixed => best_fit.and_then(given),
            // The only such setting is `pod-encryption`. Prefer the value that its annotation
            // already has.
            Kind::Annotation if servers.len() > 1 => usage.encryption.clone().or_else(oldest),
            _ => oldest(),
        };
        (
            setting.name.to_owned(),
            chosen.unwrap_or_else(|| setting.default()),
        )
    };
    table::inherited().map(value).collect()
}
