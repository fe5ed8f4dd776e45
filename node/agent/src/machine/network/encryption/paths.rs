//! Reads what `caravel wireguard` reports: publishes at which addresses the other nodes have answered, and warns of those without a path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_host::blocking;
use caravel_net::node::is_ready;
use caravel_wireguard::Status;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::machine::network::warnings::Warnings;
use crate::machine::residents::publish;

const PERIOD: Duration = Duration::from_secs(1);
/// Longer than a dead node stays Ready.
const TOLERATED: Duration = Duration::from_secs(90);
/// Nodes that one warning names.
const NAMED: usize = 5;

/// `None` while WireGuard is off, or has not reported yet.
fn status(context: &NodeContext) -> Option<Status> {
    let file = context.config.wireguard_status_file();
    let file = Some(file).filter(|_| *context.network_facts.encrypts.borrow())?;
    serde_json::from_slice(&std::fs::read(file).ok()?).ok()
}

/// Never returns.
pub(in crate::machine::network) async fn follow(context: &NodeContext, nodes: &Store<Node>) {
    let mut encrypts = context.network_facts.encrypts.subscribe();
    let (mut warnings, mut cut_off) = (Warnings::default(), BTreeMap::new());
    loop {
        let names = blocking(|| {
            let status = status(context)?;
            let answers = status
                .peers
                .iter()
                .map(|peer| (peer.name.clone(), peer.verified.clone()));
            publish(&context.network_facts.answers, Arc::new(answers.collect()));
            Some(without_path(&status, nodes))
        });
        let names = names.unwrap_or_default();
        cut_off.retain(|name, _| names.contains(name));
        for name in names {
            cut_off.entry(name).or_insert_with(Instant::now);
        }
        warnings.set(
            context,
            "NoWireGuardPath",
            Vec::from_iter(warning(&cut_off)),
        );
        if *encrypts.borrow_and_update() {
            tokio::time::sleep(PERIOD).await;
        } else {
            _ = encrypts.changed().await;
        }
    }
}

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

fn warning(cut_off: &BTreeMap<String, Instant>) -> Option<(String, String)> {
    let lasting = cut_off
        .iter()
        .filter(|(_, since)| since.elapsed() >= TOLERATED);
    let names = Vec::from_iter(lasting.map(|(name, _)| name.as_str()));
    let more = if names.len() > NAMED { " and more" } else { "" };
    let named = names.get(..NAMED).unwrap_or(&names).join(", ");
    let remedy = "open the UDP port of `wireguard-port` on one of the two, or on a third node that both reach; see `caravel doctor --network`";
    (!names.is_empty()).then(|| {
        (
            format!("no WireGuard path to {named}{more}"),
            remedy.to_owned(),
        )
    })
}
