//! The chaos steps that check that healthy nodes stay ready. A partitioned leader sees no Lease
//! renewals, and so tries to mark the nodes as not ready. That write must never take effect.
//!
//! A `role` is an index into the scenario's list of servers.

use super::{POLL_INTERVAL, STEP_TIMEOUT, ScenarioRun};
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The age of a Lease at which this test expects the node controller to mark the node as not ready.
const GRACE: Duration = Duration::from_secs(51);
/// How long the controller's write should have been pending when the partition is healed. A write
/// waits ten seconds for a quorum.
const PENDING_FOR: Duration = Duration::from_secs(4);

impl ScenarioRun<'_> {
    /// Waits until the partitioned leader has tried to mark a node as not ready and is waiting for
    /// a quorum. Meanwhile, all nodes must stay ready.
    pub(super) async fn wait_for_not_ready_write(&mut self, role: usize) -> anyhow::Result<()> {
        let name = self.name_of(role)?;
        let client = self.clients[&name].clone();
        // `resourceVersion=0` reads the server's local copy, however stale it is.
        let leases = client
            .request_ok("GET", &format!("{LEASES}?resourceVersion=0"), None)
            .await?;
        let oldest = leases["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(renew_time)
            .min();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
        let age = now.saturating_sub(oldest.context("there is no node")?);
        let remaining = (GRACE + PENDING_FOR).saturating_sub(age);
        self.notes.push(format!(
            "{name} was cut off with a lease {:.1} s old, and is healed {:.1} s later",
            age.as_secs_f64(),
            remaining.as_secs_f64()
        ));
        self.check_nodes_stay_ready(remaining).await
    }

    /// Checks for the given time that all nodes are ready, as seen by a server that has a quorum.
    pub(super) async fn check_nodes_stay_ready(&mut self, time: Duration) -> anyhow::Result<()> {
        let follower = self.name_of(crate::scenario::FOLLOWER_1)?;
        let client = self.clients[&follower].clone();
        let end = Instant::now() + time;
        let mut nodes_checked = 0;
        let mut give_up_at = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < end {
            match client.request_ok("GET", "/api/v1/nodes", None).await {
                Ok(nodes) => {
                    let nodes = nodes["items"].as_array().context("no nodes")?;
                    let unready = nodes.iter().find(|node| !super::restore::is_ready(node));
                    ensure!(
                        unready.is_none(),
                        "a healthy node is not ready: {unready:?}"
                    );
                    nodes_checked += nodes.len();
                    give_up_at = Instant::now() + STEP_TIMEOUT;
                }
                Err(error) => ensure!(Instant::now() < give_up_at, "{error:#}"),
            }
            sleep(POLL_INTERVAL / 2).await;
        }
        ensure!(nodes_checked > 0, "no node was seen");
        Ok(())
    }
}

/// A Lease's `renewTime`, as the time since 1970.
fn renew_time(lease: &Value) -> Option<Duration> {
    let time: jiff::Timestamp = lease["spec"]["renewTime"].as_str()?.parse().ok()?;
    u64::try_from(time.as_millisecond())
        .ok()
        .map(Duration::from_millis)
}
