//! The stored record of the cluster-wide settings. Its key belongs to no API resource, so no API
//! request can reach the record. A *member* is a server of the cluster.

use super::table::POD_ENCRYPTION;
use super::{Values, network};
use anyhow::Context as _;
use caravel_api::{Encoded, Key};
use caravel_peers::{RosterError, roster};
use caravel_store::{Change, Expect, Snapshot, Txn};
use serde::{Deserialize, Serialize};

pub(super) const KEY: &str = "/registry/caravel/settings/cluster";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The cluster's values. They are absent until every member has stored a [`Report`]. Until
    /// then, each server runs with its own configuration.
    pub values: Option<Values>,
    /// The report of each member, oldest member first.
    pub(super) servers: Vec<Report>,
}

/// The settings that a server was given at its last start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub name: String,
    /// The random ID of the server's data directory. The member ID would not identify the server,
    /// because member IDs are reused after a restore.
    pub incarnation: u64,
    pub given: Values,
    /// Whether `given` includes the settings that nodes inherit. Up to release 0.5.0, it did not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_node_settings: bool,
}

impl Record {
    pub fn load(snapshot: &Snapshot) -> anyhow::Result<Self> {
        let Some(entry) = snapshot.entry(&Key::from(KEY)) else {
            return Ok(Self::default());
        };
        let mut record: Self =
            serde_json::from_slice(&entry.json).context("read the cluster-wide settings")?;
        // The effective value of `pod-encryption` is in an annotation, which users may change with
        // kubectl. That value replaces the one in the record.
        if let Some(live) = network::encryption(snapshot)
            && let Some(values) = &mut record.values
        {
            values.insert(POD_ENCRYPTION.to_owned(), live);
        }
        Ok(record)
    }

    /// Returns a transaction that stores this record. It conflicts if the stored record has changed
    /// since `snapshot`.
    pub(super) fn replacing(&self, snapshot: &Snapshot) -> anyhow::Result<Txn> {
        let key = Key::from(KEY);
        let stored = snapshot.entry(&key);
        let mut json = serde_json::to_value(self)?;
        json["metadata"] = serde_json::json!({ "name": "cluster" });
        Ok(Txn::new().with(Change::Put {
            key,
            expect: stored.map_or(Expect::Absent, |entry| Expect::At(entry.revision)),
            object: Encoded::new(json.to_string())?,
        }))
    }

    pub(super) fn report(&self, incarnation: u64) -> Option<&Report> {
        self.servers
            .iter()
            .find(|report| report.incarnation == incarnation)
    }

    /// Returns the settings that a restored backup has for the server `name`. The caller compares
    /// them with the server's current settings, `given`, to find what was edited since.
    ///
    /// A setting that `given` lacks is left out, so that it does not count as removed. The backup
    /// may have been restored on a new machine, without the old configuration file.
    pub(super) fn before_restore(&self, name: &str, given: &Values) -> Values {
        let namesake = self.servers.iter().find(|report| report.name == name);
        let mut before = namesake
            .map(|report| report.given.clone())
            .unwrap_or_default();
        before.retain(|key, _| given.contains_key(key));
        before
    }
}

/// Returns the [`Report::incarnation`] of each current member, the oldest first.
pub(super) fn members(snapshot: &Snapshot) -> Result<Vec<u64>, RosterError> {
    let members = roster::living(snapshot)?;
    Ok(members.iter().map(|member| member.incarnation).collect())
}
