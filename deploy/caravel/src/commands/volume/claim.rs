//! Finds a PersistentVolumeClaim's local volume, and starts, follows and cancels operations on that
//! volume. An *operation* is a backup, verification, restore or move, or a listing of backups. The
//! CLI requests an operation by writing it to an annotation of the PersistentVolume. The servers
//! carry it out, and report its progress in the same annotation.

use crate::cli::ClaimArgs;
use crate::commands::progress::Progress;
use crate::commands::quorum::member;
use anyhow::{Context as _, Result, bail, ensure};
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, SELECTED_NODE, annotation, claims_of};
use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_backup::operation::{OPERATION, Operation, Phase, Request};
use caravel_client::Api;
use caravel_client::connect::connect;
use caravel_controllers::storage::local_path::ON_NODE;
use caravel_controllers::workload::pods::is_terminal;
use caravel_diagnostics::plain::plain;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const POLL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a claim to be bound, for the leader to start an operation, or for the
/// servers to respond again.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_CONFLICTS: usize = 8;

pub(super) struct Claim {
    client: kube::Client,
    namespace: String,
    name: String,
    pub volume: String,
    pub node: String,
    pub is_moving: bool,
}

pub(super) fn with_timeout<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> impl Future<Output = Result<T>> {
    let request = Box::pin(timeout(REQUEST_TIMEOUT, request));
    async { Ok(request.await.context("wait for the API server")??) }
}

/// The node of a local-path volume.
pub(super) fn node_of(volume: &PersistentVolume) -> Option<&str> {
    annotation(&volume.metadata, ON_NODE)
        .filter(|_| annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PATH))
}

/// The pods that use a claim and have not finished.
pub(super) async fn pods_using(
    client: &kube::Client,
    namespace: &str,
    claim: &str,
) -> Result<Vec<Pod>> {
    let api = Api::<Pod>::namespaced(client.clone(), namespace);
    let mut pods = with_timeout(api.list(&ListParams::default())).await?.items;
    pods.retain(|pod| !is_terminal(pod) && claims_of(pod).any(|name| name == claim));
    Ok(pods)
}

/// Strips a prefix such as `pvc/`, so that a claim can be named as in kubectl.
fn without_kind(claim: &str) -> &str {
    match claim.split_once('/') {
        Some(("pvc" | "persistentvolumeclaim" | "persistentvolumeclaims", name)) => name,
        _ => claim,
    }
}

impl Claim {
    /// As [`Self::find_or_provision`], for the claim that a command line names.
    pub async fn find(args: ClaimArgs, bind_to: Option<&str>) -> Result<Self> {
        let kubeconfig = member::kubeconfig(&args.admin)?;
        let client = Box::pin(connect(&kubeconfig.config())).await?;
        let namespace = args
            .namespace
            .or(kubeconfig.namespace.clone())
            .unwrap_or_else(|| "default".to_owned());
        let name = ObjectName::new(namespace, without_kind(&args.claim));
        Box::pin(Self::find_or_provision(client, name, bind_to)).await
    }

    /// Finds the claim's volume. A claim that is waiting for its first consumer gets an empty
    /// volume on the node `bind_to`.
    pub async fn find_or_provision(
        client: kube::Client,
        name: ObjectName,
        bind_to: Option<&str>,
    ) -> Result<Self> {
        let ObjectName { namespace, name } = name;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut is_selected = false;
        let volume = loop {
            let claim = with_timeout(claims.get_opt(&name)).await?;
            let claim = claim.with_context(|| format!("claim {name:?} not found in namespace {namespace:?}. `caravel volume recover` brings back a deleted claim"))?;
            // Before the claim is bound, `volumeName` is unchecked user input, and may name another
            // namespace's volume.
            if claim.status.and_then(|status| status.phase).as_deref() == Some("Bound") {
                break claim
                    .spec
                    .and_then(|spec| spec.volume_name)
                    .unwrap_or_default();
            }
            let node = bind_to.context("the claim has no volume. To restore one, run `caravel volume restore` with --to NODE")?;
            let has_node = annotation(&claim.metadata, SELECTED_NODE).is_some();
            ensure!(
                Instant::now() < deadline && (has_node || !is_selected),
                "the claim got no volume on {node}: see `kubectl describe pvc {name}`"
            );
            if !has_node {
                let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
                with_timeout(claims.patch(&name, &PatchParams::default(), &Patch::Merge(&patch)))
                    .await?;
                is_selected = true;
            }
            sleep(POLL).await;
        };
        let found = with_timeout(Api::<PersistentVolume>::all(client.clone()).get(&volume)).await?;
        let owner = found.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let is_own = owner.is_some_and(|owner| {
            owner.namespace.as_ref() == Some(&namespace) && owner.name.as_ref() == Some(&name)
        });
        let node = node_of(&found)
            .filter(|_| is_own)
            .context("the claim is not bound to a volume of the local-path provisioner")?;
        let is_moving = Operation::of(&found, OPERATION)
            .is_some_and(|operation| operation.is_active() && operation.request == Request::Move);
        Ok(Self {
            client,
            namespace,
            name,
            volume,
            node: node.to_owned(),
            is_moving,
        })
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    pub async fn ready_nodes(&self) -> Result<Vec<String>> {
        let nodes =
            with_timeout(Api::<Node>::all(self.client.clone()).list(&ListParams::default()))
                .await?;
        Ok(nodes
            .items
            .into_iter()
            .filter(caravel_net::node::is_ready)
            .filter_map(|node| node.metadata.name)
            .collect())
    }

    /// Like `kubectl drain`, fails if a pod that uses the volume has no controller to replace it,
    /// unless `force` is set.
    pub async fn check_pods_have_controllers(&self, force: bool) -> Result<()> {
        for pod in pods_using(&self.client, &self.namespace, &self.name).await? {
            let is_managed = pod
                .metadata
                .owner_references
                .iter()
                .flatten()
                .any(|owner| owner.controller == Some(true));
            ensure!(
                force || is_managed,
                "pod {} uses the volume and has no controller, so it would not come back: --force deletes it",
                pod.metadata.name()
            );
        }
        Ok(())
    }

    /// Starts the operation unless the same one is already running, and waits for it to succeed.
    pub async fn run_operation(&self, request: Request, node: &str) -> Result<Operation> {
        // A listing has an annotation of its own, and all other operations share one.
        let key = request.annotation();
        let is_ready = self.ready_nodes().await?.iter().any(|ready| ready == node);
        let started = self.update(key, |active| match active {
            // A running backup or listing is replaced instead of joined. A backup may have captured
            // the data before this command began.
            Some(active) if !matches!(active.request, Request::Backup | Request::List) => {
                ensure!(
                    active.request == request && active.node == node,
                    "the operation {} is running on {}: wait for it, or run `caravel volume cancel`",
                    active.request.name(),
                    active.node
                );
                Ok(active)
            }
            _ if !is_ready => bail!("node {node} is not ready, or does not exist"),
            _ => Ok(Operation::new(
                caravel_host::random::value(),
                request.clone(),
                node,
            )),
        });
        let id = started.await?.id;
        let mut progress = Progress::begin();
        let mut deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            sleep(POLL).await;
            let Ok(volume) = with_timeout(self.volumes().get_opt(&self.volume)).await else {
                progress.update(|| "waiting for the API server".to_owned());
                continue;
            };
            let operation = Operation::of(&volume.context("the volume was deleted")?, key);
            let operation = operation
                .filter(|operation| operation.id == id)
                .context("another operation has replaced this one: see `caravel volume list`")?;
            match operation.phase {
                Phase::Succeeded => return Ok(operation),
                Phase::Failed => bail!("{}", operation.message),
                _ => progress.update(|| plain(&operation.message).to_string()),
            }
            // The servers have picked up the operation, so the timeout restarts.
            if operation.updated.is_some() {
                deadline = Instant::now() + WAIT_TIMEOUT;
            }
        }
        bail!(
            "the servers do not respond, or their release lacks this command. The operation stays recorded: see `caravel volume list` and `cancel`"
        )
    }

    pub async fn cancel(&self) -> Result<Operation> {
        let cancelled = self.update(OPERATION, |active| {
            let active = active.context("no operation is running on this volume")?;
            // A restore or a move first makes a `copy`, and then switches the volume to it.
            // `source` is the volume's location before the switch.
            let message = match (&active.source, &active.copy) {
                (Some((node, path)), _) => format!("cancelled after the switch to {}; the previous data may remain on {node} in {path}", active.node),
                (None, Some(copy)) => format!("cancelled; the volume is unchanged, and an unused copy remains on {} in {}", active.node, copy.path),
                (None, None) => "cancelled; the volume is unchanged".to_owned(),
            };
            Ok(Operation { phase: Phase::Failed, message, updated: Some(caravel_api::time::now()), ..active })
        });
        cancelled.await
    }

    /// Passes the active operation to `decide`, and stores the result in the annotation `key`.
    /// Retries on a conflict.
    async fn update(
        &self,
        key: &str,
        decide: impl Fn(Option<Operation>) -> Result<Operation>,
    ) -> Result<Operation> {
        for _ in 0..MAX_CONFLICTS {
            let volume = Box::new(with_timeout(self.volumes().get(&self.volume)).await?);
            let operation = decide(Operation::of(&volume, key).filter(Operation::is_active))?;
            let patch = json!({"metadata": {"resourceVersion": volume.metadata.resource_version, "annotations": {key: serde_json::to_string(&operation)?}}});
            match with_timeout(self.volumes().patch(
                &self.volume,
                &PatchParams::default(),
                &Patch::Merge(&patch),
            ))
            .await
            {
                Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409) =>
                    {}
                result => return result.map(|_| operation),
            }
        }
        bail!("the PersistentVolume keeps changing: try again")
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_claim_may_be_named_with_its_kind() {
        for (argument, name) in [
            ("pvc", "pvc"),
            ("pvc/data", "data"),
            ("persistentvolumeclaim/data", "data"),
            ("pv/data", "pv/data"),
        ] {
            assert_eq!(super::without_kind(argument), name);
        }
    }
}
