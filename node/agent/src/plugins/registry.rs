//! Registers the plugins that put a socket into `plugins_registry`, for as long as that socket exists.
//!
//! Follows `pkg/kubelet/pluginmanager`.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_kubelet::registration::registration_client::RegistrationClient;
use caravel_kubelet::registration::{Empty, Info, Outcome};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::{AbortHandle, JoinSet};

use super::socket::{call, channel};
use crate::context::NodeContext;
use crate::{csi, devices, dra, spawn};

const SCAN: Duration = Duration::from_secs(1);
const CALL: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 256;
const MAX_DEPTH: usize = 3;

/// With its inode and time: a plugin that restarts makes a new socket at the same path.
type Socket = (PathBuf, u64, i64, i64);

/// Never returns.
pub(crate) async fn keep(context: Arc<NodeContext>) {
    let directory = context.config.kubelet_dir.join("plugins_registry");
    let (mut running, mut known) = (JoinSet::new(), BTreeMap::<Socket, AbortHandle>::new());
    loop {
        let mut found = Vec::new();
        caravel_host::blocking(|| scan(&directory, MAX_DEPTH, &mut found));
        for (_, task) in known.extract_if(.., |socket, _| !found.contains(socket)) {
            task.abort();
        }
        while running.try_join_next().is_some() {}
        for socket in found {
            let follow = follow(context.clone(), socket.0.clone());
            (known.entry(socket)).or_insert_with(|| spawn::step(&mut running, follow));
        }
        tokio::time::sleep(SCAN).await;
    }
}

fn scan(directory: &Path, depth: usize, found: &mut Vec<Socket>) {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries.take(MAX_ENTRIES) {
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        match entry.metadata() {
            _ if is_hidden || found.len() == MAX_ENTRIES => {}
            Ok(it) if it.is_dir() && depth > 0 => scan(&entry.path(), depth - 1, found),
            Ok(it) if it.file_type().is_socket() => {
                found.push((entry.path(), it.ino(), it.mtime(), it.mtime_nsec()));
            }
            _ => {}
        }
    }
}

async fn follow(context: Arc<NodeContext>, socket: PathBuf) {
    let mut backoff = SCAN;
    loop {
        match register(&context, &socket).await {
            Ok(registered) => {
                registered.await;
                backoff = SCAN;
            }
            Err(error) => {
                tracing::warn!(error, socket = %socket.display(), "plugin not registered")
            }
        }
        tokio::time::sleep(backoff).await;
        backoff = MAX_BACKOFF.min(backoff * 2);
    }
}

/// The plugin is registered until the future ends or is dropped.
async fn register<'a>(
    context: &'a NodeContext,
    socket: &Path,
) -> Result<BoxFuture<'a, ()>, String> {
    let mut client = RegistrationClient::new(channel(socket)?);
    let info = call(CALL, Empty {}, |it| client.get_info(it)).await?;
    let accepted = accept(context, socket, &info).await;
    let error = accepted.as_ref().err().cloned().unwrap_or_default();
    if accepted.is_err() {
        let message = format!("the plugin at {} was refused: {error}", socket.display());
        (context.events).warn_node(&context.config.name, "PluginRegistrationFailed", message);
    }
    let registered = accepted.is_ok();
    let outcome = Outcome { registered, error };
    let notified = call(CALL, outcome, |it| client.notify_registration_status(it)).await;
    let accepted = accepted?;
    notified?;
    Ok(accepted)
}

fn hold<'a>(registered: impl Send + 'a) -> BoxFuture<'a, ()> {
    let forever = std::future::pending::<()>();
    forever.map(move |()| drop(registered)).boxed()
}

async fn accept<'a>(
    context: &'a NodeContext,
    socket: &Path,
    info: &Info,
) -> Result<BoxFuture<'a, ()>, String> {
    let endpoint = match info.endpoint.as_str() {
        "" => socket,
        path => Path::new(path.strip_prefix("unix://").unwrap_or(path)),
    };
    let (name, versions) = (&info.name, &info.versions);
    match info.kind.as_str() {
        "CSIPlugin" => {
            let registered = csi::driver::register(context, name, endpoint, versions).await?;
            Ok(hold(registered))
        }
        "DRAPlugin" => dra::driver::register(context, name, endpoint, versions).map(hold),
        "DevicePlugin" => {
            let plugin = devices::plugin::connect(name, endpoint, versions).await?;
            Ok(devices::plugin::follow(context, plugin).boxed())
        }
        other => Err(format!("plugins of type {other:.40?} are not supported")),
    }
}
