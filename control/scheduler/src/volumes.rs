//! Checks whether a node can serve a pod's PersistentVolumeClaims.
//!
//! The node must be able to reach the volume of each *bound* claim. A *delayed* claim is an unbound
//! claim whose StorageClass has `WaitForFirstConsumer`. It needs a matching free volume on the
//! node, or its class must be able to provision a volume there.
//!
//! The scheduler uses this module in four steps (upstream: `plugins/volumebinding/binder.go`):
//!
//! 1. `Volumes::read` collects the pod's claims, and the volumes that could serve them.
//! 2. `refusals` filters each node. `choose` picks a volume on it for each delayed claim.
//! 3. `reserve` builds the writes that record those choices for the selected node.
//! 4. `binding_outcome` says whether the PersistentVolume controller has since bound the claims.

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
    bound: Vec<BoundClaim>,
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
struct BoundClaim {
    name: String,
    /// The node affinity of the claim's volume.
    topology: VolumeTopology,
    /// The node that holds the volume, if its node affinity names only one.
    node: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
struct DelayedClaim {
    claim: Arc<PersistentVolumeClaim>,
    /// The node for which a volume is already being provisioned.
    selected_node: Option<String>,
    /// The existing volumes that match the claim, best first, each with its node affinity.
    candidates: Vec<(Arc<PersistentVolume>, VolumeTopology)>,
    class: Arc<StorageClass>,
    /// Selects the nodes whose CSIStorageCapacity suffices for a new volume. `None` stands for
    /// every node.
    nodes_with_capacity: Option<Vec<Selector>>,
    /// The disk space that the built-in local-path provisioner needs for a new volume. Set only
    /// until a node is selected.
    space_request: Option<Request>,
}

/// How a delayed claim gets its volume on a node: an existing one, or a newly provisioned one.
enum Choice<'a> {
    Existing(&'a PersistentVolume),
    Provision,
}

/// Each delayed claim of a pod, with its choice on one node.
type Choices<'a> = Vec<(&'a DelayedClaim, Choice<'a>)>;

impl DelayedClaim {
    fn read(
        claim: Arc<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        snapshot: &Snapshot,
        is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<Self, Undecodable> {
        // The claim can take a volume whose `claimRef` names it, or else a free one.
        let cluster = Cluster::from(snapshot.clone());
        let reserved = indexes::volumes_of(&cluster, &name_of(&*claim))
            .filter(|volume| volume_class(volume) == claim_class(&claim));
        let available = reserved
            .chain(indexes::free_volumes(&cluster, claim_class(&claim)))
            .filter(|volume| !is_taken(volume.metadata.name()));
        let only_reserved = false;
        let mut candidates = matching::candidates(available, &claim, only_reserved);
        // Prefer the smallest volume. Upstream's PersistentVolume controller prefers fewer access
        // modes first, but its scheduler does not.
        candidates.sort_by_cached_key(|volume| matching::capacity(volume));

        let nodes_with_capacity = csi::nodes_with_capacity(&claim, &class, snapshot)?;
        let selected_node = annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned);
        let space_request = if selected_node.is_none() {
            Request::of(&claim, &class)
        } else {
            None
        };
        Ok(Self {
            candidates: candidates
                .into_iter()
                .map(|volume| (volume.clone(), topology_of(&volume)))
                .collect(),
            claim,
            selected_node,
            class,
            nodes_with_capacity,
            space_request,
        })
    }

    /// Whether the node's CSIStorageCapacity is too small for this choice. The capacity matters
    /// only for a new volume whose provisioning has not begun.
    fn lacks_csi_capacity(&self, choice: &Choice<'_>, node: Location<'_>) -> bool {
        if matches!(choice, Choice::Existing(_)) || self.selected_node.is_some() {
            return false;
        }
        let Some(selectors) = &self.nodes_with_capacity else {
            return false;
        };
        !selectors
            .iter()
            .any(|selector| selector.matches(node.labels))
    }

    /// Whether a volume is reserved for the claim, or the claim has this node selected.
    fn is_reserved_on(&self, node: Location<'_>) -> bool {
        // If a volume is reserved for the claim, `candidates` has only reserved volumes.
        let has_reserved_volume = self
            .candidates
            .first()
            .is_some_and(|(volume, _)| matching::is_reserved(volume, &self.claim));
        has_reserved_volume || self.selected_node.as_deref() == Some(node.name)
    }
}

impl Volumes {
    /// Reads the pod's claims from the snapshot. `is_taken` says whether a volume was already
    /// chosen for another pod.
    pub fn read(
        pod: &Pod,
        snapshot: &Snapshot,
        is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<Volumes, Undecodable> {
        let mut found = Volumes::default();
        let mut claim_names = Vec::new();
        let pod_volumes = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        for pod_volume in pod_volumes {
            let Some(name) = claim_of(&pod.metadata, pod_volume) else {
                continue;
            };
            let namespace = pod.metadata.namespace().to_owned();
            let stored =
                snapshot.get::<PersistentVolumeClaim>(&ObjectName::new(namespace, name.clone()))?;
            let claim = match usable(pod, pod_volume, &name, stored) {
                Ok(claim) => claim,
                Err(why) => {
                    found.refusal = Some(why);
                    return Ok(found);
                }
            };
            if is_exclusive(&claim) {
                found.exclusive_claims.push(name);
            }
            claim_names.push(name_of(&*claim));
            if binding::is_bound(&claim) {
                found.add_bound(&claim, snapshot)?;
            } else {
                found.add_unbound(claim, snapshot, is_taken)?;
            }
        }
        found.limits = csi::Limits::read(&claim_names, snapshot);
        let requests_space = |delayed: &DelayedClaim| delayed.space_request.is_some();
        if found.delayed.iter().any(requests_space) {
            let cluster = Cluster::from(snapshot.clone());
            // Every pending claim counts against its node's disk.
            found.disk_space = Some(Arc::new(Ledger::read(&cluster, |_pending_claim| true)));
        }
        found
            .delayed
            .sort_by_key(|delayed| matching::requested(&delayed.claim));
        Ok(found)
    }

    /// Records where the claim's volume is, or why it cannot be used.
    fn add_bound(
        &mut self,
        claim: &PersistentVolumeClaim,
        snapshot: &Snapshot,
    ) -> Result<(), Undecodable> {
        let volume_name = ObjectName::cluster(binding::volume_of(claim).unwrap_or_default());
        match snapshot.get::<PersistentVolume>(&volume_name)? {
            Some(volume) if caravel_backup::operation::is_held(&volume) => {
                self.refusal = Some("a volume is being moved or restored".to_owned());
            }
            Some(volume) => self.bound.push(BoundClaim {
                name: claim.metadata.name().to_owned(),
                topology: topology_of(&volume),
                node: only_node(&volume),
            }),
            None => self.has_missing_volume = true,
        }
        Ok(())
    }

    /// Records the claim as delayed, or as a reason to refuse every node.
    fn add_unbound(
        &mut self,
        claim: Arc<PersistentVolumeClaim>,
        snapshot: &Snapshot,
        is_taken: &dyn Fn(&str) -> bool,
    ) -> Result<(), Undecodable> {
        let class = snapshot.get::<StorageClass>(&ObjectName::cluster(claim_class(&claim)))?;
        let names_a_volume = binding::volume_of(&claim).is_some();
        match class {
            Some(class) if !names_a_volume && waits_for_consumer(&class) => {
                let delayed = DelayedClaim::read(claim, class, snapshot, is_taken)?;
                self.delayed.push(delayed);
            }
            // Any other claim is bound without the scheduler, so the pod must wait for that.
            _ => self.refusal = Some("pod has unbound immediate PersistentVolumeClaims".to_owned()),
        }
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
            .filter(move |claim| !reaches(&claim.topology, node))
            .map(|claim| (claim.name.as_str(), claim.node.as_deref()))
    }

    /// The reasons why the node is infeasible. Empty if it fits.
    pub fn refusals(&self, node: Location<'_>) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        if self.unreachable(node).next().is_some() {
            reasons.push(AFFINITY_CONFLICT);
        }
        match self.choose(node) {
            None => reasons.push(NONE_TO_BIND),
            Some(chosen) if self.lacks_room(node, &chosen) => reasons.push(NO_ROOM),
            Some(_) => {}
        }
        if self.has_missing_volume {
            reasons.push(MISSING_VOLUME);
        }
        reasons
    }

    /// Whether the node lacks the room for the new volumes among `chosen`.
    fn lacks_room(&self, node: Location<'_>, chosen: &[(&DelayedClaim, Choice<'_>)]) -> bool {
        let lacks_csi_capacity = chosen
            .iter()
            .any(|(delayed, choice)| delayed.lacks_csi_capacity(choice, node));
        if lacks_csi_capacity {
            return true;
        }
        // Reject the node only if its local-path volumes would add up to more than its disk. The
        // actual free space is left to the provisioner, because a change of free space would not
        // requeue an unschedulable pod.
        let fits = self.fit_of_each_request(node, chosen);
        fits.iter()
            .any(|(request, fit)| *fit == Fit::Overcommitted && !request.overcommit)
    }

    /// Whether the pod needs a new local-path volume.
    pub fn need_space(&self) -> bool {
        self.disk_space.is_some()
    }

    /// How well the pod's new local-path volumes fit on this node's disks: the worst result of any
    /// of them.
    pub fn disk_rank(&self, node: Location<'_>) -> Fit {
        let fits = self.fit_of_each_request(node, &self.choose(node).unwrap_or_default());
        fits.iter().map(|(_, fit)| *fit).max().unwrap_or(Fit::Fits)
    }

    /// Pairs each new local-path volume among `chosen` with how well it fits on the node's disks.
    fn fit_of_each_request<'a>(
        &self,
        node: Location<'_>,
        chosen: &[(&'a DelayedClaim, Choice<'_>)],
    ) -> Vec<(&'a Request, Fit)> {
        let new = chosen
            .iter()
            .filter(|(_, choice)| matches!(choice, Choice::Provision));
        let requests =
            Vec::from_iter(new.filter_map(|(delayed, _)| delayed.space_request.as_ref()));
        let Some(disk_space) = &self.disk_space else {
            return Vec::new();
        };
        let fits = disk_space.fits(node.name, &requests);
        requests.into_iter().zip(fits).collect()
    }

    /// Chooses a volume for every delayed claim on this node, or returns `None` if one cannot be
    /// satisfied.
    fn choose(&self, node: Location<'_>) -> Option<Choices<'_>> {
        let mut chosen: Choices<'_> = Vec::new();
        for delayed in &self.delayed {
            // Provisioning has begun, so only the node that was selected for it will do.
            if let Some(selected_node) = &delayed.selected_node {
                if *selected_node != node.name {
                    return None;
                }
                chosen.push((delayed, Choice::Provision));
                continue;
            }
            // Two claims of the pod must not get the same volume.
            let existing = delayed
                .candidates
                .iter()
                .find(|(volume, topology)| reaches(topology, node) && !is_among(volume, &chosen));
            let choice = match existing {
                Some((volume, _)) => Choice::Existing(volume),
                None if can_provision(&delayed.class, node) => Choice::Provision,
                None => return None,
            };
            chosen.push((delayed, choice));
        }
        Some(chosen)
    }

    /// Returns the writes that give the delayed claims their volumes on this node, and the names of
    /// the existing volumes that they take.
    pub fn reserve(&self, node: Location<'_>) -> (Vec<Action>, Vec<String>) {
        let (mut actions, mut taken) = (Vec::new(), Vec::new());
        for (delayed, choice) in self.choose(node).unwrap_or_default() {
            match choice {
                // Set the volume's `claimRef`.
                Choice::Existing(volume) => {
                    taken.extend(volume.metadata.name.clone());
                    let bound_volume = binding::volume_to_claim(volume, &delayed.claim);
                    actions.extend(bound_volume.iter().map(Action::update));
                }
                // The annotation tells the provisioner to create a volume for this node.
                Choice::Provision if delayed.selected_node.is_none() => {
                    let mut claim = (*delayed.claim).clone();
                    binding::annotate(&mut claim.metadata, SELECTED_NODE, node.name);
                    actions.push(Action::update(&claim));
                }
                Choice::Provision => {}
            }
        }
        (actions, taken)
    }
}

fn is_among(volume: &PersistentVolume, chosen: &[(&DelayedClaim, Choice<'_>)]) -> bool {
    chosen.iter().any(|(_, choice)| match choice {
        Choice::Existing(other) => other.metadata.name == volume.metadata.name,
        Choice::Provision => false,
    })
}

fn is_exclusive(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = matching::claim_spec(claim).access_modes.iter().flatten();
    modes.any(|mode| mode == "ReadWriteOncePod")
}

/// Returns the claim if the pod may use it, and otherwise the reason why not.
fn usable(
    pod: &Pod,
    pod_volume: &Volume,
    name: &str,
    claim: Option<Arc<PersistentVolumeClaim>>,
) -> Result<Arc<PersistentVolumeClaim>, String> {
    let ephemeral = pod_volume.ephemeral.is_some();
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
    snapshot: &Snapshot,
) -> Option<Result<(), String>> {
    // No volume counts as taken, or the claims would not find the volumes chosen for them.
    let is_taken = |_: &str| false;
    let volumes = match Volumes::read(pod, snapshot, &is_taken) {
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
        // A provisioner that fails removes the claim's selected node.
        if !delayed.is_reserved_on(node) {
            let name = delayed.claim.metadata.name();
            return Some(Err(format!("provisioning failed for PVC {name:?}")));
        }
    }
    volumes.delayed.is_empty().then_some(Ok(()))
}
