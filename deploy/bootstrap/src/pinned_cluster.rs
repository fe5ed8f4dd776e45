//! Stores the cluster ID and generation that a node belongs to, so that they survive a reboot (ADR
//! 52).
//!
//! A *generation* is a number that rises when a cluster is restored from a snapshot or reset. The
//! node reaches the servers through a local API load balancer, which is a separate process. The
//! load balancer keeps the newest generation that it has seen in a [`Fence`] (as `Fence::own`), and
//! refuses servers of an older generation.
//!
//! The cluster ID and generation are stored in `cluster.json`, which the unprivileged load balancer
//! cannot write. It writes a `Report` to a status file instead. The node daemon reads the report
//! and updates `cluster.json`.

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

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct PinnedCluster {
    #[serde(flatten)]
    cluster: Cluster,
    /// The hash of the cluster's CA. A record with another CA is ignored, because it is from before
    /// the machine joined an unrelated cluster.
    ca: String,
}

impl PinnedCluster {
    /// Returns the cluster if its CA is one of `ca_hashes`.
    fn for_cas(self, ca_hashes: &[String]) -> Option<Cluster> {
        ca_hashes.contains(&self.ca).then_some(self.cluster)
    }
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Report {
    /// The cluster that the load balancer accepts. It is reported only while it differs from
    /// `cluster.json`, so that a deleted file is not recreated with its old content.
    own: Option<PinnedCluster>,
    /// The addresses of the servers that the load balancer refuses for their older generation.
    refused: Vec<String>,
}

/// The stored cluster, if it belongs to one of the CAs in `ca` (PEM).
pub fn load(file: &Path, ca: &str) -> Option<Cluster> {
    load_for_cas(file, &certificate::hashes(ca))
}

fn load_for_cas(file: &Path, ca_hashes: &[String]) -> Option<Cluster> {
    read::<PinnedCluster>(file)?.for_cas(ca_hashes)
}

/// Creates a fence from the cluster stored in `dir`, for a join or a renewal.
pub(crate) fn fence(dir: &Path, ca_hashes: &[String]) -> watch::Sender<Fence> {
    watch::Sender::new(Fence::new(load_for_cas(&dir.join(FILE), ca_hashes)))
}

/// Stores the cluster that a node has just joined, so that its load balancer never starts with an older one.
pub(crate) async fn pin(dir: &Path, fence: &watch::Sender<Fence>, ca: &str) -> io::Result<()> {
    let own = fence.borrow().own.clone();
    let Some((cluster, ca)) = own.zip(certificate::hash_of_first(ca)) else {
        return Ok(());
    };
    fs::create_dir_all(dir)?;
    write(&dir.join(FILE), &PinnedCluster { cluster, ca }).await
}

/// Runs in the load balancer: reports changes of `fence` in the file `status`, and resets the fence
/// when `file` is deleted. Never returns.
pub async fn report(
    fence: &watch::Sender<Fence>,
    file: &Path,
    status: &Path,
    ca: watch::Receiver<String>,
) {
    let mut was_stored = false;
    let mut was_nonempty = true;
    loop {
        let ca = ca.borrow().clone();
        // The file is read only once in each iteration. If it were deleted between two reads, the
        // old cluster would be reported as a change, and the daemon would write the file again.
        let pinned: Option<PinnedCluster> = read(file);
        let stored = pinned
            .clone()
            .and_then(|record| record.for_cas(&certificate::hashes(&ca)));
        let is_deleted = std::mem::replace(&mut was_stored, stored.is_some()) && stored.is_none();
        let generation =
            |cluster: &Option<Cluster>| cluster.as_ref().map(|cluster| cluster.generation);
        if is_deleted || generation(&stored) > generation(&fence.borrow().own) {
            fence.send_modify(|fence| fence.own = stored);
        }
        let current = fence.borrow().clone();
        let refused = current.refused();
        let own = current.own.zip(certificate::hash_of_first(&ca));
        let own = own
            .map(|(cluster, ca)| PinnedCluster { cluster, ca })
            .filter(|own| pinned.as_ref() != Some(own));
        let report = Report { own, refused };
        let is_nonempty = report != Report::default();
        // A non-empty report is sent every time. An empty one is sent only once, to clear the
        // daemon's warning.
        if (std::mem::replace(&mut was_nonempty, is_nonempty) || is_nonempty)
            && let Err(error) = send(status, &report)
        {
            tracing::debug!(%error, "the cluster's ID was not reported");
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Runs in the daemon: stores the reported cluster in `file`, publishes the `refused` servers, and
/// warns about them. Never returns.
pub async fn store(status: PathBuf, file: PathBuf, refused: watch::Sender<Vec<String>>) {
    let mut _warning = None;
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(report) = read::<Report>(&status) else {
            continue;
        };
        drop(fs::remove_file(&status));
        if report.refused != *refused.borrow() {
            _warning = (!report.refused.is_empty()).then(|| warning(&report.refused, &file));
            refused.send_replace(report.refused);
        }
        if let Some(own) = &report.own
            && read(&file).as_ref() != Some(own)
            && let Err(error) = write(&file, own).await
        {
            tracing::warn!(file = %file.display(), %error, "the cluster's ID was not stored");
            tokio::time::sleep(30 * PERIOD).await;
        }
    }
}

fn warning(refused: &[String], file: &Path) -> Warning {
    let message = format!(
        "servers from before a restore or reset are running, and this node refuses them: {}",
        refused.join(", ")
    );
    let remedy = format!(
        "stop them, move their data directories away and join them again. To use them instead, stop the newer cluster and delete {}",
        file.display()
    );
    tracing::warn!("{message}: {remedy}");
    Warning::problem(message, remedy)
}

fn read<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// Writes the report without fsync, which the load balancer's seccomp filter denies.
fn send(status: &Path, report: &Report) -> io::Result<()> {
    files::replace_unflushed(status, serde_json::to_vec(report)?, 0o644)
}

/// Replaces `file` atomically and durably.
async fn write(file: &Path, value: &PinnedCluster) -> io::Result<()> {
    let content = serde_json::to_vec(value)?;
    let file = file.to_owned();
    caravel_host::spawn_blocking(move || files::replace(file, content, 0o644)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_cluster_is_loaded_only_if_its_ca_is_in_the_bundle() {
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
