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
use caravel_backup::{RECOVERY, SKIPPED};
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
    /// The name of the claim's PersistentVolume.
    pub volume: String,
    /// The node that has the volume's data.
    pub node: String,
    pub is_moving: bool,
}

pub(super) fn with_timeout<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> impl Future<Output = Result<T>> {
    let request = Box::pin(timeout(REQUEST_TIMEOUT, request));
    async {
        let response = request.await.context("wait for the API server")?;
        Ok(response?)
    }
}

/// The node of a local-path volume.
pub(super) fn node_of(volume: &PersistentVolume) -> Option<&str> {
    if annotation(&volume.metadata, PROVISIONED_BY) != Some(LOCAL_PATH) {
        return None;
    }
    annotation(&volume.metadata, ON_NODE)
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

/// Polls a claim until it is bound, and returns the name of its volume. If the claim is unbound,
/// `SELECTED_NODE` is set to `bind_to`, as the scheduler would do, so that the provisioner creates
/// the volume.
async fn wait_until_bound(
    client: &kube::Client,
    namespace: &str,
    name: &str,
    bind_to: Option<&str>,
) -> Result<String> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut has_sent_annotation = false;
    loop {
        let claim = with_timeout(claims.get_opt(name)).await?;
        let claim = claim.with_context(|| format!("claim {name:?} not found in namespace {namespace:?}. `caravel volume recover` brings back a deleted claim"))?;
        // Trust `volumeName` only once the claim is bound. Until then it is unchecked user input,
        // and may name a volume that belongs to another namespace's claim.
        if claim.status.and_then(|status| status.phase).as_deref() == Some("Bound") {
            let volume_name = claim.spec.and_then(|spec| spec.volume_name);
            return Ok(volume_name.unwrap_or_default());
        }
        let node = bind_to.context(
            "the claim has no volume. To restore one, run `caravel volume restore` with --to NODE",
        )?;
        let is_annotated = annotation(&claim.metadata, SELECTED_NODE).is_some();
        // A provisioner that cannot create the volume removes the annotation again.
        let is_rejected = has_sent_annotation && !is_annotated;
        ensure!(
            Instant::now() < deadline && !is_rejected,
            "the claim got no volume on {node}: see `kubectl describe pvc {name}`"
        );
        if annotation(&claim.metadata, RECOVERY).is_none() {
            // A claim that has backups gets no empty volume without this annotation.
            let patch = json!({"metadata": {"annotations": {RECOVERY: SKIPPED}}});
            with_timeout(claims.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
                .await?;
        } else if !is_annotated {
            let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
            with_timeout(claims.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
                .await?;
            has_sent_annotation = true;
        }
        sleep(POLL).await;
    }
}

/// Whether the volume's `claimRef` names this claim.
fn refers_to_claim(volume: &PersistentVolume, namespace: &str, name: &str) -> bool {
    let claim_ref = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.claim_ref.as_ref());
    claim_ref.is_some_and(|claim| {
        claim.namespace.as_deref() == Some(namespace) && claim.name.as_deref() == Some(name)
    })
}

/// Says where a cancelled operation leaves the data. A restore or a move first writes the data to a
/// new directory (`copy`), and then switches the volume to that directory. After the switch,
/// `source` has the node and the path of the previous data.
fn cancellation_message(operation: &Operation) -> String {
    if let Some((node, path)) = &operation.source {
        format!(
            "cancelled after the switch to {}; the previous data may remain on {node} in {path}",
            operation.node
        )
    } else if let Some(copy) = &operation.copy {
        format!(
            "cancelled; the volume is unchanged, and an unused copy remains on {} in {}",
            operation.node, copy.path
        )
    } else {
        "cancelled; the volume is unchanged".to_owned()
    }
}

fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409)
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
        let volume_name = wait_until_bound(&client, &namespace, &name, bind_to).await?;
        let volumes = Api::<PersistentVolume>::all(client.clone());
        let volume = with_timeout(volumes.get(&volume_name)).await?;
        let node = match node_of(&volume) {
            Some(node) if refers_to_claim(&volume, &namespace, &name) => node,
            _ => bail!("the claim is not bound to a volume of the local-path provisioner"),
        };
        let is_moving = Operation::of(&volume, OPERATION)
            .is_some_and(|operation| operation.is_active() && operation.request == Request::Move);
        Ok(Self {
            client,
            namespace,
            name,
            volume: volume_name,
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
        let is_node_ready = self.ready_nodes().await?.iter().any(|ready| ready == node);
        let join_or_start = |active: Option<Operation>| -> Result<Operation> {
            // Join a running operation if it is the requested one, and otherwise fail. A backup or
            // a listing is replaced instead, since it may have read the data before this command
            // began.
            if let Some(active) = active
                && !matches!(active.request, Request::Backup | Request::List)
            {
                ensure!(
                    active.request == request && active.node == node,
                    "the operation {} is running on {}: wait for it, or run `caravel volume cancel`",
                    active.request.name(),
                    active.node
                );
                return Ok(active);
            }
            ensure!(is_node_ready, "node {node} is not ready, or does not exist");
            let id = caravel_host::random::value();
            Ok(Operation::new(id, request.clone(), node))
        };
        let id = self.update_operation(key, join_or_start).await?.id;
        self.wait_for_operation(key, id).await
    }

    /// Polls the annotation `key` until the operation `id` has finished, and shows its progress.
    async fn wait_for_operation(&self, key: &str, id: u32) -> Result<Operation> {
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
            // `updated` is set once the servers have picked up the operation. From then on, the
            // operation may take any time, and every successful poll restarts the timeout.
            if operation.updated.is_some() {
                deadline = Instant::now() + WAIT_TIMEOUT;
            }
        }
        bail!(
            "the servers do not respond, or their release lacks this command. The operation stays recorded: see `caravel volume list` and `cancel`"
        )
    }

    pub async fn cancel(&self) -> Result<Operation> {
        let mark_cancelled = |active: Option<Operation>| -> Result<Operation> {
            let mut operation = active.context("no operation is running on this volume")?;
            operation.message = cancellation_message(&operation);
            operation.phase = Phase::Failed;
            operation.updated = Some(caravel_api::time::now());
            Ok(operation)
        };
        self.update_operation(OPERATION, mark_cancelled).await
    }

    /// Passes the active operation to `decide`, and stores the result in the annotation `key`.
    /// Retries on a conflict.
    async fn update_operation(
        &self,
        key: &str,
        decide: impl Fn(Option<Operation>) -> Result<Operation>,
    ) -> Result<Operation> {
        let volumes = self.volumes();
        for _ in 0..MAX_CONFLICTS {
            // The box keeps this function's future small.
            let volume = Box::new(with_timeout(volumes.get(&self.volume)).await?);
            let active = Operation::of(&volume, key).filter(Operation::is_active);
            let operation = decide(active)?;
            // The resourceVersion makes the patch fail with a conflict if the volume has changed.
            let change = json!({"metadata": {
                "resourceVersion": volume.metadata.resource_version,
                "annotations": {key: serde_json::to_string(&operation)?},
            }});
            let (params, patch) = (PatchParams::default(), Patch::Merge(&change));
            match with_timeout(volumes.patch(&self.volume, &params, &patch)).await {
                Ok(_) => return Ok(operation),
                Err(error) if is_conflict(&error) => {}
                Err(error) => return Err(error),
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
