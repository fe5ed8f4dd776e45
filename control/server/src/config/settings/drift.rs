//! Watches the stored cluster-wide settings (the [`Record`]) while a server runs, and keeps the
//! server's local copy of them (the [`Cache`]) up to date.
//!
//! It also raises a warning if the three values of a setting disagree. The *stored* value is in the
//! datastore, the *given* value is in this server's own configuration, and the *running* value is
//! the one that this server started with.

use super::cache::Cache;
use super::joining::difference;
use super::network::Usage;
use super::table::{self, CLUSTER_CIDR, Kind, SETTINGS, shown};
use super::{Record, Values, record};
use crate::config::ServerConfig;
use caravel_client::describe;
use caravel_exporter::warnings::{Entry as Finding, Severity, Warning};
use caravel_store::Store;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const PERIOD: Duration = Duration::from_secs(1);
/// The number of periods between two checks of the nodes' pod ranges.
const PERIODS_PER_NODE_CHECK: u32 = 30;
// The remedies for a given value that differs from the stored one, by the setting's `Kind`.
const FIXED_REMEDY: &str = "the server uses the cluster's value, which cannot change while Services, nodes or pods depend on it. Remove the setting, and restart the server";
const OUTDATED_REMEDY: &str = "the cluster's value applies. Remove the setting from this server or update it, and restart the server";
const NODE_REMEDY: &str = "other machines inherit the cluster's value. To give them this one, restart this server without the setting, and then with it";

/// Watches the stored settings on every server.
pub(crate) struct SettingsWatcher {
    store: Store,
    config: ServerConfig,
    /// A check is skipped while the stored record equals this one.
    last_checked: Option<Record>,
    /// The text of each raised warning, with the guard that keeps the warning active.
    warnings: Vec<(Finding, Warning)>,
}

impl SettingsWatcher {
    /// Runs the first check, so that the cache exists before the API is served.
    pub fn new(store: Store, config: ServerConfig) -> Self {
        let mut watcher = Self {
            store,
            config,
            last_checked: None,
            warnings: Vec::new(),
        };
        watcher.check();
        watcher
    }

    pub async fn run(&mut self, stop: CancellationToken) {
        stop.run_until_cancelled(self.check_periodically()).await;
        self.check();
    }

    async fn check_periodically(&mut self) {
        loop {
            for _ in 0..PERIODS_PER_NODE_CHECK {
                tokio::time::sleep(PERIOD).await;
                self.check();
            }
            // Force a full check, because the nodes can change while the record does not.
            self.last_checked = None;
        }
    }

    /// Updates the cache and the warnings. It also runs at shutdown, so that the cache is current
    /// even if another server changed a setting just before.
    pub fn check(&mut self) {
        if let Err(error) = self.try_check() {
            tracing::warn!("follow the cluster-wide settings: {}", describe(&error));
        }
    }

    fn try_check(&mut self) -> anyhow::Result<()> {
        let snapshot = self.store.snapshot();
        let mut stored_record = Record::load(&snapshot)?;
        let members = record::members(&snapshot)?;
        // Each server reports its given settings under its incarnation, the ID of its data
        // directory. Ignore the reports of servers that have left the cluster.
        stored_record
            .servers
            .retain(|report| members.contains(&report.incarnation));
        if self.last_checked.as_ref() == Some(&stored_record) {
            return Ok(());
        }
        self.last_checked = Some(stored_record.clone());
        caravel_host::blocking(|| {
            let mut found = findings(&stored_record, &self.config);
            // Only the leader checks the nodes.
            if let Some(values) = &stored_record.values
                && self.store.leadership().borrow().is_some()
            {
                found.extend(nodes_outside_cluster_cidr(values, &Usage::of(&snapshot)));
            }
            self.update_warnings(found);
            self.update_cache(&stored_record)
        })
    }

    /// Raises a warning for each new finding, and clears the warnings that are not in `found`.
    fn update_warnings(&mut self, found: Vec<Finding>) {
        self.warnings.retain(|(raised, _)| found.contains(raised));
        for finding in found {
            let is_raised = self.warnings.iter().any(|(raised, _)| *raised == finding);
            if is_raised {
                continue;
            }
            tracing::warn!("{}: {}", finding.message, finding.remedy);
            let warning = match finding.severity {
                Severity::Problem => Warning::problem(&finding.message, &finding.remedy),
                Severity::Notice => Warning::notice(&finding.message, &finding.remedy),
            };
            self.warnings.push((finding, warning));
        }
    }

    /// Does nothing until the record has the cluster's values and this server's report.
    fn update_cache(&self, record: &Record) -> anyhow::Result<()> {
        let Some(own_report) = record.report(self.store.identity().incarnation) else {
            return Ok(());
        };
        let Some(values) = record.values.clone() else {
            return Ok(());
        };
        let cache = Cache {
            values,
            given: own_report.given.clone(),
        };
        if Cache::load(&self.config.data_dir).as_ref() == Some(&cache) {
            return Ok(());
        }
        cache.save(&self.config.data_dir.join("db"))
    }
}

/// Returns the warnings about this server's settings. For an *inherited* setting, whose stored
/// value applies to all servers, there are two cases:
///
/// ```text
/// given    running    stored
/// -        1000       2000      another server has changed the value: restart this one
/// 1000     2000       2000      this server's configuration is overruled: update it
/// ```
pub(super) fn findings(record: &Record, config: &ServerConfig) -> Vec<Finding> {
    let mut found = differences_from_oldest_server(record, &config.settings.given);
    let Some(values) = &record.values else {
        return found;
    };
    let restart_remedy = match config.with_values(values) {
        Ok(_) => "restart this server".to_owned(),
        Err(error) => format!("correct the configuration, and restart this server: {error}"),
    };
    for setting in table::inherited() {
        let (name, stored) = (setting.name, setting.value(values));
        let running = setting.value(&config.settings.running);
        // Settings of these two kinds take effect on the nodes, not on this server. An outdated
        // running value is therefore no reason to restart the server.
        let is_for_nodes = matches!(setting.kind, Kind::Annotation | Kind::Node);
        let given = config.settings.given.get(name);
        if running != stored && !is_for_nodes {
            let message = format!(
                "{name} is {} on this server, but {} in the cluster",
                shown(&running),
                shown(&stored)
            );
            found.push(new_finding(Severity::Problem, message, &restart_remedy));
        } else if let Some(given) = given
            && *given != stored
        {
            let message = difference(name, given, &stored);
            found.push(match setting.kind {
                Kind::Fixed => new_finding(Severity::Problem, message, FIXED_REMEDY),
                Kind::Node => new_finding(Severity::Notice, message, NODE_REMEDY),
                _ => new_finding(Severity::Notice, message, OUTDATED_REMEDY),
            });
        }
    }
    found
}

/// Compares this server's `given` settings with those of the oldest server, for the settings that
/// should be equal but are not inherited.
fn differences_from_oldest_server(record: &Record, given: &Values) -> Vec<Finding> {
    let Some(oldest) = record.servers.first() else {
        return Vec::new();
    };
    let compared = SETTINGS.iter().filter(|setting| match setting.kind {
        // These depend on a server's own files, so they are never inherited.
        Kind::Compared => true,
        // Servers may be given different values for the settings of nodes.
        Kind::Annotation | Kind::Node => false,
        // During an upgrade from a release without stored values, nothing is inherited yet.
        _ => record.values.is_none(),
    });
    let found = compared.filter_map(|setting| {
        let (own, other) = (setting.value(given), setting.value(&oldest.given));
        let message = format!(
            "{} is {} on this server, but {} on {}",
            setting.name,
            shown(&own),
            shown(&other),
            oldest.name
        );
        let remedy = "give all servers the same value, and restart them";
        (own != other).then(|| new_finding(Severity::Problem, message, remedy))
    });
    found.collect()
}

/// Reports nodes whose pod range is outside `cluster-cidr`. Servers with differing settings
/// may have allocated such a range.
pub(super) fn nodes_outside_cluster_cidr(values: &Values, usage: &Usage) -> Option<Finding> {
    let outside = usage.nodes_outside(values);
    let (name, range) = outside.first()?;
    let message = format!(
        "node {name} has the pod range {range}, which is outside cluster-cidr {} (affected nodes: {})",
        values.get(CLUSTER_CIDR)?,
        outside.len()
    );
    let remedy = "set a cluster-cidr that contains the ranges of all nodes, or drain and delete the node, which then gets a new range";
    Some(new_finding(Severity::Problem, message, remedy))
}

fn new_finding(severity: Severity, message: String, remedy: &str) -> Finding {
    Finding {
        severity,
        message,
        remedy: remedy.to_owned(),
    }
}
