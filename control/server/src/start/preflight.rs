//! Checks whether a server would be able to start, by reading the same files that it reads at
//! start-up. The checks change nothing, so they can run while the server is running.
//!
//! One of those files is the *enrollment*, which records the server's cluster and its member ID.

use crate::config::ServerConfig;
use crate::config::settings::Values;
use crate::quorum::enrollment::{self, Enrollment};
use crate::quorum::join::server_token;
use crate::quorum::{self, Start, StoreDir};
use anyhow::{Context as _, Result, ensure};
use caravel_auth::join::JoinToken;
use caravel_host::PerHost;
use caravel_store::Store;
use caravel_store::keys::{KeyError, KeyRing};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The store that this process has open, with the paths of its files.
#[derive(Clone)]
struct OpenStore {
    store: Store,
    db: PathBuf,
    keys: PathBuf,
    /// See [`overruled_settings`].
    overruled: Values,
}

fn open_store() -> MutexGuard<'static, Option<OpenStore>> {
    static OPEN: PerHost<Mutex<Option<OpenStore>>> = PerHost::new(Mutex::default);
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard that makes the open store known to this module while the process serves the API.
pub(crate) struct Serving;

impl Serving {
    pub fn begin(store: &Store, config: &ServerConfig) -> Self {
        // `given` has this server's own configuration, and `running` the values that are in effect.
        let given = &config.settings.given;
        let mut overruled = config.settings.running.clone();
        overruled.retain(|name, value| given.get(name).is_some_and(|own| own != value));
        *open_store() = Some(OpenStore {
            store: store.clone(),
            db: config.data_dir.join("db"),
            keys: config.etc_dir.join("keys"),
            overruled,
        });
        Self
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        *open_store() = None;
    }
}

/// Whether this process runs a server that has finished starting.
#[must_use]
pub fn is_serving() -> bool {
    open_store().is_some()
}

/// Returns the settings for which the cluster's stored value overrides a different value in this
/// server's own configuration.
#[must_use]
pub fn overruled_settings() -> Values {
    let overruled = open_store().as_ref().map(|open| open.overruled.clone());
    overruled.unwrap_or_default()
}

/// If this process has the datastore open, checks that the datastore's files and encryption keys
/// are still on disk. Only this process can check that, because it has the datastore locked.
///
/// # Errors
/// A file or a key that is in use was removed or replaced.
pub fn check_open_store() -> Result<()> {
    let Some(open) = open_store().clone() else {
        return Ok(());
    };
    // A datastore's directory must contain both of these.
    for file in ["guard", "sled"].map(|name| open.db.join(name)) {
        ensure!(
            file.exists(),
            "{} is missing. Save a snapshot while this server still runs",
            file.display()
        );
    }
    let (in_use, _) = open.store.keys();
    let create_if_missing = false;
    KeyRing::open(&open.keys, create_if_missing)?;
    // Include the retired keys, because a rotation may have retired a key since `in_use` was read.
    let on_disk = caravel_store::keys::retired::all(&open.keys)?;
    for (id, key) in in_use {
        ensure!(
            on_disk.contains(&(id, key)),
            KeyError::Wrong(open.keys.join(format!("store-{id}.key")), id)
        );
    }
    Ok(())
}

/// Whether the server would find a datastore at start-up. One that an interrupted restore left in
/// `db.committed` or `db/restore.committed` counts too.
#[must_use]
pub fn has_datastore(data_dir: &Path) -> bool {
    ["db", "db.committed", "db/restore.committed"]
        .iter()
        .any(|name| caravel_store::contains_datastore(&data_dir.join(name)))
}

/// Whether the server with these directories has created or restored a cluster, as opposed to
/// joining an existing cluster.
#[must_use]
pub fn is_founder(data_dir: &Path, etc_dir: &Path) -> bool {
    let enrollment = Enrollment::load(etc_dir).ok().flatten();
    enrollment.map_or_else(|| has_datastore(data_dir), |enrollment| enrollment.founder)
}

/// Whether the server with this directory was first started by release 0.5.0 or an earlier one.
#[must_use]
pub fn is_from_early_release(etc_dir: &Path) -> bool {
    // Those releases did not record their version in the enrollment.
    enrollment::creator(etc_dir).is_none()
}

fn next_start(config: &ServerConfig) -> Result<Start> {
    let enrollment = Enrollment::load(&config.etc_dir)?;
    let store_dir = if has_datastore(&config.data_dir) {
        StoreDir::HasStore
    } else {
        StoreDir::of(&config.data_dir)
    };
    quorum::decide(store_dir, enrollment, config.join.is_some())
}

/// Whether the server needs the join token at its next start, to request a member ID.
#[must_use]
pub fn needs_token(config: &ServerConfig) -> bool {
    matches!(next_start(config), Ok(Start::RequestId))
}

/// Checks whether a server with this configuration would start.
///
/// # Errors
/// The reason why the start would fail.
pub fn check(config: &ServerConfig) -> Result<()> {
    config.metrics.check()?;
    // Fail if an edit of the configuration contradicts the settings inherited from the cluster.
    config.check_edits()?;
    let address = config.listen.ip();
    std::net::UdpSocket::bind((address, 0))
        .with_context(|| format!("cannot listen on bind-address {address}"))?;
    // Check the syntax of `server-token`, unless it is a plain password. The CA's hash is a dummy.
    if let Some(token) = server_token::with_id(config) {
        server_token::parse(token, &"0".repeat(64))?;
    }
    if let Some(log) = &config.audit_log {
        let path = std::path::absolute(&log.path)?;
        // The server creates its own directories and their parents at start-up.
        let will_be_created = |parent: &Path| {
            config.data_dir.starts_with(parent) || config.etc_dir.starts_with(parent)
        };
        ensure!(
            !path.is_dir()
                && path
                    .parent()
                    .is_some_and(|parent| parent.is_dir() || will_be_created(parent)),
            "audit-log-path {} is not a file in an existing directory",
            path.display()
        );
    }
    match next_start(config)? {
        Start::Create => {}
        // The server would begin to join a cluster.
        Start::RequestId => {
            caravel_client::join::check_servers(config.join.as_deref().unwrap_or_default())?;
            let token = config.join_token.as_deref();
            let token = token
                .context("--join needs --token or CARAVEL_JOIN_TOKEN: `caravel member add` on a server prints one")?;
            JoinToken::from_setting(token).context("--token")?;
        }
        // The server would continue an interrupted join.
        Start::Join(_) => drop(enrollment::load_tls(&config.etc_dir)?),
        // The server would restart with its existing datastore.
        Start::Return(_) => {
            let create_if_missing = false;
            drop(KeyRing::open(
                &config.etc_dir.join("keys"),
                create_if_missing,
            )?);
        }
    }
    Ok(())
}
