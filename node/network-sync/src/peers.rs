//! Probes the other nodes, and tells the Service rules and the Ingress proxy which are unreachable
//! (ADR 89). It works without an API server.
//!
//! The `Detector` makes the decisions, and this module does its I/O. It works in *rounds* of
//! 250 ms, in each of which it pings a few peers. A *hint* is a message from a peer that a third
//! node has stopped answering.

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_host::blocking;
use caravel_host::files::Replacement;
use caravel_net::{Family, node};
use caravel_network::encryption::is_unicast;
use caravel_network::ipam::gateway;
use caravel_network::liveness::{Detector, Icmp, ROUND, Tcp};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::settings::Settings;
use crate::shared::facts::{self, Facts};
use crate::shared::warnings::{NodeEvents, Warnings};
use report::{Report, Silence};

/// The unreachable nodes' names as a JSON list, in the Ingress proxy's working directory. The
/// daemon also reads it after a restart.
const FILE: &str = "unreachable-nodes.json";
/// The pause after each batch of received hints, which limits the CPU time that a flood of them
/// takes.
const HINT_PAUSE: Duration = Duration::from_millis(10);
const RETRY: Duration = Duration::from_secs(1);

/// The address at which each node is probed, by node name. It includes this node.
type Addresses = BTreeMap<String, IpAddr>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("probe the other nodes by ICMP: {0}")]
    Socket(#[from] io::Error),
    #[error("write {FILE} for the Ingress proxy: {0}")]
    File(io::Error),
}

/// The result of the last attempt to publish the unreachable nodes.
#[derive(Default)]
struct Published {
    /// The addresses that were last published successfully. `None` forces the next attempt.
    unreachable: Option<BTreeSet<IpAddr>>,
    /// `caravel doctor` shows this warning until it is dropped.
    _warning: Option<Warning>,
}

#[derive(Clone)]
pub(crate) struct PeerProbes {
    pub settings: Arc<Settings>,
    pub nodes: Store<Node>,
    pub nodes_changed: Arc<Notify>,
    /// The observations that the node's network components share with each other.
    pub facts: Arc<Facts>,
    pub rules_changed: Arc<Notify>,
    pub node_events: NodeEvents,
}

impl PeerProbes {
    /// Probes whenever this node has an address and at least one peer.
    pub async fn run(self) -> Result<(), ProbeError> {
        let _ = self.nodes.wait_until_ready().await;
        loop {
            let addresses = self.addresses();
            let Some(own) = self.own_address(&addresses) else {
                self.publish(BTreeSet::new())?;
                self.nodes_changed.notified().await;
                continue;
            };
            match Icmp::open(own) {
                Ok(icmp) => self.probe(&icmp, own, addresses).await?,
                Err(error) => {
                    self.publish(BTreeSet::new())?;
                    // `own` is not available until the pod bridge exists, so retry that error.
                    if error.kind() != ErrorKind::AddrNotAvailable {
                        return Err(error.into());
                    }
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// Runs the failure detector until this node's address changes, or no peer is left.
    async fn probe(
        &self,
        icmp: &Icmp,
        own: IpAddr,
        mut addresses: Addresses,
    ) -> Result<(), ProbeError> {
        let mut detector = Detector::new(own);
        detector.set_peers(addresses.values().copied());
        // Nodes that were unreachable before a restart stay so until they answer.
        for name in blocking(|| load(&self.directory())) {
            if let Some(address) = addresses.get(&name) {
                detector.restore_unreachable(*address);
            }
        }
        let mut tcp = Tcp::new(own);
        let mut published = Published::default();
        let mut report = Report::default();
        let mut warnings = Warnings::default();
        // Each iteration is one round.
        loop {
            let have_nodes_changed = self.nodes_changed.notified().now_or_never().is_some();
            if have_nodes_changed {
                addresses = self.addresses();
                if self.own_address(&addresses) != Some(own) {
                    return Ok(());
                }
                detector.set_peers(addresses.values().copied());
                // An address may now belong to another node, so publish the names again.
                published.unreachable = None;
            }
            let (answers, has_all_answers) = icmp.answers();
            for from in answers.into_iter().chain(tcp.answers()) {
                detector.answered(from);
            }
            self.note_pod_traffic(&mut detector, &addresses);
            // Skip the round if answers may have been dropped in a flood of packets. Otherwise
            // healthy peers would be suspected.
            if has_all_answers {
                let messages = detector.round();
                tcp.send(&messages);
                icmp.send(messages);
            }
            self.publish_if_changed(&detector, &addresses, &mut published);
            // Warn about Ready nodes that have not answered for a long time.
            let silent = || self.silent_ready_nodes(&detector, &addresses);
            if let Some(problems) = report.update(silent, Instant::now()) {
                warnings.set(&self.node_events, report::REASON, problems);
            }
            handle_hints_until(Instant::now() + ROUND, icmp, &mut detector).await?;
        }
    }

    /// The Service proxy reports the unreachable nodes whose pods still exchange packets with this
    /// node. Those nodes no longer count as unreachable.
    fn note_pod_traffic(&self, detector: &mut Detector, addresses: &Addresses) {
        for node in std::mem::take(&mut *self.facts.wrongly_unreachable_nodes.lock()) {
            if let Some(address) = addresses.get(&node) {
                tracing::info!(%node, "a node misses its probes, but its pods respond");
                detector.on_other_traffic(*address);
            }
        }
    }

    /// Publishes the unreachable nodes if they have changed. A failure only becomes a warning, and
    /// the next round tries again. Returning an error would restart this task with a new
    /// `Detector`, which would not know which peers have answered before.
    fn publish_if_changed(
        &self,
        detector: &Detector,
        addresses: &Addresses,
        published: &mut Published,
    ) {
        let unreachable = BTreeSet::from_iter(detector.unreachable());
        if published.unreachable.as_ref() == Some(&unreachable) {
            return;
        }
        let names = addresses
            .iter()
            .filter(|(_, address)| unreachable.contains(address))
            .map(|(name, _)| name.clone())
            .collect();
        published._warning = notice(&names);
        match self.publish(names) {
            Ok(()) => published.unreachable = Some(unreachable),
            Err(error) => {
                let remedy = "free space in the run directory";
                published._warning = Some(Warning::problem(error.to_string(), remedy));
            }
        }
    }

    /// Returns the nodes that are Ready according to the API, but do not answer probes.
    fn silent_ready_nodes(
        &self,
        detector: &Detector,
        addresses: &Addresses,
    ) -> BTreeMap<String, Silence> {
        // Services avoid an unreachable node. A blocked node does not answer either, but is still
        // used, because a firewall seems to drop the probes.
        let avoided = detector.unreachable().map(|ip| (ip, Silence::Avoided));
        let blocked = detector.blocked().map(|ip| (ip, Silence::Blocked));
        let silent = BTreeMap::from_iter(avoided.chain(blocked));
        let if_ready = |(name, address): (&String, &IpAddr)| {
            let silence = *silent.get(address)?;
            let peer = self.nodes.get(&ObjectRef::new(name))?;
            node::is_ready(&peer).then(|| (name.clone(), silence))
        };
        addresses.iter().filter_map(if_ready).collect()
    }

    /// Returns this node's probe address, or `None` if it has none or there are no peers.
    fn own_address(&self, addresses: &Addresses) -> Option<IpAddr> {
        if addresses.len() <= 1 {
            return None;
        }
        addresses.get(&self.settings.name).copied()
    }

    /// Returns the address of each node's pod bridge, so that probes take the path of pod traffic.
    /// A CNI plugin's network may have no bridge, so the nodes' internal IPs are used with a
    /// plugin.
    fn addresses(&self) -> Addresses {
        if self.settings.disable_peer_probes {
            return Addresses::new();
        }
        let cluster = self.settings.cluster_cidr.primary();
        let family = Family::of(cluster.addr());
        let address = |node: &Node| {
            if self.settings.has_plugin_network() {
                family
                    .find(node::addresses(node, "InternalIP"))
                    .filter(|ip| is_unicast(*ip))
            } else {
                node::pod_ranges(node)?
                    .of(family)
                    .filter(|range| cluster.contains(range))
                    .map(gateway)
            }
        };
        let named = |node: Arc<Node>| Some((node.metadata.name.clone()?, address(&node)?));
        blocking(|| self.nodes.state().into_iter().filter_map(named).collect())
    }

    /// Passes the unreachable nodes' names to the Service rules, and saves them in `FILE`.
    fn publish(&self, names: BTreeSet<String>) -> Result<(), ProbeError> {
        let old = self.facts.unreachable_nodes.borrow().clone();
        for node in names.difference(&old) {
            tracing::warn!(%node, "a node is unreachable: avoiding its endpoints");
        }
        for node in old.difference(&names) {
            tracing::info!(%node, "no longer avoiding a node's endpoints");
        }
        let names = Arc::new(names);
        if facts::publish(&self.facts.unreachable_nodes, names.clone()) {
            self.rules_changed.notify_one();
        }
        blocking(|| save(&self.directory(), &names)).map_err(ProbeError::File)
    }

    fn directory(&self) -> PathBuf {
        self.settings.run_dir.join("ingress.d")
    }
}

/// Handles the peers' hints until `end`. A hint makes this node probe the suspected node too, and
/// may be forwarded to other peers.
async fn handle_hints_until(end: Instant, icmp: &Icmp, detector: &mut Detector) -> io::Result<()> {
    while Instant::now() < end {
        let Ok(hints) = timeout_at(end, icmp.hints()).await else {
            break;
        };
        for (from, suspect) in hints? {
            let to_forward = detector.on_hint(from, suspect);
            icmp.send(to_forward);
        }
        sleep(HINT_PAUSE).await;
    }
    Ok(())
}

fn notice(names: &BTreeSet<String>) -> Option<Warning> {
    let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
    (!names.is_empty()).then(|| {
        Warning::notice(
            format!("Services avoid the nodes that no longer respond to this node's probes: {names}"),
            "if they are running, check the pod network with `caravel doctor --network`, and allow ICMP echo between the nodes",
        )
    })
}

fn load(directory: &Path) -> BTreeSet<String> {
    let stored = std::fs::read(directory.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&stored).unwrap_or_default()
}

fn save(directory: &Path, names: &BTreeSet<String>) -> io::Result<()> {
    if load(directory) == *names {
        return Ok(());
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(directory)?;
    let mut new = Replacement::new(directory.join(FILE), 0o644)?;
    new.write_all(&serde_json::to_vec(names)?)?;
    // The proxy must be able to read the file, whatever this process's umask is.
    new.file().set_permissions(Permissions::from_mode(0o644))?;
    new.commit_unflushed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_an_earlier_release_is_read_and_written_again() {
        let names =
            load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/formats"));
        assert_eq!(Vec::from_iter(&names), ["node-2"]);
        let directory = tempfile::tempdir().unwrap();
        save(directory.path(), &names).unwrap();
        assert_eq!(load(directory.path()), names);
    }
}
