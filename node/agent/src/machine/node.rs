//! This machine's Node object: registered at the start, its status written when something changed (here, or
//! there by others) or at long intervals.
//!
//! Never removes a label, taint or condition that somebody else set. Upstream: pkg/kubelet/kubelet_node_status.go.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_images::Image;
use caravel_net::node::is_ready;
use k8s_openapi::api::core::v1::{Node, NodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::time::Instant;

use crate::container::handler;
use crate::context::NodeContext;
use crate::machine::Machine;
use crate::machine::extended_resources;
use crate::machine::health::Health;
use crate::machine::node_status;
use crate::sources::api::code;
use crate::spawn::blocking;
use crate::status::events::Kind;

const RETRY: Duration = Duration::from_secs(1);
/// How often the machine is looked at.
const LOOK: Duration = Duration::from_secs(10);
/// How often the watched Node is, which costs no request.
const GLANCE: Duration = Duration::from_secs(1);

static REPORTED: parking_lot::Mutex<Option<Node>> = parking_lot::Mutex::new(None);

/// The Node as the API returned it when this process last wrote its status.
pub fn reported_node() -> Option<Node> {
    REPORTED.lock().clone()
}

/// Creates the Node, or brings a known one's labels up to date. Goes on until it is done.
pub(crate) async fn register(context: &NodeContext) -> Option<Node> {
    let mut labels = node_status::labels(&context.config);
    loop {
        match register_once(context, &labels).await {
            Ok(node) => return Some(node),
            Err(kube::Error::Api(status)) => {
                tracing::warn!(
                    error = status.message,
                    node = context.config.name,
                    "node not registered yet"
                );
                for key in super::refused_labels::refused(
                    status.code,
                    &status.message,
                    &context.config.labels,
                ) {
                    if labels.remove(&key).is_some() {
                        let message =
                            format!("node-label {key} is not applied: {}", status.message);
                        let remedy = "remove it from the configuration. An administrator can set reserved labels with `kubectl label node`";
                        caravel_exporter::warnings::Warning::problem(message, remedy)
                            .until_restart();
                    }
                }
            }
            Err(error) => {
                tracing::warn!(%error, node = context.config.name, "node not registered yet")
            }
        }
        tokio::select! {
            () = context.shutdown.cancelled() => return None,
            () = tokio::time::sleep(RETRY) => {}
        }
    }
}

async fn register_once(
    context: &NodeContext,
    labels: &std::collections::BTreeMap<String, String>,
) -> kube::Result<Node> {
    let nodes = caravel_client::Api::<Node>::all(context.api.client());
    let name = &context.config.name;
    let node = match context.api.request(nodes.get(name)).await {
        Ok(node) => node,
        Err(error) if code(&error) == Some(404) => {
            let taints = Some(context.config.taints.clone()).filter(|t| !t.is_empty());
            let health = context.health.borrow().clone();
            let wanted = context.annotations.borrow().clone().into_iter();
            let annotations = wanted
                .filter_map(|(key, value)| Some((key.to_owned(), value?)))
                .collect();
            let mut node = Node {
                metadata: ObjectMeta {
                    name: Some(name.clone()),
                    labels: Some(labels.clone()),
                    annotations: Some(annotations),
                    ..ObjectMeta::default()
                },
                spec: Some(NodeSpec {
                    taints,
                    ..NodeSpec::default()
                }),
                status: None,
            };
            node.status = Some(node_status::status(
                &context.config,
                &context.machine,
                &[],
                &health,
                &node,
                caravel_api::time::now(),
            ));
            // A Node that was deleted while it had volumes mounted must not come back without them.
            let in_use = Vec::from_iter(context.csi.in_use());
            node.status.get_or_insert_default().volumes_in_use =
                (!in_use.is_empty()).then_some(in_use);
            match context
                .api
                .request(nodes.create(&PostParams::default(), &node))
                .await
            {
                Err(error) if code(&error) == Some(409) => {
                    context.api.request(nodes.get(name)).await?
                }
                other => other?,
            }
        }
        Err(error) => return Err(error),
    };
    if context.is_offline() {
        return Ok(node);
    }
    Box::pin(super::clone_guard::check(context, &node)).await?;
    let known = node.metadata.labels.clone().unwrap_or_default();
    if labels
        .iter()
        .all(|(name, value)| known.get(name) == Some(value))
    {
        return Ok(node);
    }
    let patch = serde_json::json!({"metadata": {"labels": labels}});
    context
        .api
        .request(nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
        .await
}

/// Keeps the status true until the daemon ends. `nodes` tells what others made of it: a node that was cut off is called unknown.
pub(crate) async fn report(context: Arc<NodeContext>, mut node: Node, nodes: Store<Node>) {
    let mut changes = context.health.subscribe();
    if is_ready(&node) {
        // A restart of the daemon must not make the node NotReady for a moment: its pods would leave their Services.
        let ready = tokio::time::timeout(LOOK, changes.wait_for(Health::is_ready));
        context.shutdown.run_until_cancelled(ready).await;
    }
    announce_reboot(&context, &node);
    let mut last: Option<(Health, Vec<Image>, _)> = None;
    let mut due = Instant::now();
    let mut listed = false;
    // The status in the response to the last write, and when that arrived.
    let mut stored = node.status.clone();
    let mut written_at = Instant::now();
    let mut compared: Option<Arc<Node>> = None;
    let mut devices = context.devices.counts.subscribe();
    let mut told_devices = BTreeMap::new();
    context
        .events
        .node(&node, Kind::Normal, "Starting", "Starting kubelet.");
    loop {
        let health = changes.borrow_and_update().clone();
        let machine = caravel_host::blocking(|| Machine::read(&context.config.kubelet_dir));
        let store = context.images.clone();
        let images = blocking(move || store.list_for_status())
            .await
            .unwrap_or_default();
        let changed = last
            .as_ref()
            .is_none_or(|(h, i, size)| *h != health || *i != images || *size != machine.size());
        let own = nodes.get(&ObjectRef::new(&context.config.name));
        // Somebody deleted it: a write finds that out, and registers this machine anew.
        let gone = std::mem::replace(&mut listed, own.is_some()) && !listed;
        // A copy that stays older than the last write is from a restored datastore.
        if let Some(own) = own
            && compared
                .as_ref()
                .is_none_or(|known| !Arc::ptr_eq(known, &own))
            && (revision(&own) > revision(&node) || written_at.elapsed() >= LOOK)
        {
            node = (*own).clone();
            compared = Some(own);
        }
        let extended = extended_resources::changes(&node, |name| context.devices.manages(name));
        let denied = gone
            || !node_status::has_same_facts(node.status.as_ref(), stored.as_ref())
            || !node_status::says(&node, &health)
            || !extended.is_empty();
        let counts = devices.borrow_and_update().clone();
        if changed || denied || counts != told_devices || Instant::now() >= due {
            let became_ready = health.is_ready() && !is_ready(&node);
            let mut status = node_status::status(
                &context.config,
                &machine,
                &images,
                &health,
                &node,
                caravel_api::time::now(),
            );
            status.runtime_handlers = Some(caravel_host::blocking(handler::all));
            let nodes = caravel_client::Api::<Node>::all(context.api.client());
            let mut patch = serde_json::json!({"status": caravel_codec::to_value(&status)});
            let sets_external = !context.config.external_ips.is_empty();
            node_status::replace_addresses(&mut patch, &node, sets_external);
            for (resource, amount) in extended {
                patch["status"]["allocatable"][resource] = amount.into();
            }
            for (resource, [capacity, allocatable]) in &counts {
                patch["status"]["capacity"][resource] = capacity.to_string().into();
                patch["status"]["allocatable"][resource] = allocatable.to_string().into();
            }
            match context
                .api
                .request(nodes.patch_status(
                    &context.config.name,
                    &PatchParams::default(),
                    &Patch::Strategic(&patch),
                ))
                .await
            {
                Ok(written) => {
                    node = written;
                    *REPORTED.lock() = Some(node.clone());
                    stored.clone_from(&node.status);
                    written_at = Instant::now();
                    told_devices = counts;
                    due = Instant::now() + context.config.status_report;
                    context.reported_health.send_replace(health.clone());
                    caravel_upgrade::readiness::reported_ready(health.is_ready());
                    last = Some((health, images, machine.size()));
                    if became_ready {
                        context.events.node(
                            &node,
                            Kind::Normal,
                            "NodeReady",
                            format!("Node {} status is now: NodeReady", context.config.name),
                        );
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "node status not written");
                    if code(&error) == Some(404) {
                        match register(&context).await {
                            Some(again) => node = again,
                            None => return,
                        }
                        last = None;
                    }
                    tokio::select! {
                        () = context.shutdown.cancelled() => return,
                        () = tokio::time::sleep(RETRY) => continue,
                    }
                }
            }
        }
        tokio::select! {
            () = context.shutdown.cancelled() => return,
            _ = changes.changed() => {}
            // A plugin may report a change every moment.
            _ = devices.changed() => tokio::time::sleep(GLANCE / 4).await,
            () = contradicted(&context, &nodes, &node) => {}
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

fn announce_reboot(context: &NodeContext, node: &Node) {
    let info = node.status.as_ref().and_then(|it| it.node_info.as_ref());
    let boot_id = &context.machine.boot_id;
    if info.is_some_and(|info| !info.boot_id.is_empty() && info.boot_id != *boot_id) {
        let name = &context.config.name;
        let message = format!("Node {name} has been rebooted, boot id: {boot_id}");
        context
            .events
            .node(node, Kind::Warning, "Rebooted", message);
    }
}

/// Until a newer Node than `known` says that this one is not ready any more, which evicts its pods, or has other extended resources.
async fn contradicted(context: &NodeContext, nodes: &Store<Node>, known: &Node) {
    let name = ObjectRef::new(&context.config.name);
    let denies = |own: Arc<Node>| {
        let extended = || extended_resources::changes(&own, |name| context.devices.manages(name));
        revision(&own) > revision(known) && (!is_ready(&own) || !extended().is_empty())
    };
    loop {
        tokio::time::sleep(GLANCE).await;
        if nodes.get(&name).is_some_and(denies) {
            return;
        }
    }
}

fn revision(node: &Node) -> Option<u64> {
    node.metadata.resource_version.as_ref()?.parse().ok()
}
