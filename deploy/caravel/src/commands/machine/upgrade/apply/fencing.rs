//! Suspends the fencing of pods while a restart keeps their nodes from renewing their Leases.
//!
//! A *fenced* pod is killed if its node cannot renew its Lease in time (ADR 90). Without its
//! annotation, the pod is neither killed nor replaced elsewhere, so suspending is safe. A label
//! marks the suspended pods, so that a repeated command finds those of an interrupted one.

use super::client::Client;
use super::plan::Machine;
use anyhow::Context as _;
use caravel_client::Api;
use caravel_pod::fencing::{self, ANNOTATION, Coverage, LEASE};
use caravel_rpc::cluster::v1::member::Role;
use futures::future::try_join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

const SUSPENDED: &str = "caravel.io/fencing-suspended";
/// A node that needs longer than this to renew its Lease is down, or has a lease of minutes.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(500);

/// The nodes whose renewals a restart interrupts.
#[derive(Clone, Copy)]
pub enum Nodes<'a> {
    None,
    One(&'a str),
    All,
}

impl<'a> Nodes<'a> {
    pub async fn affected_by(machine: &'a Machine, client: &Client) -> anyhow::Result<Self> {
        if machine.member_id.is_some() {
            let members = client.members().await?.members;
            let voters = members.iter().filter(|member| member.role() == Role::Voter);
            // With fewer than three voters, there is no quorum while one of them restarts.
            if voters.count() < 3 {
                return Ok(Self::All);
            }
        }
        Ok(machine.node.as_deref().map_or(Self::None, Self::One))
    }

    /// Selects the pods of these nodes. Returns `None` if there are no nodes.
    fn selector(self) -> Option<ListParams> {
        match self {
            Self::None => None,
            Self::One(name) => Some(ListParams::default().fields(&format!("spec.nodeName={name}"))),
            Self::All => Some(ListParams::default()),
        }
    }
}

/// Suspends the fenced pods of `nodes`, and waits until the nodes have noticed.
pub async fn suspend(client: &Client, nodes: Nodes<'_>) -> anyhow::Result<()> {
    let Some(on_nodes) = nodes.selector() else {
        return Ok(());
    };
    let suspending = async {
        let mut hosts = BTreeSet::new();
        for pod in Api::<Pod>::all(client.api()).list(&on_nodes).await?.items {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
            if let Some(node) = node.filter(|_| fencing::is_requested(&pod)) {
                set_suspended(client, &pod, true).await?;
                hosts.insert(node);
            }
        }
        let renewals = hosts.iter().map(|node| until_released(client, node));
        match timeout(RENEWAL_TIMEOUT, try_join_all(renewals)).await {
            Ok(released) => released.map(drop),
            Err(_) => Ok(()),
        }
    };
    let suspended = Box::pin(suspending).await;
    suspended.context("suspend the fencing of pods for the restart")
}

/// Waits for the next renewal of a node's Lease that lists no fenced pod.
async fn until_released(client: &Client, node: &str) -> anyhow::Result<()> {
    let leases = Api::<Lease>::namespaced(client.api(), "kube-node-lease");
    let Some(first) = leases.get_opt(node).await? else {
        return Ok(());
    };
    loop {
        tokio::time::sleep(POLL).await;
        let lease = leases.get(node).await?;
        let is_renewed = lease.resource_version() != first.resource_version();
        if is_renewed && Coverage::of(&lease).is_none_or(|coverage| coverage.pods.is_empty()) {
            return Ok(());
        }
    }
}

/// Fences the suspended pods of `nodes` again.
pub async fn resume(client: &Client, nodes: Nodes<'_>) -> anyhow::Result<()> {
    let Some(on_nodes) = nodes.selector() else {
        return Ok(());
    };
    let resuming = async {
        let pods = Api::<Pod>::all(client.api());
        for pod in pods.list(&on_nodes.labels(SUSPENDED)).await?.items {
            set_suspended(client, &pod, false).await?;
        }
        anyhow::Ok(())
    };
    let resumed = Box::pin(resuming).await;
    resumed.with_context(|| format!("fence the pods with the label {SUSPENDED} again"))
}

async fn set_suspended(client: &Client, pod: &Pod, is_suspended: bool) -> anyhow::Result<()> {
    let (label, annotation) = if is_suspended {
        (Some("true"), None)
    } else {
        (None, Some(LEASE))
    };
    let changes = json!({"metadata": {
        "uid": pod.uid(),
        "labels": {SUSPENDED: label},
        "annotations": {ANNOTATION: annotation},
    }});
    let patch = Patch::Merge(&changes);
    let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
    let pods = Api::<Pod>::namespaced(client.api(), &namespace);
    match pods.patch(&name, &PatchParams::default(), &patch).await {
        // The pod was deleted or replaced meanwhile.
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        patched => patched
            .map(drop)
            .with_context(|| format!("update the pod {namespace}/{name}")),
    }
}
