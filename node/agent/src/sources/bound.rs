//! Runs one *actor* for each pod that is bound to this node. An actor is the task that runs a pod,
//! like the kubelet's pod worker. [`PodSource::run`] goes through these stages:
//!
//! 1. `open` finds the containers, sandboxes and files that pods already have on this node.
//! 2. `run_until_registered` waits until the node has registered with an API server. Static pods
//!    can run meanwhile.
//! 3. `watch` lists the node's pods. `all_listed` gives each of them an actor, and stops the
//!    *orphans*: the pods that stage 1 found, but that the API server does not have.
//! 4. `watch` passes each later event to `handle`. A new pod goes through admission (`refusal`) and
//!    gets an actor (`start_actor`). A change or a deletion is sent to the pod's actor.
//!
//! Pods are keyed by UID. New pods are admitted one at a time, so that no two are given the same
//! resources.

mod offline;
mod resizes;
pub(crate) mod standalone;
mod statics;

use caravel_pod::status::is_terminal;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use caravel_network_sync::{OpenedNetwork, Policies};
use caravel_node_state::api::Api;
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::events::Kind;
use caravel_node_state::pods::is_static;
use caravel_node_state::reflector::{RESUME_DELAY, Relists};
use caravel_runtime::{Container, Runtime, RuntimeError, Sandbox};
use caravel_supervisor::{busy, isolated};
use futures::StreamExt;
use indexmap::IndexMap;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{self, Event};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::admission::{self, Refusal};
use crate::config::NodeConfig;
use crate::container::label;
use crate::container::label::pod_format;
use crate::pod::actor::{Actor, Executors, InitialState, NodeHandles, PodUpdate};
use crate::pod::marker;
use crate::sources::static_pods::DesiredPods;
use crate::sources::static_pods::mirror::{self, Mirrors};

const ACTOR_RESTART_DELAY: Duration = Duration::from_secs(10);

/// The task that runs this node's pods, with its inputs. If the daemon's supervisor restarts the
/// task, the task recovers the pods from the container runtime, as it does at start-up.
#[derive(Clone)]
pub(crate) struct PodSource {
    pub config: Arc<NodeConfig>,
    pub api: Api,
    pub connectivity: Connectivity,
    pub runtime: Arc<dyn Runtime>,
    /// The components that carry out the actors' steps, such as setting up a pod's network.
    pub executors: Arc<Executors>,
    /// The node's shared state: the in-memory pod table, the node's health and the Event recorder.
    pub node: NodeHandles,
    pub nodes: Store<Node>,
    /// The Node to use until the watch behind `nodes` has delivered it. It is built from the
    /// configuration, and replaced by the API server's copy when the node registers.
    pub initial_node: watch::Receiver<Node>,
    pub registered: watch::Receiver<bool>,
    pub desired_static_pods: watch::Receiver<DesiredPods>,
    /// This node's mirror pods, or `None` until the pods have been listed.
    pub mirrors: watch::Sender<Mirrors>,
    pub network: OpenedNetwork,
    /// The enforcement of NetworkPolicies.
    pub policies: Policies,
    /// Requests a sync of the rules for Services and host ports.
    pub rules_changed: Arc<Notify>,
    pub stop: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
#[error("read the container runtime's state")]
pub(crate) struct RecoveryError(#[from] RuntimeError);

impl PodSource {
    pub async fn run(self) -> Result<(), RecoveryError> {
        let stop = self.stop.clone();
        let mut bound = BoundPods::open(self).await?;
        let work = async {
            Box::pin(bound.run_until_registered()).await;
            bound.watch().await
        };
        stop.run_until_cancelled(Box::pin(work)).await;
        // Wait for the actors to stop, so that none is still running when the next agent starts in
        // this process.
        bound.running.shutdown().await;
        Ok(())
    }
}

/// The state of a running [`PodSource`]: the actors of the bound pods, and the containers and files
/// that no actor has taken over yet.
struct BoundPods {
    inputs: PodSource,
    /// The channel to each pod's actor, by UID.
    actors: BTreeMap<String, watch::Sender<PodUpdate>>,
    /// The actors' tasks.
    running: JoinSet<ActorExit>,
    /// The UIDs of the pods that admission refused. These pods have actors but use no resources.
    refused: BTreeSet<String>,
    /// The pods whose resize is pending, with the resources that their spec requests.
    resizes: IndexMap<String, Arc<Pod>>,
    /// The containers and sandboxes that the runtime had at start-up, by pod UID. A pod's entries
    /// are moved to its actor when the actor starts.
    containers: BTreeMap<String, Vec<Container>>,
    sandboxes: BTreeMap<String, Sandbox>,
    /// The pods that left an IP address or directories behind, by UID. After a reboot, nothing else
    /// remains of a pod that finished or never started. The value is the pod's namespace and name
    /// from its *marker*, the symlink that the node writes for each pod.
    leftovers: BTreeMap<String, Option<marker::Name>>,
}

struct ActorExit {
    uid: String,
    needs_restart: bool,
}

/// Whether the node has admitted the pod before, which its start time shows.
fn was_admitted(pod: &Pod) -> bool {
    pod.status
        .as_ref()
        .is_some_and(|status| status.start_time.is_some())
}

impl BoundPods {
    async fn open(inputs: PodSource) -> Result<Self, RuntimeError> {
        // The supervisor reports a stall if this guard is held for too long.
        let _stall_guard = busy();
        inputs.mirrors.send_replace(None);
        let mut containers: BTreeMap<String, Vec<Container>> = BTreeMap::new();
        for container in inputs.runtime.list().await? {
            containers
                .entry(container.spec.pod_uid.clone())
                .or_default()
                .push(container);
        }
        let sandboxes = inputs
            .runtime
            .sandboxes()
            .await?
            .into_iter()
            .map(|sandbox| (sandbox.spec.pod_uid.clone(), sandbox))
            .collect();
        let with_address = caravel_network::ipam::holders(&inputs.config.network().address_dir());
        let marked = marker::all(&inputs.config.data_dir).into_iter();
        // After a restart of this task, a pod may remain only in the node's in-memory pod table.
        let in_table = inputs
            .node
            .pods
            .list()
            .into_iter()
            .map(|view| view.uid.clone());
        let unnamed = with_address
            .into_iter()
            .chain(in_table)
            .map(|uid| (uid, None));
        // The markers come last, so that their names replace the `None` of the same UID.
        let leftovers = unnamed
            .chain(marked.map(|(uid, name)| (uid, Some(name))))
            .collect();
        Ok(Self {
            leftovers,
            inputs,
            actors: BTreeMap::new(),
            running: JoinSet::new(),
            refused: BTreeSet::new(),
            resizes: IndexMap::new(),
            containers,
            sandboxes,
        })
    }

    /// This machine's Node.
    fn node(&self) -> Arc<Node> {
        let watched = self
            .inputs
            .nodes
            .get(&ObjectRef::new(&self.inputs.config.name));
        watched.unwrap_or_else(|| Arc::new(self.inputs.initial_node.borrow().clone()))
    }

    /// Watches the node's pods. Each iteration of the outer loop starts a new watch, with a list.
    async fn watch(&mut self) -> Infallible {
        let mut relists = Relists::default();
        loop {
            let pods = caravel_client::Api::<Pod>::all(self.inputs.api.client());
            let config = watcher::Config::default()
                .fields(&format!("spec.nodeName={}", self.inputs.config.name));
            let mut events = pods.watcher(config);
            let mut listed = BTreeMap::new();
            loop {
                tokio::select! {
                    Some(exit) = self.running.join_next() => {
                        self.actor_exited(exit).await;
                        // A static pod may have been waiting for the exit of its predecessor.
                        Box::pin(self.sync_static_pods()).await;
                    }
                    Ok(()) = self.inputs.desired_static_pods.changed() => Box::pin(self.sync_static_pods()).await,
                    event = events.next() => match event {
                        Some(Ok(event)) => Box::pin(self.handle(event, &mut listed)).await,
                        Some(Err(error)) => {
                            tracing::warn!(%error, "watch of this node's pods interrupted");
                            // Unless the watch can resume, start a new one, which lists again.
                            if !self.inputs.api.resumes(&error).await {
                                break;
                            }
                            tokio::time::sleep(RESUME_DELAY).await;
                        }
                        None => break,
                    },
                }
                // Any of these events may have freed the resources that a resize waits for.
                self.retry_resizes();
            }
            relists.wait().await;
        }
    }

    /// Handles the exit of an actor, and restarts the actor if it panicked.
    async fn actor_exited(&mut self, exit: Result<ActorExit, JoinError>) {
        let Ok(ActorExit { uid, needs_restart }) = exit else {
            return;
        };
        let actor = self.actors.remove(&uid);
        self.refused.remove(&uid);
        if needs_restart && let Some(actor) = actor {
            let update = actor.borrow().clone();
            Box::pin(self.restart(uid, update)).await;
        }
    }

    /// Handles a watch event. `listed` collects the pods of a list until the list is complete.
    async fn handle(&mut self, event: Event<Pod>, listed: &mut BTreeMap<String, Pod>) {
        match event {
            Event::Init => listed.clear(),
            Event::InitApply(pod) => {
                if let Some(uid) = pod.metadata.uid.clone() {
                    listed.insert(uid, pod);
                }
            }
            Event::InitDone => self.all_listed(std::mem::take(listed)).await,
            // A mirror pod gets no actor.
            Event::Apply(pod) if mirror::static_uid(&pod).is_some() => {
                Box::pin(self.record_mirror(pod, true)).await
            }
            Event::Delete(pod) if mirror::static_uid(&pod).is_some() => {
                Box::pin(self.record_mirror(pod, false)).await
            }
            Event::Apply(pod) => self.apply(pod).await,
            Event::Delete(pod) => {
                if let Some(actor) = pod
                    .metadata
                    .uid
                    .as_ref()
                    .and_then(|uid| self.actors.get(uid))
                {
                    let is_object_deleted = true;
                    actor.send_replace(PodUpdate::new(Arc::new(pod), is_object_deleted));
                }
            }
        }
    }

    /// Sends a pod to its actor, or admits a new pod and starts an actor for it. `allocate` and
    /// `recover_allocation` build the update, with the resources that the node grants to the pod.
    async fn apply(&mut self, pod: Pod) {
        let _stall_guard = busy();
        let Some(uid) = pod.metadata.uid.clone() else {
            return;
        };
        match self.actors.get(&uid).cloned() {
            Some(actor) => {
                let current = actor.borrow().clone();
                actor.send_replace(self.allocate(&uid, Arc::new(pod), &current));
            }
            None => {
                let update = self.recover_allocation(&uid, Arc::new(pod));
                let refused = self.refusal(&uid, &update.pod).await;
                self.start_actor(uid, update, refused);
            }
        }
    }

    /// Returns why this node refuses the pod, or `None` if the pod is admitted. A pod that was
    /// admitted once stays admitted. A new pod is checked against a shutdown of the node, then
    /// against node pressure, and then against the Node and the other pods.
    async fn refusal(&self, uid: &str, pod: &Pod) -> Option<Refusal> {
        if was_admitted(pod)
            || pod.metadata.deletion_timestamp.is_some()
            || self.containers.contains_key(uid)
            || self.sandboxes.contains_key(uid)
        {
            return None;
        }
        let health = self.inputs.node.health.borrow().clone();
        if health.is_shutting_down() {
            return admission::shutdown::refusal(pod);
        }
        if let Some(refusal) = crate::pressure::eviction::admission::refusal(pod, health.pressures)
        {
            self.emit_refusal(pod, &refusal);
            return Some(refusal);
        }
        let others: Vec<Arc<Pod>> = self
            .actors
            .iter()
            .filter_map(|(uid, actor)| self.pod_using_resources(uid, actor))
            .collect();
        let others: Vec<&Pod> = others.iter().map(AsRef::as_ref).collect();
        let name = &self.inputs.config.name;
        let sysctls = &self.inputs.config.sysctls;
        let Err(mut refusal) = admission::admit(pod, &self.node(), &others, sysctls) else {
            return None;
        };
        // A *standalone* node has not registered with an API server, and so has no Node to read.
        if refusal.depends_on_node() && !self.inputs.connectivity.is_standalone() {
            // The watch may not show the latest change of the Node yet.
            let nodes = caravel_client::Api::<Node>::all(self.inputs.api.client());
            match self.inputs.api.request(nodes.get(name)).await {
                Ok(newest) => match admission::admit(pod, &newest, &others, sysctls) {
                    Ok(()) => return None,
                    Err(confirmed) => refusal = confirmed,
                },
                Err(error) => tracing::warn!(%error, "cannot read this node's Node object"),
            }
        }
        tracing::info!(pod = %pod_format(pod), reason = refusal.reason, refusal.message, "pod refused");
        self.emit_refusal(pod, &refusal);
        Some(refusal)
    }

    fn emit_refusal(&self, pod: &Pod, refusal: &Refusal) {
        let message = refusal.message.clone();
        self.inputs
            .node
            .events
            .pod(pod, Kind::Warning, &refusal.reason, message);
    }

    /// Returns the pod if it still counts against the node's resources.
    fn pod_using_resources(&self, uid: &str, actor: &watch::Sender<PodUpdate>) -> Option<Arc<Pod>> {
        let update = actor.borrow();
        // The node's pod table may show a final phase before the watch does.
        let in_pod_table = self.inputs.node.pods.by_uid(uid);
        let has_terminated =
            is_terminal(&update.pod) || in_pod_table.is_some_and(|view| is_terminal(&view.pod));
        (!update.is_object_deleted && !has_terminated && !self.refused.contains(uid))
            .then(|| update.pod.clone())
    }

    /// Starts the pod's actor, and hands it the pod's existing containers and sandbox.
    fn start_actor(&mut self, uid: String, update: PodUpdate, refused: Option<Refusal>) {
        if refused.is_some() {
            self.refused.insert(uid.clone());
        }
        self.leftovers.remove(&uid);
        let initial = InitialState {
            found: self.containers.remove(&uid).unwrap_or_default(),
            sandbox: self.sandboxes.remove(&uid),
            refused,
        };
        let actor = Actor::new(
            self.inputs.executors.clone(),
            self.inputs.node.clone(),
            &update,
            initial,
        );
        // The rules for host ports are built from the pod table. Add a pod that is already running
        // to the table at once, so that its host ports stay open.
        actor.publish_if_running();
        let (sender, receiver) = watch::channel(update);
        self.actors.insert(uid.clone(), sender);
        // `isolated` catches a panic, and then yields `None`.
        let run = isolated(actor.run(receiver));
        self.running.spawn(async move {
            let panicked = run.await.is_none();
            if panicked {
                tracing::error!(uid, "a pod's actor panicked and will be restarted");
                tokio::time::sleep(ACTOR_RESTART_DELAY).await;
            }
            ActorExit {
                uid,
                needs_restart: panicked,
            }
        });
    }

    /// Restarts an actor that panicked. Without an actor, the pod would ignore deletion, eviction
    /// and shutdown.
    async fn restart(&mut self, uid: String, update: PodUpdate) {
        let _stall_guard = busy();
        let runtime = &self.inputs.runtime;
        let (Ok(mut containers), Ok(sandboxes)) = (runtime.list().await, runtime.sandboxes().await)
        else {
            tracing::error!(uid, "cannot read the runtime to restart a pod's actor");
            // Try again later, through a task that requests another restart.
            self.actors.insert(uid.clone(), watch::Sender::new(update));
            self.running.spawn(async move {
                tokio::time::sleep(ACTOR_RESTART_DELAY).await;
                ActorExit {
                    uid,
                    needs_restart: true,
                }
            });
            return;
        };
        // Put the pod's containers and sandbox where `start_actor` takes them from, as at start-up.
        containers.retain(|container| container.spec.pod_uid == uid);
        if !containers.is_empty() {
            self.containers.insert(uid.clone(), containers);
        }
        let own = sandboxes
            .into_iter()
            .find(|sandbox| sandbox.spec.pod_uid == uid);
        if let Some(sandbox) = own {
            self.sandboxes.insert(uid.clone(), sandbox);
        }
        let refused = self.refusal(&uid, &update.pod).await;
        self.start_actor(uid, update, refused);
    }

    /// Handles a complete list of this node's pods. Pods that are missing from the list are marked
    /// as deleted, which frees their resources. Then the listed pods are applied, oldest first, and
    /// the orphans are terminated.
    async fn all_listed(&mut self, mut listed: BTreeMap<String, Pod>) {
        // Mirror pods get no actor, so they are moved out of the list.
        let mirrors = listed.extract_if(.., |_, pod| mirror::static_uid(pod).is_some());
        let mirrors = mirrors.map(|(uid, pod)| (uid, Arc::new(pod))).collect();
        self.inputs.mirrors.send_replace(Some(mirrors));
        for (uid, actor) in &self.actors {
            // A static pod is never in the list, because only its mirror is in the API.
            if !listed.contains_key(uid) && !is_static(uid) {
                actor.send_if_modified(|update| {
                    let is_modified = !update.is_object_deleted;
                    update.is_object_deleted = true;
                    is_modified
                });
            }
        }
        let mut pods: Vec<Pod> = listed.into_values().collect();
        // An offline node lists from a local cache, which may be outdated. So it applies only the
        // pods that its own records show to be safe to resume.
        let is_offline = self.inputs.connectivity.is_offline();
        pods.retain(|pod| !is_offline || self.may_resume(pod));
        let created = |pod: &Pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
        // Pods that were already admitted come first, so that their resources count when a new pod
        // is admitted.
        pods.sort_by_key(|pod| (!was_admitted(pod), created(pod)));
        for pod in pods {
            self.apply(pod).await;
        }
        // Only an API server can confirm that a pod was deleted, so an offline node keeps its
        // orphans. Static pods are never listed, and are left to `sync_static_pods`.
        self.terminate_orphans(|uid| !is_static(uid) && !is_offline);
        self.sync_static_pods().await;
        // Tell the pod table's readers that it now has all of this node's pods.
        self.inputs.node.pods.mark_known();
        self.inputs.rules_changed.notify_one();
        self.inputs.policies.request_sync();
    }

    /// Terminates the orphans whose UID `should_end` accepts. Each gets an actor with a placeholder
    /// Pod that is marked as deleted.
    fn terminate_orphans(&mut self, should_end: impl Fn(&str) -> bool) {
        let orphans: BTreeSet<String> = self
            .containers
            .keys()
            .chain(self.sandboxes.keys())
            .chain(self.leftovers.keys())
            .filter(|uid| should_end(uid))
            .cloned()
            .collect();
        for uid in orphans {
            // Take the pod's name from its sandbox, or else a container, or else its marker.
            let labels = self
                .sandboxes
                .get(&uid)
                .map(|sandbox| &sandbox.spec.labels)
                .or_else(|| {
                    self.containers
                        .get(&uid)
                        .and_then(|containers| containers.first())
                        .map(Container::labels)
                });
            let label_value = |name: &str| labels.and_then(|labels| labels.get(name)).cloned();
            let (namespace, name) = match self.leftovers.get(&uid) {
                Some(Some((namespace, name))) => (Some(namespace.clone()), Some(name.clone())),
                _ => (None, None),
            };
            let metadata = ObjectMeta {
                name: label_value(label::POD).or(name),
                namespace: label_value(label::NAMESPACE).or(namespace),
                uid: Some(uid.clone()),
                ..ObjectMeta::default()
            };
            tracing::info!(
                pod = metadata.name,
                namespace = metadata.namespace,
                uid,
                "pod is no longer known: terminating it"
            );
            let pod = Pod {
                metadata,
                spec: Some(Default::default()),
                status: None,
            };
            let is_object_deleted = true;
            self.start_actor(uid, PodUpdate::new(Arc::new(pod), is_object_deleted), None);
        }
    }
}
