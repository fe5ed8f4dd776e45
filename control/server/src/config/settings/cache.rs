//! A server's local copy of the cluster-wide settings. The server needs some settings before it has
//! a quorum, and so before it can read them from the datastore.
//!
//! The cluster stores one value of each setting, which all servers use. An administrator changes
//! that value by *editing* the configuration of any one server. To detect such an edit, the copy
//! also remembers this server's previous configuration. For `election-timeout`:
//!
//! ```text
//! cluster's value   previous configuration   configuration now   the server starts with
//! 2000              1000                     1000                2000, since nothing was edited
//! 2000              1000                     3000                3000
//! ```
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
    /// The cluster's values.
    pub values: Values,
    /// This server's previous configuration: the settings that the cluster last recorded for it.
    pub given: Values,
}

impl Cache {
    /// Returns `None` if the file is missing or damaged. The running server then writes the file
    /// again.
    pub fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data_dir.join("db").join(FILE)).ok()?).ok()
    }

    pub fn save(&self, store_dir: &Path) -> anyhow::Result<()> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(store_dir)?;
        crate::quorum::enrollment::write(&store_dir.join(FILE), &serde_json::to_vec_pretty(self)?)
    }

    /// Returns the cluster's values, with the edits that were made to this server's configuration.
    /// The edits apply before the cluster has stored them, because the cluster may need one, such
    /// as a longer election timeout, to reach a quorum.
    pub fn with_local_edits(&self, current_config: &Values) -> Values {
        let (cluster_values, previous_config) = (&self.values, &self.given);
        merge::with_edits(cluster_values, previous_config, current_config)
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
        // The previous configuration is the one that the backup has for this server's name. Only
        // the settings that are also in `current_config` are taken. On a new machine without the
        // old configuration file, the others would count as removed.
        let current_config = &config.settings.given;
        Some(Self {
            given: record.before_restore(&config.name, current_config),
            values: record.values?,
        })
    }
}
