//! Watches the stored cluster-wide settings while a server runs, and keeps the server's local copy
//! of them (the *cache*) up to date.
//!
//! It also raises a warning if a stored value differs from the value that this server is *running*
//! with, or from the value that is *given* in the server's own configuration.
//!
//! The stored settings are a [`Record`]. It has the cluster's `values`, which servers *inherit*,
//! and a *report* of the settings that each server was given. A setting's [`Kind`] says how it is
//! shared: `Fixed` cannot change, `Annotation` can be changed with kubectl, `Node` is a default for
//! nodes, and `Compared` is not inherited but should be equal on all servers.

use super::cache::Cache;
use super::joining::difference;
use super::network::Usage;
use super::table::{self, CLUSTER_CIDR, Kind, SETTINGS, shown};
use super::{Record, Values, record};
use crate::config::ServerConfig;
use caravel_client::describe;
use caravel_exporter::warnings::{Entry, Severity, Warning};
use caravel_store::Store;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const PERIOD: Duration = Duration::from_secs(1);
/// The number of periods between two checks of the nodes' pod ranges.
const PERIODS_PER_NODE_CHECK: u32 = 30;
const FIXED_REMEDY: &str = "the server uses the cluster's value, which cannot change while Services, nodes or pods depend on it. Remove the setting, and restart the server";
const OUTDATED_REMEDY: &str = "the cluster's value applies. Remove the setting from this server or update it, and restart the server";
const NODE_REMEDY: &str = "other machines inherit the cluster's value. To give them this one, restart this server without the setting, and then with it";

/// Watches the stored settings on every server.
pub(crate) struct SettingsWatcher {
    store: Store,
    config: ServerConfig,
    /// The record at the last check. A check is skipped while the record stays the same.
    record: Option<Record>,
    warnings: Vec<(Entry, Warning)>,
}

impl SettingsWatcher {
    /// Runs the first check, so that the cache exists before the API is served.
    pub fn new(store: Store, config: ServerConfig) -> Self {
        let mut follower = Self {
            store,
            config,
            record: None,
            warnings: Vec::new(),
        };
        follower.check();
        follower
    }

    pub async fn run(&mut self, stop: CancellationToken) {
        stop.run_until_cancelled(self.follow()).await;
        self.check();
    }

    async fn follow(&mut self) {
        loop {
            for _ in 0..PERIODS_PER_NODE_CHECK {
                tokio::time::sleep(PERIOD).await;
                self.check();
            }
            // Force a full check, because the nodes can change while the record does not.
            self.record = None;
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
        let (mut record, members) = (Record::load(&snapshot)?, record::members(&snapshot)?);
        // Ignore former members. An incarnation is the random ID of a member's data directory.
        record
            .servers
            .retain(|report| members.contains(&report.incarnation));
        if self.record.as_ref() == Some(&record) {
            return Ok(());
        }
        self.record = Some(record.clone());
        caravel_host::blocking(|| {
            let mut found = findings(&record, &self.config);
            // Only the leader checks the nodes.
            if let Some(values) = &record.values
                && self.store.leadership().borrow().is_some()
            {
                found.extend(nodes_outside_cluster_cidr(values, &Usage::of(&snapshot)));
            }
            self.update_warnings(found);
            self.save(&record)
        })
    }

    /// Raises a warning for each new entry in `found`, and clears the warnings that are not in it.
    fn update_warnings(&mut self, found: Vec<Entry>) {
        self.warnings.retain(|(entry, _)| found.contains(entry));
        for entry in found {
            if self.warnings.iter().all(|(raised, _)| *raised != entry) {
                tracing::warn!("{}: {}", entry.message, entry.remedy);
                let warning = match entry.severity {
                    Severity::Problem => Warning::problem(&entry.message, &entry.remedy),
                    Severity::Notice => Warning::notice(&entry.message, &entry.remedy),
                };
                self.warnings.push((entry, warning));
            }
        }
    }

    fn save(&self, record: &Record) -> anyhow::Result<()> {
        let own = record.report(self.store.identity().incarnation);
        let Some((values, own)) = record.values.clone().zip(own) else {
            return Ok(());
        };
        let cache = Cache {
            values,
            given: own.given.clone(),
        };
        if Cache::load(&self.config.data_dir).as_ref() == Some(&cache) {
            return Ok(());
        }
        cache.save(&self.config.data_dir.join("db"))
    }
}

pub(super) fn findings(record: &Record, config: &ServerConfig) -> Vec<Entry> {
    let mut found = differences_from_oldest_server(record, &config.settings.given);
    let Some(values) = &record.values else {
        return found;
    };
    let restart = match config.with_values(values) {
        Ok(_) => "restart this server".to_owned(),
        Err(error) => format!("correct the configuration, and restart this server: {error}"),
    };
    for setting in table::inherited() {
        let (name, stored) = (setting.name, setting.value(values));
        let running = setting.value(&config.settings.running);
        if running != stored && !matches!(setting.kind, Kind::Annotation | Kind::Node) {
            let message = format!(
                "{name} is {} on this server, but {} in the cluster",
                shown(&running),
                shown(&stored)
            );
            found.push(entry(Severity::Problem, message, &restart));
        } else if let Some(given) = config
            .settings
            .given
            .get(name)
            .filter(|given| **given != stored)
        {
            let message = difference(name, given, &stored);
            found.push(match setting.kind {
                Kind::Fixed => entry(Severity::Problem, message, FIXED_REMEDY),
                Kind::Node => entry(Severity::Notice, message, NODE_REMEDY),
                _ => entry(Severity::Notice, message, OUTDATED_REMEDY),
            });
        }
    }
    found
}

/// Compares the settings that are not inherited with those of the oldest server. During an upgrade
/// from a release without stored values, nothing is inherited yet, so more settings are compared.
fn differences_from_oldest_server(record: &Record, given: &Values) -> Vec<Entry> {
    let compared = SETTINGS.iter().filter(|setting| match setting.kind {
        Kind::Compared => true,
        Kind::Annotation | Kind::Node => false,
        _ => record.values.is_none(),
    });
    let found = compared.filter_map(|setting| {
        let oldest = record.servers.first()?;
        let (own, other) = (setting.value(given), setting.value(&oldest.given));
        let message = format!(
            "{} is {} on this server, but {} on {}",
            setting.name,
            shown(&own),
            shown(&other),
            oldest.name
        );
        let remedy = "give all servers the same value, and restart them";
        (own != other).then(|| entry(Severity::Problem, message, remedy))
    });
    found.collect()
}

/// Reports nodes whose pod range is outside `cluster-cidr`. Servers with differing settings
/// may have allocated such a range.
pub(super) fn nodes_outside_cluster_cidr(values: &Values, usage: &Usage) -> Option<Entry> {
    let outside = usage.nodes_outside(values);
    let (name, range) = outside.first()?;
    let message = format!(
        "node {name} has the pod range {range}, which is outside cluster-cidr {} (affected nodes: {})",
        values.get(CLUSTER_CIDR)?,
        outside.len()
    );
    let remedy = "set a cluster-cidr that contains the ranges of all nodes, or drain and delete the node, which then gets a new range";
    Some(entry(Severity::Problem, message, remedy))
}

fn entry(severity: Severity, message: String, remedy: &str) -> Entry {
    Entry {
        severity,
        message,
        remedy: remedy.to_owned(),
    }
}
