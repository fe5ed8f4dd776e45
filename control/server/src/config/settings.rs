//! Cluster-wide settings, which are stored once and inherited by every server (ADR 70).
//!
//! A server's own configuration (flags, environment and file) is *given* to it. A given value that
//! has changed since the server's last start is an *edit*. Only an edit changes the stored value.
//! A starting server takes two steps:
//!
//! 1. [`ServerConfig::inheriting`] applies the edits to the [`Cache`], a file with a copy of the
//!    stored values. Some settings, such as the election timeout, are needed before there is a
//!    quorum.
//! 2. Once there is a quorum, [`reconcile`] writes the edits to the stored [`Record`], and takes
//!    the cluster's current values from that record.
//!
//! Below, `values` are the cluster's stored values, and `running` are those that this server uses.

pub(crate) mod cache;
pub(crate) mod drift;
pub(crate) mod joining;
mod merge;
mod network;
mod record;
mod table;
#[cfg(test)]
mod tests;

pub use crate::config::{
    ClusterSettings, Component, DECLARATIONS, Declaration, Form, InvalidValue, Kind, LocalSettings,
    Overlay, PodNetwork, Values,
};
pub use joining::difference_prefix;
pub(crate) use record::Record;

use crate::config::{ServerConfig, ServerConfigError};
use anyhow::Context as _;
use cache::Cache;
use caravel_client::describe;
use caravel_rpc::cluster::v1::ClusterConfig;
use caravel_store::{CommitError, NoQuorum, Snapshot, Store};
use record::Report;
use std::net::Ipv6Addr;
use std::time::Duration;
use table::{API_ADDRESS, POD_ENCRYPTION, SETTINGS};

const CONTRADICTION: &str = "the edit contradicts the cluster's other settings";
const RETRY: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error(transparent)]
    Value(#[from] InvalidValue),
    #[error(transparent)]
    Config(#[from] ServerConfigError),
}

/// The error that ends a server's first start with `--join`. The caller restarts the process,
/// because the privileges that the process needs depend on the settings that it has just inherited.
#[derive(Debug, thiserror::Error)]
#[error("the server must restart with the cluster's settings")]
pub struct RestartNeeded;

/// The default of a cluster-wide flag, or `None` for any other flag.
#[must_use]
pub fn default_of(flag: &str) -> Option<String> {
    let setting = SETTINGS.iter().find(|setting| setting.name == flag)?;
    Some(setting.default())
}

/// The API address that the server in `data_dir` inherits.
#[must_use]
pub fn cached_api_address(data_dir: &std::path::Path) -> Option<std::net::IpAddr> {
    Cache::load(data_dir)?.values.get(API_ADDRESS)?.parse().ok()
}

/// The stored settings for the node `name`, or for a new node. `None` if nothing is stored yet.
pub(crate) fn for_node(snapshot: &Snapshot, name: Option<&str>) -> Option<ClusterConfig> {
    network::for_node(&Record::load(snapshot).ok()?.values?, snapshot, name)
}

impl ServerConfig {
    /// Records the cluster-wide `flags` that were given, and takes the other settings from the
    /// cache.
    pub fn inheriting(mut self, flags: &Values) -> Result<Self, InvalidValue> {
        let given = table::canonical(flags)?;
        self.apply(&given)?;
        self.settings.given = given;
        // Without a cache, or if its values do not work here, only the given settings apply.
        let cache = Cache::load(&self.data_dir);
        let inherited = cache.and_then(|cache| {
            self.with_usable_values(&cache.with_local_edits(&self.settings.given))
                .ok()
        });
        Ok(inherited.unwrap_or(self))
    }

    /// The value of the annotation from which nodes learn the setting `pod-encryption`. It is
    /// `None` if this server was not given the setting, and so does not write the annotation.
    pub(crate) fn pod_encryption(&self) -> Option<String> {
        let is_given = self.settings.given.contains_key(POD_ENCRYPTION);
        is_given.then(|| self.cluster.encryption_annotation())
    }

    /// Returns an error if the server's next start would fail because an edit contradicts the
    /// inherited settings.
    pub(crate) fn check_edits(&self) -> anyhow::Result<()> {
        let Some(cache) = Cache::load(&self.data_dir) else {
            return Ok(());
        };
        let mut edited = cache.with_local_edits(&self.settings.given);
        if self.with_usable_values(&edited).is_ok() {
            return Ok(());
        }
        // A start ignores an edit of a fixed setting, such as the Service CIDR, while objects
        // depend on the old value. So check again without those edits.
        for setting in table::of_kind(Kind::Fixed) {
            setting.set(&mut edited, setting.value(&cache.values));
        }
        // If no edit remains, the inherited values themselves fail here, and no edit is to blame.
        let has_other_edits = edited != table::with_defaults(&cache.values);
        if has_other_edits {
            self.with_usable_values(&edited).context(CONTRADICTION)?;
        }
        Ok(())
    }

    /// The cluster-wide flags that differ from their defaults, for a server that cannot inherit them.
    #[must_use]
    pub fn shared_flags(&self) -> Vec<String> {
        let flags = table::inherited().filter_map(|setting| {
            let value = setting.value(&self.settings.running);
            let default = setting.default();
            if value == default {
                None
            } else if default == "false" {
                // A boolean flag is written without a value.
                Some(format!("--{}", setting.name))
            } else {
                Some(format!("--{}={value}", setting.name))
            }
        });
        flags.collect()
    }

    /// Puts `values` into effect. A setting that is absent gets its default.
    fn apply(&mut self, values: &Values) -> Result<(), InvalidValue> {
        self.cluster = ClusterSettings::from_values(values)?;
        self.settings.running = table::with_defaults(values);
        // A listener on `0.0.0.0` cannot serve an IPv6 API address, so listen on `::` instead.
        let needs_ipv6 = self.cluster.api_address.is_some_and(|ip| ip.is_ipv6());
        if needs_ipv6 && self.listen.ip().is_unspecified() {
            self.listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        Ok(())
    }

    /// Returns a copy of the configuration with `values` applied, if that copy is valid.
    fn with_values(&self, values: &Values) -> Result<Self, SettingsError> {
        let mut config = self.clone();
        config.apply(values)?;
        config.check()?;
        Ok(config)
    }

    /// The configuration with `values` applied. If this server cannot serve an inherited API
    /// address, for example because `bind-address` is set, that address is left out.
    fn with_usable_values(&self, values: &Values) -> Result<Self, SettingsError> {
        let is_address_inherited = self.settings.given.get(API_ADDRESS) != values.get(API_ADDRESS);
        match self.with_values(values) {
            Err(SettingsError::Config(ServerConfigError::ApiAddress(..)))
                if is_address_inherited =>
            {
                let mut values = values.clone();
                values.remove(API_ADDRESS);
                self.with_values(&values)
            }
            result => result,
        }
    }
}

/// Stores this server's edits, and returns its configuration with the cluster's values. Waits for a quorum.
pub(crate) async fn reconcile(
    store: &Store,
    config: &ServerConfig,
) -> anyhow::Result<ServerConfig> {
    loop {
        match try_reconcile(store, config).await {
            Err(error) if is_temporary(&error) => {
                tracing::warn!(
                    "the cluster-wide settings are not stored yet: {}",
                    describe(&error)
                );
                tokio::time::sleep(RETRY).await;
            }
            result => return result,
        }
    }
}

fn is_temporary(error: &anyhow::Error) -> bool {
    let commit = error.downcast_ref::<CommitError>();
    error.is::<NoQuorum>() || commit.is_some_and(|error| !matches!(error, CommitError::TooLarge(_)))
}

async fn try_reconcile(store: &Store, config: &ServerConfig) -> anyhow::Result<ServerConfig> {
    let snapshot = store.fresh_snapshot().await?;
    let stored_record = Record::load(&snapshot)?;
    // The record keeps a report of each server's given settings. Comparing this server's new report
    // with its previous one reveals the edits.
    let own_report = Report {
        name: config.name.clone(),
        incarnation: store.identity().incarnation,
        given: config.settings.given.clone(),
        has_node_settings: true,
    };
    // `usage` describes the network settings that existing objects depend on.
    let usage = caravel_host::blocking(|| network::Usage::of(&snapshot));
    let mut merged = merge::merge(
        &stored_record,
        own_report,
        &record::members(&snapshot)?,
        &usage,
    );
    // Refuse edits that do not work together with the cluster's other values.
    if !merged.changes.is_empty() {
        let checked = config.with_usable_values(&merged.running);
        checked.context(CONTRADICTION)?;
    }
    if merged.record != stored_record {
        let mut txn = merged.record.replacing(&snapshot)?;
        // Nodes learn `pod-encryption` from an annotation, which must change in the same
        // transaction as the record. Otherwise a crash between the two writes would leave the
        // annotation unchanged for good, because the next start would see no edit.
        if config.settings.given.contains_key(POD_ENCRYPTION)
            && let Some(value) = merged.running.get(POD_ENCRYPTION)
            && let Some(annotation_change) = network::switch_encryption(&snapshot, value)?
        {
            txn = txn.with(annotation_change);
        }
        store.commit(txn).await?;
    }
    for change in &merged.changes {
        tracing::info!("{change}");
    }
    // The record has no cluster-wide values until every server has stored its report. Until then,
    // there is nothing to inherit.
    if merged.record.values.is_none() {
        return Ok(config.clone());
    }
    // Early settings are those that were needed before the quorum. They are already in use, and
    // keep their values until the next restart.
    for setting in table::of_kind(Kind::Early) {
        setting.set(&mut merged.running, setting.value(&config.settings.running));
    }
    // If the stored values do not work on this server, the server keeps its own configuration, and
    // `drift` reports the reason.
    let inherited = config.with_usable_values(&merged.running);
    Ok(inherited.unwrap_or_else(|_| config.clone()))
}
