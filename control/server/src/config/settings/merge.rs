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
//!
//! Only *inherited* settings, which every server takes from the cluster, are merged. Three of
//! their kinds have special rules:
//!
//! - `Fixed`, such as `service-cidr`: an edit is accepted only if the existing objects allow it.
//! - `Node`, such as `overlay`: the nodes inherit the value too.
//! - `Annotation`, only `pod-encryption`: the value in effect is in an annotation of the default
//!   ServiceCIDR, which the nodes watch.
//!
//! `cluster-domain` is special too. The nodes of an upgraded cluster may use a domain that no
//! server is given any more. So that they keep it, no domain is stored until a server is given one.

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

/// Adds the starting server's report to the record, and applies its edits to the cluster's values.
/// `members` has the incarnations of all servers, oldest first. `usage` describes the existing
/// Services and nodes, with which the settings must fit.
pub(super) fn merge(
    stored: &Record,
    mut own_report: Report,
    members: &[u64],
    usage: &Usage,
) -> Merged {
    let mut record = stored.clone();
    // 1. Drop this server's previous report, and the reports of former members.
    record.servers.retain(|report| {
        report.incarnation != own_report.incarnation && members.contains(&report.incarnation)
    });
    let mut proposed = table::with_defaults(&own_report.given);
    let mut changes = Vec::new();
    // 2. If the cluster has values, propose them with this server's edits, and store the result.
    if let Some(cluster_values) = &mut record.values {
        let given_last_time = given_at_last_start(stored, &own_report, members);
        proposed = with_edits(cluster_values, &given_last_time, &own_report.given);
        if !usage.allows(cluster_values, &proposed) {
            undo_fixed_edits(cluster_values, &mut proposed, &mut own_report.given);
        }
        keep_settings_given_to_others(
            cluster_values,
            &mut proposed,
            &own_report.given,
            &record.servers,
        );
        changes = store_changes(cluster_values, &proposed);
        // If no domain is stored, `store_changes` does not see the default domain as a change. So
        // store a domain that was given and accepted in any case.
        if let Some(domain) = own_report.given.get(DOMAIN)
            && proposed.get(DOMAIN) == Some(domain)
        {
            cluster_values.insert(DOMAIN.to_owned(), domain.clone());
        }
    }
    // 3. Add this server's new report.
    record.servers.push(own_report);
    let position_among_members = |report: &Report| {
        members
            .iter()
            .position(|member| *member == report.incarnation)
    };
    record.servers.sort_by_key(position_among_members);
    // 4. A new or upgraded cluster has no values yet. Choose them once every member has reported.
    let have_all_reported = record.servers.len() >= members.len();
    if record.values.is_none() && have_all_reported {
        proposed = initial_values(&record.servers, usage);
        let mut cluster_values = proposed.clone();
        // Let the existing nodes keep their own domain, unless a server is given one.
        let gives_domain = |report: &Report| report.given.contains_key(DOMAIN);
        if !usage.nodes.is_empty() && !record.servers.iter().any(gives_domain) {
            cluster_values.remove(DOMAIN);
        }
        record.values = Some(cluster_values);
    }
    Merged {
        record,
        running: proposed,
        changes,
    }
}

/// Returns the settings that the starting server was given at its last start.
fn given_at_last_start(stored: &Record, own_report: &Report, members: &[u64]) -> Values {
    let mut given_last_time = match stored.report(own_report.incarnation) {
        Some(report) => report.given.clone(),
        // A lone server without a report has just been restored or reset, which changed its
        // incarnation. Use the report that the record has under the server's name.
        None if members.len() == 1 => stored.before_restore(&own_report.name, &own_report.given),
        // This is a server's first start after joining, at which nothing counts as an edit.
        None => own_report.given.clone(),
    };
    // In earlier releases, a `Kind::Node` setting applied only to the server's own node, and was
    // not reported. It must not count as an edit after the upgrade, or it would reach all nodes.
    let is_from_earlier_release =
        |report: &Report| report.name == own_report.name && !report.has_node_settings;
    if stored.servers.iter().any(is_from_earlier_release) {
        for setting in table::of_kind(Kind::Node) {
            if let Some(value) = own_report.given.get(setting.name) {
                setting.set(&mut given_last_time, value.clone());
            }
        }
    }
    given_last_time
}

/// Returns `cluster_values` with one server's edits applied: the differences between
/// `given_last_time` and `given_now`.
pub(super) fn with_edits(
    cluster_values: &Values,
    given_last_time: &Values,
    given_now: &Values,
) -> Values {
    let mut result = table::with_defaults(cluster_values);
    for setting in table::inherited() {
        match (
            given_last_time.get(setting.name),
            given_now.get(setting.name),
        ) {
            // The server has added or changed the setting.
            (old, Some(new)) if old != Some(new) => setting.set(&mut result, new.clone()),
            // The server has removed the setting, and the cluster was using this server's value.
            // The setting returns to its default, unless it is `Fixed` or `Annotation`.
            (Some(old), None) if setting.resets() && *old == setting.value(cluster_values) => {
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
fn undo_fixed_edits(cluster_values: &Values, proposed: &mut Values, reported: &mut Values) {
    for setting in table::of_kind(Kind::Fixed) {
        if setting.value(proposed) != setting.value(cluster_values) {
            setting.set(proposed, setting.value(cluster_values));
            reported.remove(setting.name);
        }
    }
}

/// Keeps a setting that was removed from the starting server from returning to its default while
/// another server is still given it. That server's value is proposed instead.
fn keep_settings_given_to_others(
    cluster_values: &Values,
    proposed: &mut Values,
    given: &Values,
    others: &[Report],
) {
    for setting in table::inherited() {
        let (name, old) = (setting.name, setting.value(cluster_values));
        let was_removed = !given.contains_key(name) && setting.value(proposed) != old;
        if was_removed && let Some(remaining) = value_given_to_others(others, name, &old) {
            setting.set(proposed, remaining.clone());
        }
    }
}

/// Chooses among the values that `others` are given for the setting `name`: `current` if one of
/// them has it, and otherwise the oldest server's value.
fn value_given_to_others<'a>(
    others: &'a [Report],
    name: &str,
    current: &str,
) -> Option<&'a String> {
    let given = || others.iter().filter_map(|report| report.given.get(name));
    let unchanged = given().find(|value| *value == current);
    // `others` begins with the oldest server.
    unchanged.or_else(|| given().next())
}

/// Updates `cluster_values` to `proposed`, and returns a log line for each change.
fn store_changes(cluster_values: &mut Values, proposed: &Values) -> Vec<String> {
    let mut changes = Vec::new();
    for setting in table::inherited() {
        let (old, new) = (setting.value(cluster_values), setting.value(proposed));
        if new != old {
            changes.push(format!(
                "changed the cluster's {} from {} to {}",
                setting.name,
                shown(&old),
                shown(&new)
            ));
            setting.set(cluster_values, new);
        }
    }
    changes
}

/// Chooses a cluster's first values. If the servers disagree, the oldest one usually wins.
fn initial_values(servers: &[Report], usage: &Usage) -> Values {
    // Fixed settings come from the server whose values best fit the existing Services and nodes.
    let best_fit = servers
        .iter()
        .min_by_key(|report| usage.misfit(&report.given));
    let value = |setting: &Setting| {
        let given = |report: &Report| report.given.get(setting.name).cloned();
        let oldest = || servers.iter().find_map(given);
        let chosen = match setting.kind {
            Kind::Fixed => best_fit.and_then(given),
            // Several servers may disagree about `pod-encryption`, so keep the value that is in
            // effect. A lone server's own value applies.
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
