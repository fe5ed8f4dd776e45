//! Creates this machine's Node object, or updates the labels of an existing one.
//! Upstream: pkg/kubelet/kubelet_node_status.go.

use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_node_plugins::Csi;
use caravel_node_state::annotations::Annotations;
use caravel_node_state::api::{Api, code, message};
use caravel_node_state::health::Health;
use caravel_node_state::machine::Machine;
use caravel_node_state::phrases::NODE_LABEL;
use k8s_openapi::api::core::v1::{Node, NodeSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use tokio::sync::watch;

use super::refused_labels::{self, Labels};
use super::{clone_guard, cloud_provider, node_status};
use crate::config::NodeConfig;
use crate::config::daemon::Membership;

const RETRY: Duration = Duration::from_secs(1);
/// How often a deleted Node is looked for.
const DELETED_RETRY: Duration = Duration::from_secs(5);
const NOT_FOUND: u16 = 404;
const ALREADY_EXISTS: u16 = 409;

#[derive(Clone)]
pub(crate) struct Registrar {
    pub config: Arc<NodeConfig>,
    pub machine: Arc<Machine>,
    pub api: Api,
    pub health: watch::Receiver<Health>,
    pub annotations: Annotations,
    pub csi: Csi,
}

impl Registrar {
    /// Registers the node, and retries until that succeeds. If the Node was deleted while this daemon
    /// ran, this function waits until the Node exists again or the datastore is restored.
    pub async fn register(&self) -> Node {
        let node = &self.config.name;
        let mut labels = node_status::labels(&self.config);
        let daemon = &self.config.daemon;
        // The warning is shown until it is dropped.
        let mut deleted_warning = None;
        loop {
            let cluster = caravel_host::blocking(|| daemon.cluster());
            let may_create = daemon.membership.lock().may_create_node(cluster.as_ref());
            match Box::pin(self.try_register(&labels, may_create)).await {
                Ok(registered) => {
                    if !self.config.is_offline() {
                        *daemon.membership.lock() = Membership::Registered(cluster);
                    }
                    return registered;
                }
                Err(error) if code(&error) == Some(NOT_FOUND) && !may_create => {
                    deleted_warning.get_or_insert_with(|| {
                        let problem = format!("the Node {node} was deleted");
                        let remedy = "restart the daemon to register it again";
                        tracing::warn!("{problem}: {remedy}");
                        Warning::problem(problem, remedy)
                    });
                    tokio::time::sleep(DELETED_RETRY).await;
                    continue;
                }
                Err(error) => {
                    tracing::warn!(error = message(&error), node, "node not registered yet");
                    if refused_labels::is_refusal(&error) {
                        Box::pin(self.drop_refused_labels(&mut labels)).await;
                    }
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Uses dry runs to find the configured labels that the API server refuses. Removes each of
    /// them from `labels`, with a warning.
    async fn drop_refused_labels(&self, labels: &mut Labels) {
        let dry_run = |labels| self.dry_run(labels);
        let refused = refused_labels::find(labels, &self.config.labels, dry_run).await;
        for (key, refusal) in refused {
            labels.remove(&key);
            let problem = format!("{NODE_LABEL}{key} is not applied: {}", message(&refusal));
            let remedy = "remove it from the configuration. An administrator can set reserved labels with `kubectl label node`";
            Warning::problem(problem, remedy).until_restart();
        }
    }

    /// Checks with a dry run whether the API server would accept the Node with these labels.
    async fn dry_run(&self, labels: Labels) -> kube::Result<()> {
        let nodes = caravel_client::Api::<Node>::all(self.api.client());
        let name = &self.config.name;
        if self.api.request(nodes.get_opt(name)).await?.is_some() {
            let params = PatchParams::default().dry_run();
            let patch = serde_json::json!({"metadata": {"labels": labels}});
            self.api
                .request(nodes.patch(name, &params, &Patch::Merge(&patch)))
                .await?;
        } else {
            let params = PostParams {
                dry_run: true,
                ..PostParams::default()
            };
            self.api
                .request(nodes.create(&params, &self.new_node(&labels)))
                .await?;
        }
        Ok(())
    }

    async fn try_register(&self, labels: &Labels, may_create: bool) -> kube::Result<Node> {
        let nodes = caravel_client::Api::<Node>::all(self.api.client());
        let name = &self.config.name;
        let node = match self.api.request(nodes.get(name)).await {
            Err(error) if code(&error) == Some(NOT_FOUND) && may_create => {
                let node = self.new_node(labels);
                match self
                    .api
                    .request(nodes.create(&PostParams::default(), &node))
                    .await
                {
                    Err(error) if code(&error) == Some(ALREADY_EXISTS) => {
                        self.api.request(nodes.get(name)).await?
                    }
                    created => created?,
                }
            }
            found => found?,
        };
        // An offline node reads from its local cache of API objects, and cannot update the Node.
        if self.config.is_offline() {
            return Ok(node);
        }
        // Refuse to take over the Node if this machine's disk was cloned from one that still runs.
        Box::pin(clone_guard::check(
            &self.config,
            &self.machine.boot_id,
            &self.api,
            &node,
        ))
        .await?;
        let node = Box::pin(self.set_provider_id(node)).await?;
        let known = node.metadata.labels.clone().unwrap_or_default();
        if labels
            .iter()
            .all(|(name, value)| known.get(name) == Some(value))
        {
            return Ok(node);
        }
        let patch = serde_json::json!({"metadata": {"labels": labels}});
        self.api
            .request(nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
            .await
    }

    /// Gives an existing Node the configured provider ID, unless the Node already has a provider
    /// ID, which cannot be changed.
    async fn set_provider_id(&self, node: Node) -> kube::Result<Node> {
        let Some(wanted) = &self.config.provider_id else {
            return Ok(node);
        };
        let spec = node.spec.as_ref();
        if let Some(current) = spec.and_then(|spec| spec.provider_id.as_ref()) {
            if current != wanted {
                let problem = format!("provider-id is not applied: the Node has {current:?}");
                let remedy = "drain and delete the Node, and restart the daemon";
                Warning::problem(problem, remedy).until_restart();
            }
            return Ok(node);
        }
        let nodes = caravel_client::Api::<Node>::all(self.api.client());
        let name = &self.config.name;
        let patch = serde_json::json!({"spec": {"providerID": wanted}});
        self.api
            .request(nodes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
            .await
    }

    fn new_node(&self, labels: &Labels) -> Node {
        // These are the annotations that the agent's other components want on the Node.
        let desired = self.annotations.subscribe().borrow().clone();
        let annotations = desired
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)));
        let mut status = node_status::initial(&self.config, &self.machine, &self.health.borrow());
        // If the Node was deleted while volumes were mounted, the new one must still list them as
        // in use.
        let in_use = Vec::from_iter(self.csi.in_use());
        status.volumes_in_use = (!in_use.is_empty()).then_some(in_use);
        let mut node = Node {
            metadata: ObjectMeta {
                name: Some(self.config.name.clone()),
                labels: Some(labels.clone()),
                annotations: Some(annotations.collect()),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec {
                taints: Some(self.config.taints.clone()).filter(|taints| !taints.is_empty()),
                provider_id: self.config.provider_id.clone(),
                ..NodeSpec::default()
            }),
            status: Some(status),
        };
        // With a cloud provider, taint the Node as uninitialized, and annotate it with its IPs.
        if let Some(node_ips) = self.config.provided_ips() {
            cloud_provider::prepare(&mut node, &node_ips);
        }
        node
    }
}
