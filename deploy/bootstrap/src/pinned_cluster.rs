//! Stores the cluster ID and generation that a node belongs to, so that they survive a reboot (ADR
//! 52).
//!
//! The generation rises when a cluster is restored from a snapshot or reset, and the node must
//! refuse servers of an older generation. The node's local API load balancer does that with a
//! [`Fence`], whose field `own` is the newest cluster seen. The load balancer is an unprivileged
//! process, so the node daemon stores the cluster for it:
//!
//! 1. The load balancer sees a newer generation. `report` writes it to a report file.
//! 2. In the daemon, `store` takes the report file, and updates `cluster.json`.
//! 3. After a reboot, the load balancer's fence starts from `cluster.json`.

use caravel_auth::certificate;
use caravel_client::fence::{Cluster, Fence};
use caravel_exporter::warnings::Warning;
use caravel_host::files;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// The name of the file that stores the cluster. It is in the same directory as the load balancer's
/// list of servers.
pub const FILE: &str = "cluster.json";
const PERIOD: Duration = Duration::from_secs(1);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct PinnedCluster {
    #[serde(flatten)]
    cluster: Cluster,
    /// The hash of the cluster's CA. A record with another CA is ignored, because it is from before
    /// the machine joined an unrelated cluster.
    ca: String,
}

impl PinnedCluster {
    /// Pins the fence's cluster, if it has one, to the first CA in `ca_pem`.
    fn of_fence(fence: &Fence, ca_pem: &str) -> Option<Self> {
        Some(Self {
            cluster: fence.own.clone()?,
            ca: certificate::hash_of_first(ca_pem)?,
        })
    }

    /// Returns the cluster if its CA is one of `ca_hashes`.
    fn cluster_if_trusted(&self, ca_hashes: &[String]) -> Option<Cluster> {
        ca_hashes.contains(&self.ca).then(|| self.cluster.clone())
    }
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Report {
    /// The cluster to store, or `None` if `cluster.json` already has it. Always sending the cluster
    /// could recreate that file just after an administrator has deleted it.
    own: Option<PinnedCluster>,
    /// The addresses of the servers that the load balancer refuses for their older generation.
    refused: Vec<String>,
}

/// The stored cluster, if it belongs to one of the CAs in `ca_pem`.
pub fn load(cluster_file: &Path, ca_pem: &str) -> Option<Cluster> {
    load_if_trusted(cluster_file, &certificate::hashes(ca_pem))
}

fn load_if_trusted(cluster_file: &Path, ca_hashes: &[String]) -> Option<Cluster> {
    read_json::<PinnedCluster>(cluster_file)?.cluster_if_trusted(ca_hashes)
}

/// Creates a fence from the cluster stored in `dir`, for a join or a renewal.
pub(crate) fn fence(dir: &Path, ca_hashes: &[String]) -> watch::Sender<Fence> {
    watch::Sender::new(Fence::new(load_if_trusted(&dir.join(FILE), ca_hashes)))
}

/// Stores the cluster that a node has just joined, so that its load balancer never starts with an
/// older one.
pub(crate) async fn pin(dir: &Path, fence: &watch::Sender<Fence>, ca_pem: &str) -> io::Result<()> {
    let current_fence = fence.borrow().clone();
    let Some(pinned) = PinnedCluster::of_fence(&current_fence, ca_pem) else {
        return Ok(());
    };
    fs::create_dir_all(dir)?;
    write_cluster(&dir.join(FILE), &pinned).await
}

/// Runs in the load balancer: reports changes of `fence` in `report_file`, and resets the fence
/// when `cluster_file` is deleted. Never returns.
pub async fn report(
    fence: &watch::Sender<Fence>,
    cluster_file: &Path,
    report_file: &Path,
    ca_updates: watch::Receiver<String>,
) {
    let mut was_stored = false;
    let mut has_reported_empty = false;
    loop {
        let ca_pem = ca_updates.borrow().clone();
        // Read the file only once in each iteration. Otherwise a deletion between two reads would
        // look like a new cluster, and the daemon would recreate the file.
        let file_content: Option<PinnedCluster> = read_json(cluster_file);
        let trusted_in_file = file_content
            .as_ref()
            .and_then(|pinned| pinned.cluster_if_trusted(&certificate::hashes(&ca_pem)));
        let is_deleted = was_stored && trusted_in_file.is_none();
        was_stored = trusted_in_file.is_some();
        // If the administrator has deleted the file, the fence forgets its cluster. If the file has
        // a newer generation, the fence adopts that.
        if is_deleted || is_newer(trusted_in_file.as_ref(), fence.borrow().own.as_ref()) {
            fence.send_modify(|fence| fence.own = trusted_in_file);
        }

        let current_fence = fence.borrow().clone();
        let in_fence = PinnedCluster::of_fence(&current_fence, &ca_pem);
        let new_report = Report {
            own: if in_fence == file_content {
                None
            } else {
                in_fence
            },
            refused: current_fence.refused(),
        };
        // An empty report clears the daemon's warning about refused servers. One such report is
        // enough, so it is not repeated.
        let is_empty = new_report == Report::default();
        let must_write = !is_empty || !has_reported_empty;
        has_reported_empty = is_empty;
        if must_write && let Err(error) = write_report(report_file, &new_report) {
            tracing::debug!(%error, "the cluster's ID was not reported");
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Compares generations. Any cluster is newer than none.
fn is_newer(cluster: Option<&Cluster>, than: Option<&Cluster>) -> bool {
    cluster.map(|cluster| cluster.generation) > than.map(|cluster| cluster.generation)
}

/// Runs in the daemon: stores the reported cluster in `cluster_file`, publishes the `refused`
/// servers, and warns about them. Never returns.
pub async fn store(
    report_file: PathBuf,
    cluster_file: PathBuf,
    refused: watch::Sender<Vec<String>>,
) {
    // The warning stays raised for as long as this variable holds it.
    let mut _raised_warning = None;
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(received) = read_json::<Report>(&report_file) else {
            continue;
        };
        let _ = fs::remove_file(&report_file);
        if received.refused != *refused.borrow() {
            _raised_warning = if received.refused.is_empty() {
                None
            } else {
                Some(raise_warning(&received.refused, &cluster_file))
            };
            refused.send_replace(received.refused);
        }
        let Some(accepted) = &received.own else {
            continue;
        };
        let file_content: Option<PinnedCluster> = read_json(&cluster_file);
        if file_content.as_ref() == Some(accepted) {
            continue;
        }
        if let Err(error) = write_cluster(&cluster_file, accepted).await {
            tracing::warn!(file = %cluster_file.display(), %error, "the cluster's ID was not stored");
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        }
    }
}

fn raise_warning(refused: &[String], cluster_file: &Path) -> Warning {
    let message = format!(
        "servers from before a restore or reset are running, and this node refuses them: {}",
        refused.join(", ")
    );
    let remedy = format!(
        "stop them, move their data directories away and join them again. To use them instead, stop the newer cluster and delete {}",
        cluster_file.display()
    );
    tracing::warn!("{message}: {remedy}");
    Warning::problem(message, remedy)
}

fn read_json<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// Writes the report without fsync, which the load balancer's seccomp filter denies.
fn write_report(file: &Path, content: &Report) -> io::Result<()> {
    files::replace_unflushed(file, serde_json::to_vec(content)?, 0o644)
}

/// Replaces `file` atomically and durably.
async fn write_cluster(file: &Path, pinned: &PinnedCluster) -> io::Result<()> {
    let content = serde_json::to_vec(pinned)?;
    let file = file.to_owned();
    caravel_host::spawn_blocking(move || files::replace(file, content, 0o644)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_cluster_is_loaded_only_if_its_ca_is_in_the_bundle() {
        // This file pins the generation 1,798,500,000 to the CA whose PEM body is `AAAA`.
        let file = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../tests/upgrade/generation/cluster.json");
        let pem =
            |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let generation = |ca: String| load(&file, &ca).map(|cluster| cluster.generation);
        assert_eq!(generation(pem("AAAA")), Some(1_798_500_000));
        assert_eq!(generation(pem("BBBB") + &pem("AAAA")), Some(1_798_500_000));
        assert_eq!(generation(pem("BBBB")), None);
    }
}
