//! Lets `caravel install` verify the daemon that it has started. The daemon sends reports to a Unix
//! socket, and this module reads the reports until the daemon runs with the requested settings or
//! fails.

use super::existing::join_settings;
use super::settings::{Mapping, has_joined};
use crate::cli::{Command, MachineRole};
use crate::config_file;
use crate::daemons::start_report::{self, Report, Status};
use anyhow::Context as _;
use caravel_diagnostics::plain::plain;
use caravel_node_state::phrases::NODE_LABEL;
use k8s_openapi::api::core::v1::Taint;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::UnixDatagram;

/// The first start may be slow: it generates keys, or waits for a server that is also being
/// installed.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of a first join with a *chosen secret*: a token that the administrator made up in
/// advance. With such a token, all machines can be installed at once, so the cluster may not exist
/// yet. k3s's installer also waits for the cluster in this case.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3600);
/// The daemon's warnings are printed only once its start has taken this long. If the daemon is up
/// sooner, the warnings were transient.
const WARNING_DELAY: Duration = Duration::from_secs(3);
/// How long the daemon must keep running before it counts as started, because its last start-up
/// steps may still fail.
const MIN_UPTIME: Duration = Duration::from_millis(500);
/// How long to wait for the node to be Ready. It may stay NotReady for a good reason, such as a CNI
/// plugin that is installed next.
const NODE_READY_TIMEOUT: Duration = Duration::from_secs(15);
/// More starts than this count as a crash loop.
const MAX_STARTS: u32 = 3;
const MAX_REPORT_BYTES: usize = 256 << 10;
const MAX_PRINTED_WARNINGS: usize = 20;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the daemon failed: {0}")]
    Failed(String),
    #[error("the daemon keeps exiting: see `journalctl -u {0}`")]
    Crashing(&'static str),
    #[error(
        "the daemon runs with another {0}: correct its unit (`systemctl cat {1}`) or /etc/default/caravel"
    )]
    Overridden(String, &'static str),
    #[error("a setting is not in effect: {0}")]
    NotApplied(String),
    #[error("the daemon is not ready after {0} s, and keeps trying: {1}")]
    Timeout(u64, String),
}

/// How long `daemon` may take to start.
pub fn timeout(daemon: &Command) -> Duration {
    let (urls, token) = join_settings(daemon);
    let is_chosen = token.is_some_and(|token| token.is_chosen());
    if is_chosen && !urls.is_empty() && !has_joined(daemon) {
        CLUSTER_TIMEOUT
    } else {
        TIMEOUT
    }
}

/// The role and settings that the started daemon must have.
pub struct Expected<'a> {
    pub role: MachineRole,
    pub config: &'a Path,
    /// The settings that the user has requested, by their keys in the configuration file.
    pub given: &'a Mapping,
    /// The taints that this run adds to the configuration.
    pub taints: &'a [Taint],
}

impl Expected<'_> {
    /// Fails if the daemon's flags or environment, which take precedence over the file, contradict
    /// a requested setting.
    fn check_overrides(&self, overrides: &Mapping) -> Result<(), StartError> {
        let overridden = |key: &str| Err(StartError::Overridden(key.to_owned(), self.role.unit()));
        let config = overrides.get("config").and_then(|path| path.as_str());
        if Path::new(config.unwrap_or(config_file::DEFAULT)) != self.config {
            return overridden("configuration file");
        }
        for (key, value) in self.given {
            if overrides.get(key).is_some_and(|other| other != value) {
                return overridden(key);
            }
        }
        Ok(())
    }

    /// Whether each part of the role is up: the server serves, and the node has reported its Node.
    fn is_running(&self, status: &Status) -> bool {
        match self.role {
            MachineRole::Server => status.is_serving,
            MachineRole::Node => status.node.is_some(),
            MachineRole::Up => status.is_serving && status.node.is_some(),
        }
    }

    /// Fails if the status shows that a requested label, setting or taint is not in effect.
    fn check_applied(&self, status: &Status) -> Result<(), StartError> {
        for warning in &status.warnings {
            if warning.message.starts_with(NODE_LABEL) && self.given.contains_key("node-label") {
                return Err(StartError::NotApplied(format!(
                    "{}: {}",
                    warning.message, warning.remedy
                )));
            }
        }
        // `overruled` has the settings for which the server uses the cluster's value instead of its
        // own.
        for (key, value) in &status.overruled {
            if self.given.contains_key(key) {
                let reason = format!("the cluster's {key} is {value:?}");
                return Err(StartError::NotApplied(reason));
            }
        }
        let identity = |taint: &Taint| {
            (
                taint.key.clone(),
                taint.value.clone().unwrap_or_default(),
                taint.effect.clone(),
            )
        };
        // Find a requested taint that the Node lacks.
        if let Some(node) = &status.node
            && let Some((key, value, effect)) = (self.taints.iter().map(identity))
                .find(|wanted| !node.taints.iter().any(|taint| identity(taint) == *wanted))
        {
            return Err(StartError::NotApplied(format!(
                "node-taint applies only when a Node is created. First run `kubectl taint --overwrite node {} {key}={value}:{effect}`",
                node.name
            )));
        }
        Ok(())
    }
}

pub struct Listener {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Listener {
    pub fn bind(role: MachineRole) -> anyhow::Result<Self> {
        let path = start_report::socket_path(role.command());
        let bind = || {
            if let Some(directory) = path.parent() {
                fs::DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(directory)?;
            }
            // An interrupted run leaves its socket.
            _ = fs::remove_file(&path);
            let socket = UnixDatagram::bind(&path)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).map(|()| socket)
        };
        let socket = bind().with_context(|| format!("listen on {}", path.display()))?;
        Ok(Self { socket, path })
    }

    /// Reads the daemon's reports until it has started, and returns its status.
    ///
    /// Each daemon process sends `Started` once, and then a `Status` several times a second. It
    /// also sends `Logged` for each warning, and `Failed` before it exits with an error.
    pub async fn wait(
        self,
        expected: &Expected<'_>,
        timeout: Duration,
    ) -> Result<Status, StartError> {
        let began = Instant::now();
        let unit = expected.role.unit();
        let mut buffer = vec![0; MAX_REPORT_BYTES];
        let mut starts = 0;
        let mut running_since = None;
        let mut last_warning: Option<String> = None;
        let mut printed = BTreeSet::<String>::new();
        while began.elapsed() < timeout {
            let Ok(Ok(size)) =
                tokio::time::timeout(WARNING_DELAY, self.socket.recv(&mut buffer)).await
            else {
                continue;
            };
            match serde_json::from_slice(&buffer[..size]) {
                // systemd restarts a daemon that crashes, and each new process reports its start.
                Ok(Report::Started(_)) if starts == MAX_STARTS => {
                    return Err(StartError::Crashing(unit));
                }
                Ok(Report::Started(overrides)) => {
                    starts += 1;
                    expected.check_overrides(&overrides)?;
                }
                Ok(Report::Failed(reason)) => return Err(StartError::Failed(reason)),
                Ok(Report::Logged(line)) => last_warning = Some(line),
                Ok(Report::Status(status)) if expected.is_running(&status) => {
                    let is_ready = status.node.iter().all(|node| node.not_ready.is_none());
                    let running = running_since.get_or_insert_with(Instant::now).elapsed();
                    // A node that stays NotReady for `NODE_READY_TIMEOUT` counts as started too.
                    if running >= NODE_READY_TIMEOUT || (is_ready && running >= MIN_UPTIME) {
                        return expected.check_applied(&status).map(|()| status);
                    }
                }
                // The daemon is still starting. Print its latest warning once, as a likely cause.
                Ok(Report::Status(_)) => {
                    running_since = None;
                    if let Some(line) = &last_warning
                        && began.elapsed() >= WARNING_DELAY
                        && printed.len() < MAX_PRINTED_WARNINGS
                        && !printed.contains(line)
                    {
                        printed.insert(line.clone());
                        eprintln!("the daemon warns: {}", plain(line));
                    }
                }
                Err(error) => tracing::debug!(%error, "a report of the daemon cannot be read"),
            }
        }
        Err(StartError::Timeout(
            timeout.as_secs(),
            last_warning.unwrap_or_else(|| format!("see `journalctl -u {unit}`")),
        ))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn only_a_first_join_with_a_chosen_secret_waits_for_its_cluster() {
        // A token in the `K10` format includes the CA's hash, so it comes from an existing cluster.
        let full = format!("server: https://a\ntoken: K10{}::id:secret", "a".repeat(64));
        for (command, text, expected) in [
            ("node", "server: https://a\ntoken: secret", CLUSTER_TIMEOUT),
            ("up", "server: https://a\ntoken: secret", CLUSTER_TIMEOUT),
            ("up", "token: secret", TIMEOUT),
            ("node", full.as_str(), TIMEOUT),
        ] {
            let directories = ["etc-dir", "node-data-dir", "server-data-dir"];
            let directories = directories.map(|key| format!("{key}: /nonexistent/{key}\n"));
            let text = directories.concat() + text;
            let daemon = super::super::settings::parse_daemon(command, &text, Path::new("c.yaml"));
            assert_eq!(timeout(&daemon.unwrap()), expected, "{command}: {text}");
        }
    }

    #[test]
    fn every_given_setting_must_be_in_effect() {
        let given = json!({"max-pods": 5, "server": ["https://a"], "node-label": ["a=b"], "disable": ["ingress"]});
        let taints = json!([{"key": "a", "effect": "NoSchedule"}]);
        let wanted: Vec<Taint> = serde_json::from_value(taints.clone()).unwrap();
        let expected = Expected {
            role: MachineRole::Up,
            config: Path::new(config_file::DEFAULT),
            given: given.as_object().unwrap(),
            taints: &wanted,
        };
        for (overrides, is_accepted) in [
            (json!({"max-pods": 5, "mtu": 9000}), true),
            (json!({"max-pods": 6}), false),
            (json!({"config": "/other.yaml"}), false),
        ] {
            let result = expected.check_overrides(overrides.as_object().unwrap());
            assert_eq!(result.is_ok(), is_accepted, "{overrides}");
        }
        for (key, is_accepted) in [("disable", false), ("api-address", true)] {
            let mut status = Status::default();
            status.overruled.insert(key.to_owned(), String::new());
            assert_eq!(expected.check_applied(&status).is_ok(), is_accepted);
        }
        let node = json!({"name": "n", "taints": taints});
        for (is_serving, node, problem, is_accepted) in [
            (true, &node, "max-pods differs from another machine", true),
            (true, &node, "node-label a is not applied", false),
            (true, &json!({"name": "n", "taints": []}), "", false),
            (true, &Value::Null, "", false),
            (false, &node, "", false),
        ] {
            let warning = json!({"severity": "problem", "message": problem, "remedy": ""});
            let json = json!({"is_serving": is_serving, "node": node, "overruled": {}, "warnings": [warning]});
            let status = serde_json::from_value(json.clone()).unwrap();
            let accepts = expected.is_running(&status) && expected.check_applied(&status).is_ok();
            assert_eq!(accepts, is_accepted, "{json}");
        }
    }
}
