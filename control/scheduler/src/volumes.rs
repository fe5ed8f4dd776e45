//! Checks whether a node can serve a pod's PersistentVolumeClaims.
//!
//! The node must be able to reach the volume of each *bound* claim. A *delayed* claim is an unbound
//! claim whose StorageClass has `WaitForFirstConsumer`. It needs a matching free volume on the
//! node, or its class must be able to provision a volume there.
//!
//! This module also builds the writes that must precede the pod's binding. The PersistentVolume
//! controller does the rest. Upstream: `plugins/volumebinding/binder.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::storage::{
    SELECTED_NODE, annotation, claim_class, claim_of, volume_class, waits_for_consumer,
};
use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_controllers::Action;
use caravel_controllers::cluster::Cluster;
use caravel_controllers::engine::writes::action::name_of;
use caravel_controllers::storage::local_path::{Fit, Ledger, Request};
use caravel_controllers::storage::{binding, indexes, local_path, matching};
use caravel_pod::placement::NodeTerm;
use caravel_store::{Snapshot, Undecodable};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::cache::csi;

const AFFINITY_CONFLICT: &str = "node(s) had volume node affinity conflict";
const NONE_TO_BIND: &str = "node(s) didn't find available persistent volumes to bind";
pub(crate) const NO_ROOM: &str = "node(s) did not have enough free storage";
const MISSING_VOLUME: &str =
    "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// The requirements of one pod's PersistentVolumeClaims.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volumes {
    /// A reason that makes every node infeasible, such as a missing claim.
    pub refusal: Option<String>,
    /// The node affinities of the bound volumes.
    bound: Vec<Bound>,
    /// Whether a claim is bound to a volume that does not exist.
    has_missing_volume: bool,
    /// The delayed claims, smallest first.
    delayed: Vec<DelayedClaim>,
    /// The names of the pod's `ReadWriteOncePod` claims, which no other pod may use.
    pub exclusive_claims: Vec<String>,
    /// The CSI attach limits that apply to the pod's volumes.
    pub(crate) limits: Option<csi::Limits>,
    /// The sizes of the nodes' disks, and of the local-path volumes on them. Present only if a
    /// delayed claim uses the built-in local-path provisioner.
    disk_space: Option<Arc<Ledger>>,
}

/// A node's name and labels, which node selector terms are matched against.
#[derive(Clone, Copy)]
pub struct Location<'a> {
    pub name: &'a str,
    pub labels: &'a BTreeMap<String, String>,
}

/// Node selector terms of which one must match; if empty, every node matches.
type VolumeTopology = Vec<NodeTerm>;

#[derive(Clone, Debug, PartialEq)]
struct Bound {
    claim: String,
    topology: VolumeTopology,
    /// The node that holds the volume, if its node affinity names only one.
    node: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
struct DelayedClaim {
    claim: Arc<PersistentVolumeClaim>,
    /// The node for which a volume is already being provisioned.
    selected: Option<String>,
    /// The existing volumes that match the claim, best first, each with its node affinity.
    volumes: Vec<(Arc<PersistentVolume>, VolumeTopology)>,
    class: Option<Arc<StorageClass>>,
    /// Selects the nodes whose CSIStorageCapacity suffices for a new volume. `None` stands for
    /// every node.
    nodes_with_capacity: Option<Vec<Selector>>,
    /// The space that the built-in provisioner needs. Set only until a node is selected.
    request: Option<Request>,
}

/// How a delayed claim gets its volume on a node: an existing one, or a newly provisioned one.
enum Choice<'a> {
    Existing(&'a PersistentVolume),
    Provision,
}

impl Volumes {
    /// Reads the pod's claims from the snapshot. `is_taken` says whether a volume was already
    /// chosen for another pod.
    pub fn read(
        pod: &Pod,
        cluster: &Snapshot,
        is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<Volumes, Undecodable> {
        let (mut found, mut claims) = (Volumes::default(), Vec::new());
        let volumes = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        for volume in volumes {
            let Some(name) = claim_of(&pod.metadata, volume) else {
                continue;
            };
            let namespace = pod.metadata.namespace().to_owned();
            let claim =
                cluster.get::<PersistentVolumeClaim>(&ObjectName::new(namespace, name.clone()))?;
            let claim = match usable(pod, volume, &name, claim) {
                Ok(claim) => claim,
                Err(why) => {
                    found.refusal = Some(why);
                    return Ok(found);
                }
            };
            let modes = matching::claim_spec(&claim).access_modes.as_deref();
            if modes
                .unwrap_or_default()
                .iter()
                .any(|mode| mode == "ReadWriteOncePod")
            {
                found.exclusive_claims.push(name);
            }
            claims.push(name_of(&*claim));
            found.add(claim, cluster, is_taken)?;
        }
        found.limits = csi::Limits::read(&claims, cluster);
        if found
            .delayed
            .iter()
            .any(|delayed| delayed.request.is_some())
        {
            found.disk_space = Some(Arc::new(Ledger::read(&cluster.clone().into(), |_| true)));
        }
        found
            .delayed
            .sort_by_key(|delayed| matching::requested(&delayed.claim));
        Ok(found)
    }

    fn add(
        &mut self,
        claim: Arc<PersistentVolumeClaim>,
        cluster: &Snapshot,
        is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<(), Undecodable> {
        if binding::is_bound(&claim) {
            let name = ObjectName::cluster(binding::volume_of(&claim).unwrap_or_default());
            match cluster.get::<PersistentVolume>(&name)? {
                Some(volume) if caravel_backup::operation::is_held(&volume) => {
                    self.refusal = Some("a volume is being moved or restored".to_owned());
                }
                Some(volume) => self.bound.push(Bound {
                    claim: claim.metadata.name().to_owned(),
                    topology: topology_of(&volume),
                    node: only_node(&volume),
                }),
                None => self.has_missing_volume = true,
            }
            return Ok(());
        }
        let class = cluster.get::<StorageClass>(&ObjectName::cluster(claim_class(&claim)))?;
        if binding::volume_of(&claim).is_some() || !class.as_deref().is_some_and(waits_for_consumer)
        {
            self.refusal = Some("pod has unbound immediate PersistentVolumeClaims".to_owned());
            return Ok(());
        }
        let indexed = Cluster::from(cluster.clone());
        let reserved = indexes::volumes_of(&indexed, &name_of(&*claim))
            .filter(|volume| volume_class(volume) == claim_class(&claim));
        let volumes = reserved
            .chain(indexes::free_volumes(&indexed, claim_class(&claim)))
            .filter(|volume| !is_taken(volume.metadata.name()));
        // The argument `false` means that volumes which are not reserved for this claim match too.
        let mut volumes = matching::candidates(volumes, &claim, false);
        // Prefer the smallest volume. Upstream's PersistentVolume controller prefers fewer access
        // modes first, but its scheduler does not.
        volumes.sort_by_cached_key(|volume| matching::capacity(volume));
        let nodes_with_capacity = class
            .as_ref()
            .map(|class| csi::nodes_with_capacity(&claim, class, cluster));
        let request = class.as_ref().and_then(|class| Request::of(&claim, class));
        self.delayed.push(DelayedClaim {
            request: request.filter(|_| annotation(&claim.metadata, SELECTED_NODE).is_none()),
            nodes_with_capacity: nodes_with_capacity.transpose()?.flatten(),
            selected: annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned),
            volumes: volumes
                .into_iter()
                .map(|volume| (volume.clone(), topology_of(&volume)))
                .collect(),
            claim,
            class,
        });
        Ok(())
    }

    /// Drops the references to the store's data, which would keep old objects in memory. It is
    /// called when the pod is set aside as unschedulable.
    pub fn release_views(&mut self) {
        self.limits = None;
        self.disk_space = None;
    }

    /// Whether the claims place no constraint on the node.
    pub fn allow_any_node(&self) -> bool {
        self.bound.is_empty() && !self.has_missing_volume && self.delayed.is_empty()
    }

    /// Whether a claim must be bound before the pod is.
    pub fn need_binding(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// The claims whose bound volumes cannot be reached from this node. If a volume is on exactly
    /// one node, that node's name is returned with the claim.
    pub fn unreachable(&self, node: Location<'_>) -> impl Iterator<Item = (&str, Option<&str>)> {
        let bound = self.bound.iter();
        bound
            .filter(move |volume| !reaches(&volume.topology, node))
            .map(|volume| (volume.claim.as_str(), volume.node.as_deref()))
    }

    /// The reasons why the node is infeasible. Empty if it fits.
    pub fn refusals(&self, node: Location<'_>) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        if self.unreachable(node).next().is_some() {
            reasons.push(AFFINITY_CONFLICT);
        }
        let lacks_capacity = |(delayed, choice): &(&DelayedClaim, Choice<'_>)| {
            let is_new = matches!(choice, Choice::Provision) && delayed.selected.is_none();
            let nodes_with_capacity = delayed.nodes_with_capacity.as_ref().filter(|_| is_new);
            nodes_with_capacity
                .is_some_and(|all| !all.iter().any(|selector| selector.matches(node.labels)))
        };
        match self.choose(node) {
            None => reasons.push(NONE_TO_BIND),
            Some(chosen) => {
                // For local-path volumes, reject the node only if the volumes' sizes would add up
                // to more than its disk. The provisioner checks the actual free space. The
                // scheduler does not, because a change of free space does not requeue an
                // unschedulable pod.
                let refuses = |(request, fit): &(&Request, Fit)| {
                    !request.overcommit && *fit == Fit::Overcommitted
                };
                if chosen.iter().any(lacks_capacity)
                    || self.fit_of_each_request(node, &chosen).iter().any(refuses)
                {
                    reasons.push(NO_ROOM);
                }
            }
        }
        if self.has_missing_volume {
            reasons.push(MISSING_VOLUME);
        }
        reasons
    }

    /// Whether the pod needs a new local-path volume.
    pub fn need_space(&self) -> bool {
        self.disk_space.is_some()
    }

    /// How well the pod's new local-path volumes fit on this node's disks: the worst result of any
    /// of them.
    pub fn fit(&self, node: Location<'_>) -> Fit {
        let fits = self.fit_of_each_request(node, &self.choose(node).unwrap_or_default());
        fits.iter().map(|(_, fit)| *fit).max().unwrap_or(Fit::Fits)
    }

    fn fit_of_each_request<'a>(
        &self,
        node: Location<'_>,
        chosen: &[(&'a DelayedClaim, Choice<'_>)],
    ) -> Vec<(&'a Request, Fit)> {
        let new = chosen
            .iter()
            .filter(|(_, choice)| matches!(choice, Choice::Provision));
        let requests = Vec::from_iter(new.filter_map(|(delayed, _)| delayed.request.as_ref()));
        let fits = self
            .disk_space
            .as_ref()
            .map(|disk_space| disk_space.fits(node.name, &requests));
        requests.into_iter().zip(fits.unwrap_or_default()).collect()
    }

    /// Chooses a volume for every delayed claim on this node, or returns `None` if one cannot be
    /// satisfied.
    fn choose(&self, node: Location<'_>) -> Option<Vec<(&DelayedClaim, Choice<'_>)>> {
        let mut chosen: Vec<(&DelayedClaim, Choice<'_>)> = Vec::new();
        for delayed in &self.delayed {
            if let Some(selected) = &delayed.selected {
                if *selected != node.name {
                    return None;
                }
                chosen.push((delayed, Choice::Provision));
                continue;
            }
            let taken = |volume: &PersistentVolume| {
                chosen.iter().any(|(_, choice)| {
                    matches!(choice, Choice::Existing(other) if other.metadata.name == volume.metadata.name)
                })
            };
            let existing = delayed
                .volumes
                .iter()
                .find(|(volume, topology)| reaches(topology, node) && !taken(volume));
            let choice = match existing {
                Some((volume, _)) => Choice::Existing(volume),
                None if can_provision(delayed.class.as_deref()?, node) => Choice::Provision,
                None => return None,
            };
            chosen.push((delayed, choice));
        }
        Some(chosen)
    }

    /// Returns the writes that give the delayed claims their volumes on this node, and the names of
    /// the existing volumes that they take.
    pub fn reserve(&self, node: Location<'_>) -> (Vec<Action>, Vec<String>) {
        let (mut actions, mut promised) = (Vec::new(), Vec::new());
        for (delayed, choice) in self.choose(node).unwrap_or_default() {
            match choice {
                Choice::Existing(volume) => {
                    promised.extend(volume.metadata.name.clone());
                    let bound_volume = binding::volume_to_claim(volume, &delayed.claim);
                    actions.extend(bound_volume.iter().map(Action::update));
                }
                Choice::Provision if delayed.selected.is_none() => {
                    let mut claim = (*delayed.claim).clone();
                    binding::annotate(&mut claim.metadata, SELECTED_NODE, node.name);
                    actions.push(Action::update(&claim));
                }
                Choice::Provision => {}
            }
        }
        (actions, promised)
    }
}

/// Returns the claim if the pod may use it, and otherwise the reason why not.
fn usable(
    pod: &Pod,
    volume: &Volume,
    name: &str,
    claim: Option<Arc<PersistentVolumeClaim>>,
) -> Result<Arc<PersistentVolumeClaim>, String> {
    let ephemeral = volume.ephemeral.is_some();
    let claim = claim.ok_or_else(|| {
        if ephemeral {
            format!(
                "waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"
            )
        } else {
            format!("persistentvolumeclaim {name:?} not found")
        }
    })?;
    let lost = claim
        .status
        .as_ref()
        .is_some_and(|status| status.phase.as_deref() == Some("Lost"));
    if lost {
        let volume = binding::volume_of(&claim).unwrap_or_default();
        return Err(format!(
            "persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}"
        ));
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
    }
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if ephemeral && !owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref()) {
        let text = |value: &Option<String>| value.clone().unwrap_or_default();
        let namespace = text(&pod.metadata.namespace);
        return Err(format!(
            "PVC {namespace}/{name} was not created for pod {namespace}/{} (pod is not owner)",
            text(&pod.metadata.name)
        ));
    }
    Ok(claim)
}

fn topology_of(volume: &PersistentVolume) -> VolumeTopology {
    let required = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required
        .map(|required| {
            required
                .node_selector_terms
                .iter()
                .map(NodeTerm::read)
                .collect()
        })
        .unwrap_or_default()
}

/// The name or host name of the only node that the volume's node affinity allows.
pub fn only_node(volume: &PersistentVolume) -> Option<String> {
    let affinity = volume.spec.as_ref()?.node_affinity.as_ref()?;
    let [term] = &affinity.required.as_ref()?.node_selector_terms[..] else {
        return None;
    };
    let rules = term.match_fields.iter().chain(&term.match_expressions);
    rules.flatten().find_map(
        |rule| match (&*rule.key, &*rule.operator, rule.values.as_deref()?) {
            ("metadata.name" | "kubernetes.io/hostname", "In", [node]) => Some(node.clone()),
            _ => None,
        },
    )
}

fn reaches(topology: &VolumeTopology, node: Location<'_>) -> bool {
    topology.is_empty()
        || topology
            .iter()
            .any(|term| term.matches(node.name, node.labels))
}

/// Whether the class can provision a volume for this node.
fn can_provision(class: &StorageClass, node: Location<'_>) -> bool {
    !class.provisioner.is_empty()
        && class.provisioner != NO_PROVISIONER
        && local_path::allowed(class, node.labels)
}

/// Checks whether the claims of a pod that was assigned to `node` are bound. Returns `None` while
/// some are still unbound, and an error if a claim cannot be bound on that node.
pub(crate) fn binding_outcome(
    pod: &Pod,
    node: Location<'_>,
    cluster: &Snapshot,
) -> Option<Result<(), String>> {
    let volumes = match Volumes::read(pod, cluster, &|_| false) {
        Ok(volumes) => volumes,
        Err(error) => return Some(Err(error.to_string())),
    };
    if let Some(why) = volumes.refusal {
        return Some(Err(why));
    }
    if volumes.unreachable(node).next().is_some() {
        return Some(Err(format!(
            "a volume cannot be reached from node {:?}",
            node.name
        )));
    }
    for delayed in &volumes.delayed {
        let reserved = delayed
            .volumes
            .first()
            .is_some_and(|(volume, _)| matching::is_reserved(volume, &delayed.claim));
        if !reserved && delayed.selected.as_deref() != Some(node.name) {
            let name = delayed.claim.metadata.name();
            return Some(Err(format!("provisioning failed for PVC {name:?}")));
        }
    }
    volumes.delayed.is_empty().then_some(Ok(()))
}
