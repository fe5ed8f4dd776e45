//! Reports a daemon's start to the `caravel install` that waits for it, over a Unix socket (ADR 71).
//!
//! If no `caravel install` is waiting, the socket does not exist and nothing is reported. Sending a
//! report never blocks.

use caravel_exporter::warnings::{self, Entry};
use k8s_openapi::api::core::v1::{Node, Taint};
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tracing::field::Field;

const PERIOD: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
pub enum Report {
    /// The daemon has started, with these settings in its flags and its environment.
    Started(serde_json::Map<String, serde_json::Value>),
    /// The daemon has logged a warning or an error.
    Logged(String),
    Status(Status),
    /// The daemon is exiting with this error.
    Failed(String),
}

#[derive(Default, Serialize, Deserialize)]
pub struct Status {
    pub is_serving: bool,
    /// The cluster-wide settings that override a different value in this server's own
    /// configuration, each with the cluster's value.
    pub overruled: caravel_server::settings::Values,
    /// The node's state. It is `None` until the API has accepted a Node status from this process.
    pub node: Option<NodeStatus>,
    pub warnings: Vec<Entry>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    /// The message of a Ready condition that is not true.
    pub not_ready: Option<String>,
    #[serde(deserialize_with = "taints")]
    pub taints: Vec<Taint>,
}

/// Decodes taints with `caravel_codec`, which is in the binary anyway. Using `Taint`'s serde
/// implementation would add a second decoder.
fn taints<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<Taint>, D::Error> {
    let values = Vec::<serde_json::Value>::deserialize(deserializer)?;
    let taints: Result<_, _> = values.iter().map(caravel_codec::from_value).collect();
    taints.map_err(serde::de::Error::custom)
}

impl From<Node> for NodeStatus {
    fn from(node: Node) -> Self {
        let conditions = node.status.and_then(|status| status.conditions);
        let not_ready = conditions
            .into_iter()
            .flatten()
            .find(|condition| condition.type_ == "Ready" && condition.status != "True");
        Self {
            name: node.metadata.name.unwrap_or_default(),
            not_ready: not_ready.map(|condition| condition.message.unwrap_or_default()),
            taints: node.spec.and_then(|spec| spec.taints).unwrap_or_default(),
        }
    }
}

/// Returns the path of the socket on which `caravel install` listens. Only root can create or reach
/// the socket.
pub fn socket_path(role: &str) -> PathBuf {
    format!("/run/caravel/install-{role}.sock").into()
}

fn installer() -> MutexGuard<'static, Option<UnixDatagram>> {
    static INSTALLER: Mutex<Option<UnixDatagram>> = Mutex::new(None);
    INSTALLER.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connects to a waiting `caravel install`, and returns whether there is one. Call this before the
/// configuration file is read. `install` writes that file before it listens, so a process that has
/// connected is sure to read the new configuration.
pub fn connect(role: &str) -> bool {
    let socket = UnixDatagram::unbound().and_then(|socket| {
        socket.set_nonblocking(true)?;
        socket.connect(socket_path(role))?;
        Ok(socket)
    });
    let mut installer = installer();
    *installer = socket.ok();
    installer.is_some()
}

pub fn send(report: &Report) {
    let mut installer = installer();
    let Some(socket) = &*installer else { return };
    let Ok(json) = serde_json::to_vec(report) else {
        return;
    };
    let sent = socket.send(&json);
    let has_installer_left = sent.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    if has_installer_left {
        *installer = None;
    }
}

/// Runs `daemon`, and reports its status for as long as the installer listens.
pub async fn during<T>(state: &caravel_agent::DaemonState, daemon: impl Future<Output = T>) -> T {
    let report = async {
        while installer().is_some() {
            send(&Report::Status(Status {
                is_serving: caravel_server::preflight::is_serving(),
                overruled: caravel_server::preflight::overruled_settings(),
                node: state.reported_node().map(NodeStatus::from),
                warnings: warnings::active(),
            }));
            tokio::time::sleep(PERIOD).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        result = daemon => result,
        never = report => never,
    }
}

/// Forwards logged warnings and errors to the installer, so that the user sees why a start is slow.
pub struct LogLayer;

impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for LogLayer {
    fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
        let metadata = event.metadata();
        let is_warning_or_error = matches!(
            *metadata.level(),
            tracing::Level::WARN | tracing::Level::ERROR
        );
        if !is_warning_or_error
            || !metadata.target().starts_with("caravel")
            || installer().is_none()
        {
            return;
        }
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            _ = match field.name() {
                "message" => write!(line, "{value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        send(&Report::Logged(line));
    }
}
