//! A server's local copy of the cluster-wide settings. The server needs some settings before it has
//! a quorum, and so before it can read them from the datastore.
//!
//! The file is in the store's directory, so that it is restored, moved and deleted with the store.

use super::{Record, Values, merge, record};
use crate::config::ServerConfig;
use caravel_api::Key;
use caravel_store::backup::Restored;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

const FILE: &str = "settings.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cache {
    /// The cluster's stored values.
    pub values: Values,
    /// The settings in this server's own configuration, as the cluster last recorded them.
    pub given: Values,
}

impl Cache {
    /// Returns `None` if the file is missing or damaged. The running server then writes the file
    /// again.
    pub fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data_dir.join("db").join(FILE)).ok()?).ok()
    }

    /// The datastore key of the settings. A restore must capture the value at this key, so that
    /// [`Cache::of_restored`] can read it.
    pub fn datastore_key() -> Key {
        Key::from(record::KEY)
    }

    /// Builds the copy from the settings in a backup that has just been restored.
    pub fn of_restored(restored: &Restored, config: &ServerConfig) -> Option<Self> {
        let record: Record =
            serde_json::from_slice(restored.captured.get(&Self::datastore_key())?).ok()?;
        Some(Self {
            // The settings that the backup recorded for the server with this name.
            given: record.before_restore(&config.name, &config.settings.given),
            values: record.values?,
        })
    }

    pub fn save(&self, store_dir: &Path) -> anyhow::Result<()> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(store_dir)?;
        crate::quorum::enrollment::write(&store_dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }

    /// Returns the cached values, with the changes that were made to this server's configuration
    /// since the cluster recorded it. `given` is the configuration now. The changes apply at once,
    /// because the cluster may need one, such as a longer election timeout, to reach a quorum.
    pub fn edited(&self, given: &Values) -> Values {
        merge::edited(&self.values, &self.given, given)
    }
}
