//! Registers the CSI, DRA and device plugins that put a socket into the kubelet's directory
//! `plugins_registry`. A plugin stays registered for as long as its socket exists.
//!
//! `run` scans the directory every second, and keeps one task for each socket. That task,
//! `register_with_retries`, calls `register`: it asks the plugin for its type, lets `accept` hand
//! the plugin to the manager for that type, and tells the plugin the outcome. The result is a
//! future that keeps the plugin registered, so aborting the task deregisters the plugin.
//!
//! It follows upstream's `pkg/kubelet/pluginmanager`.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_host::Backoff;
use caravel_kubelet::registration::registration_client::RegistrationClient;
use caravel_kubelet::registration::{Empty, Info, Outcome};
use caravel_node_state::events::Events;
use caravel_supervisor::{Component, busy, restart_on_panic};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::{AbortHandle, JoinSet};

use crate::csi::{self, Csi};
use crate::devices::{self, Devices};
use crate::dra::{self, Dra};
use crate::registration::RegistrationError;
use crate::settings::Settings;
use crate::socket::{call, channel};

const SCAN_PERIOD: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 256;
const MAX_DEPTH: usize = 3;

/// A socket's path, inode number, and modification time in seconds and nanoseconds. The path alone
/// is not enough, since a restarted plugin creates a new socket at the same path.
type SocketIdentity = (PathBuf, u64, i64, i64);

#[derive(Clone)]
pub struct PluginWatcher {
    pub settings: Settings,
    pub events: Events,
    pub csi: Csi,
    pub devices: Devices,
    pub dra: Dra,
}

impl PluginWatcher {
    /// Returns the supervised task that watches the directory. The plugins are deregistered when
    /// the task stops, and found again when it restarts. The task is *auxiliary*: its health does
    /// not affect the node's readiness.
    pub fn component(self) -> Component {
        Component::restarting("plugin-watcher", Arc::new(self), Self::run).auxiliary()
    }

    async fn run(self: Arc<Self>) {
        let directory = self.settings.kubelet_dir.join("plugins_registry");
        let mut running = JoinSet::new();
        let mut known = BTreeMap::<SocketIdentity, AbortHandle>::new();
        loop {
            // The supervisor reports this task as stalled if the guard is held for too long.
            let stall_guard = busy();
            let mut found = Vec::new();
            caravel_host::blocking(|| scan(&directory, MAX_DEPTH, &mut found));
            // Deregister the plugins whose socket has been removed or replaced.
            for (_, task) in known.extract_if(.., |socket, _| !found.contains(socket)) {
                task.abort();
            }
            // Reap the finished tasks, and then start a task for each new socket.
            while running.try_join_next().is_some() {}
            for socket in found {
                let (path, ..) = &socket;
                let task = restart_on_panic((self.clone(), path.clone()), register_with_retries);
                known.entry(socket).or_insert_with(|| running.spawn(task));
            }
            drop(stall_guard);
            tokio::time::sleep(SCAN_PERIOD).await;
        }
    }
}

fn scan(directory: &Path, depth: usize, found: &mut Vec<SocketIdentity>) {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries.take(MAX_ENTRIES) {
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if is_hidden || found.len() == MAX_ENTRIES {
            continue;
        }
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() && depth > 0 => scan(&entry.path(), depth - 1, found),
            Ok(metadata) if metadata.file_type().is_socket() => {
                found.push((
                    entry.path(),
                    metadata.ino(),
                    metadata.mtime(),
                    metadata.mtime_nsec(),
                ));
            }
            _ => {}
        }
    }
}

async fn register_with_retries((watcher, socket): (Arc<PluginWatcher>, PathBuf)) {
    let mut backoff = Backoff::new(SCAN_PERIOD, MAX_BACKOFF);
    loop {
        match register(&watcher, &socket).await {
            Ok(registration) => {
                // This completes only for a device plugin that has disconnected or been replaced.
                registration.await;
                backoff.reset();
            }
            Err(error) => {
                tracing::warn!(%error, socket = %socket.display(), "plugin not registered")
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Registers the plugin. It stays registered until the returned future completes or is dropped.
async fn register<'a>(
    watcher: &'a PluginWatcher,
    socket: &Path,
) -> Result<BoxFuture<'a, ()>, RegistrationError> {
    let mut client = RegistrationClient::new(channel(socket)?);
    let info = call(CALL_TIMEOUT, Empty {}, |request| client.get_info(request)).await?;
    let accepted = accept(watcher, socket, &info).await;
    let error = accepted
        .as_ref()
        .err()
        .map(ToString::to_string)
        .unwrap_or_default();
    if accepted.is_err() {
        let message = format!("the plugin at {} was refused: {error}", socket.display());
        watcher.events.warn_node(
            &watcher.settings.node_name,
            "PluginRegistrationFailed",
            message,
        );
    }
    let registered = accepted.is_ok();
    let outcome = Outcome { registered, error };
    let notified = call(CALL_TIMEOUT, outcome, |request| {
        client.notify_registration_status(request)
    })
    .await;
    // A refusal is the more useful error. If only the notification failed, dropping `accepted`
    // deregisters the plugin, and the caller retries.
    let registration = accepted?;
    notified?;
    Ok(registration)
}

/// Returns a future that never completes, and keeps `registered` alive until it is dropped.
fn hold<'a>(registered: impl Send + 'a) -> BoxFuture<'a, ()> {
    let forever = std::future::pending::<()>();
    forever.map(move |()| drop(registered)).boxed()
}

/// Hands the plugin to the manager for its type, and returns the future that keeps it registered.
async fn accept<'a>(
    watcher: &'a PluginWatcher,
    socket: &Path,
    info: &Info,
) -> Result<BoxFuture<'a, ()>, RegistrationError> {
    let endpoint = match info.endpoint.as_str() {
        "" => socket,
        path => Path::new(path.strip_prefix("unix://").unwrap_or(path)),
    };
    let (name, versions) = (&info.name, &info.versions);
    match info.kind.as_str() {
        "CSIPlugin" => {
            let registered = csi::driver::register(&watcher.csi, name, endpoint, versions).await?;
            Ok(hold(registered))
        }
        "DRAPlugin" => dra::driver::register(&watcher.dra, name, endpoint, versions).map(hold),
        "DevicePlugin" => {
            let plugin = devices::plugin::connect(name, endpoint, versions).await?;
            Ok(devices::plugin::watch(&watcher.devices, plugin).boxed())
        }
        other => Err(RegistrationError::UnsupportedType(other.to_owned())),
    }
}
