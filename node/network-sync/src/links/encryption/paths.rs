//! Warns of nodes that WireGuard cannot reach, either directly or through a relay. The input is the
//! status file of the `caravel wireguard` process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking;
use caravel_net::node::is_ready;
use caravel_supervisor::busy;
use caravel_wireguard::Status;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::time::Instant;

use crate::shared::facts::{Facts, publish};
use crate::shared::warnings::{NodeEvents, Warnings};

const PERIOD: Duration = Duration::from_secs(1);
/// The delay before a missing path to a Ready node is reported. A dead node becomes NotReady sooner
/// than this, and so causes no warning.
const REPORT_AFTER: Duration = Duration::from_secs(90);
/// A warning names at most this many nodes.
const MAX_NAMES: usize = 5;

#[derive(Clone)]
pub(crate) struct PathCheck {
    pub status_file: PathBuf,
    pub nodes: Store<Node>,
    pub facts: Arc<Facts>,
    pub node_events: NodeEvents,
}

impl PathCheck {
    pub async fn run(self) {
        let mut encrypts = self.facts.encrypts.subscribe();
        let mut warnings = Warnings::default();
        // The peers without a path, each with the time at which it was first seen without one.
        let mut unreachable = BTreeMap::new();
        loop {
            // While this guard is held, the supervisor can detect that the loop is stuck.
            let stall_guard = busy();
            let unreachable_now = blocking(|| {
                let status = self.status()?;
                // Tell the other network components at which addresses each peer answers pings.
                let wireguard_answers = status
                    .peers
                    .iter()
                    .map(|peer| (peer.name.clone(), peer.verified.clone()));
                publish(
                    &self.facts.wireguard_answers,
                    Arc::new(wireguard_answers.collect()),
                );
                Some(without_path(&status, &self.nodes))
            });
            let unreachable_now = unreachable_now.unwrap_or_default();
            unreachable.retain(|name, _| unreachable_now.contains(name));
            for name in unreachable_now {
                unreachable.entry(name).or_insert_with(Instant::now);
            }
            warnings.set(
                &self.node_events,
                "NoWireGuardPath",
                Vec::from_iter(warning(&unreachable)),
            );
            drop(stall_guard);
            if *encrypts.borrow_and_update() {
                tokio::time::sleep(PERIOD).await;
            } else {
                _ = encrypts.changed().await;
            }
        }
    }

    /// Returns `None` while WireGuard is off, or has not reported yet.
    fn status(&self) -> Option<Status> {
        if !*self.facts.encrypts.borrow() {
            return None;
        }
        serde_json::from_slice(&std::fs::read(&self.status_file).ok()?).ok()
    }
}

/// The names of the Ready nodes to which WireGuard has no path.
fn without_path(status: &Status, nodes: &Store<Node>) -> BTreeSet<String> {
    let names = status
        .peers
        .iter()
        .filter(|peer| peer.path.is_none())
        .map(|peer| &peer.name);
    let is_up = |name: &&String| {
        nodes
            .get(&ObjectRef::new(name))
            .is_some_and(|node| is_ready(&node))
    };
    names.filter(is_up).cloned().collect()
}

/// Returns the warning's message and remedy, if any peer has had no path for `REPORT_AFTER`.
fn warning(unreachable: &BTreeMap<String, Instant>) -> Option<(String, String)> {
    let lasting = unreachable
        .iter()
        .filter(|(_, since)| since.elapsed() >= REPORT_AFTER);
    let names = Vec::from_iter(lasting.map(|(name, _)| name.as_str()));
    let more = if names.len() > MAX_NAMES {
        " and more"
    } else {
        ""
    };
    let named = names.get(..MAX_NAMES).unwrap_or(&names).join(", ");
    let remedy = "open the UDP port of `wireguard-port` on one of the two, or on a third node that both reach; see `caravel doctor --network`";
    (!names.is_empty()).then(|| {
        (
            format!("no WireGuard path to {named}{more}"),
            remedy.to_owned(),
        )
    })
}
