//! What a pod's claims ask of a node: to reach the volumes that they are bound to, and to have some for the others.
//!
//! Upstream: `plugins/volumebinding/binder.go`. What must be written before the pod may go to its node is worked out here; the
//! binder does the rest.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::selector::Selector;
use caravel_api::storage::{
    SELECTED_NODE, annotation, claim_class, claim_of, volume_class, waits_for_consumer,
};
use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_controllers::Action;
use caravel_controllers::cluster::Cluster;
use caravel_controllers::engine::action::name_of;
use caravel_controllers::storage::local_path::{Fit, Ledger, Request};
use caravel_controllers::storage::{binding, indexes, local_path, matching};
use caravel_pod::placement::NodeTerm;
use caravel_store::{Snapshot, Undecodable};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::cache::csi;

const ELSEWHERE: &str = "node(s) had volume node affinity conflict";
const NONE_TO_BIND: &str = "node(s) didn't find available persistent volumes to bind";
pub(crate) const NO_ROOM: &str = "node(s) did not have enough free storage";
const GONE: &str = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// What the claims of one pod ask.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volumes {
    /// Why no node will do, whatever it is like.
    pub refusal: Option<String>,
    /// Where bound volumes can be reached.
    bound: Vec<Bound>,
    /// Is there a bound volume that does not exist?
    gone: bool,
    /// Claims that get their volumes with the pod's node, the smallest first.
    open: Vec<Open>,
    /// Claims that no other pod may use beside this one.
    pub alone: Vec<String>,
    pub(crate) limits: Option<csi::Limits>,
    /// Present if an open claim is of the built-in provisioner.
    ledger: Option<Arc<Ledger>>,
}

/// What volumes need to know of a node.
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
    /// The node that holds it, if its node affinity names only one.
    node: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
struct Open {
    claim: Arc<PersistentVolumeClaim>,
    /// The node for which a volume is being made already.
    selected: Option<String>,
    /// Volumes that are there, best first.
    volumes: Vec<(Arc<PersistentVolume>, VolumeTopology)>,
    class: Option<Arc<StorageClass>>,
    /// Where a new volume has room. `None` is everywhere.
    room: Option<Vec<Selector>>,
    /// For the built-in provisioner, until a node is selected.
    request: Option<Request>,
}

/// How a claim gets its volume on a node.
enum Choice<'a> {
    Have(&'a PersistentVolume),
    Make,
}

impl Volumes {
    /// Reads what the pod's claims are now. Volumes that `is_taken` were promised to other pods.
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
                found.alone.push(name);
            }
            claims.push(name_of(&*claim));
            found.add(claim, cluster, is_taken)?;
        }
        found.limits = csi::Limits::read(&claims, cluster);
        if found.open.iter().any(|open| open.request.is_some()) {
            found.ledger = Some(Arc::new(Ledger::read(&cluster.clone().into(), |_| true)));
        }
        found
            .open
            .sort_by_key(|open| matching::requested(&open.claim));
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
                    topology: place(&volume),
                    node: only_node(&volume),
                }),
                None => self.gone = true,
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
        let mut volumes = matching::candidates(volumes, &claim, false);
        // Unlike upstream's binder, its scheduler does not prefer fewer access modes.
        volumes.sort_by_cached_key(|volume| matching::capacity(volume));
        let room = class.as_ref().map(|it| csi::room(&claim, it, cluster));
        let request = class.as_ref().and_then(|it| Request::of(&claim, it));
        self.open.push(Open {
            request: request.filter(|_| annotation(&claim.metadata, SELECTED_NODE).is_none()),
            room: room.transpose()?.flatten(),
            selected: annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned),
            volumes: volumes
                .into_iter()
                .map(|volume| (volume.clone(), place(&volume)))
                .collect(),
            claim,
            class,
        });
        Ok(())
    }

    /// Lets go of the store's views, which keep old objects in memory. For a pod that is parked.
    pub fn release_views(&mut self) {
        self.limits = None;
        self.ledger = None;
    }

    /// Have the claims nothing to ask?
    pub fn are_free(&self) -> bool {
        self.bound.is_empty() && !self.gone && self.open.is_empty()
    }

    /// Is there something to be bound before the pod is?
    pub fn are_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// The claims whose bound volumes exclude this node, each with the only node that holds its volume.
    pub fn unreachable(&self, node: Location<'_>) -> impl Iterator<Item = (&str, Option<&str>)> {
        let bound = self.bound.iter();
        bound
            .filter(move |volume| !reaches(&volume.topology, node))
            .map(|volume| (volume.claim.as_str(), volume.node.as_deref()))
    }

    /// Why the node will not do; empty if it will.
    pub fn refusals(&self, node: Location<'_>) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        if self.unreachable(node).next().is_some() {
            reasons.push(ELSEWHERE);
        }
        let lacks_room = |(open, choice): &(&Open, Choice<'_>)| {
            let is_new = matches!(choice, Choice::Make) && open.selected.is_none();
            let room = open.room.as_ref().filter(|_| is_new);
            room.is_some_and(|all| !all.iter().any(|it| it.matches(node.labels)))
        };
        match self.choose(node) {
            None => reasons.push(NONE_TO_BIND),
            Some(chosen) => {
                // Free space is left to the provisioner: a change of it does not wake waiting pods.
                let refuses =
                    |(it, fit): &(&Request, Fit)| !it.overcommit && *fit == Fit::Overcommitted;
                if chosen.iter().any(lacks_room) || self.fits(node, &chosen).iter().any(refuses) {
                    reasons.push(NO_ROOM);
                }
            }
        }
        if self.gone {
            reasons.push(GONE);
        }
        reasons
    }

    /// Does the pod need a new local-path volume?
    pub fn need_space(&self) -> bool {
        self.ledger.is_some()
    }

    /// The worst fit among the pod's new local-path volumes on this node.
    pub fn fit(&self, node: Location<'_>) -> Fit {
        let fits = self.fits(node, &self.choose(node).unwrap_or_default());
        fits.iter().map(|(_, fit)| *fit).max().unwrap_or(Fit::Fits)
    }

    fn fits<'a>(
        &self,
        node: Location<'_>,
        chosen: &[(&'a Open, Choice<'_>)],
    ) -> Vec<(&'a Request, Fit)> {
        let new = chosen
            .iter()
            .filter(|(_, choice)| matches!(choice, Choice::Make));
        let requests = Vec::from_iter(new.filter_map(|(open, _)| open.request.as_ref()));
        let fits = self.ledger.as_ref().map(|it| it.fits(node.name, &requests));
        requests.into_iter().zip(fits.unwrap_or_default()).collect()
    }

    /// A volume for every open claim on this node, or `None`.
    fn choose(&self, node: Location<'_>) -> Option<Vec<(&Open, Choice<'_>)>> {
        let mut chosen: Vec<(&Open, Choice<'_>)> = Vec::new();
        for open in &self.open {
            if let Some(selected) = &open.selected {
                if *selected != node.name {
                    return None;
                }
                chosen.push((open, Choice::Make));
                continue;
            }
            let taken = |volume: &PersistentVolume| {
                chosen.iter().any(|(_, choice)| {
                    matches!(choice, Choice::Have(other) if other.metadata.name == volume.metadata.name)
                })
            };
            let there = open
                .volumes
                .iter()
                .find(|(volume, place)| reaches(place, node) && !taken(volume));
            let choice = match there {
                Some((volume, _)) => Choice::Have(volume),
                None if makes(open.class.as_deref()?, node) => Choice::Make,
                None => return None,
            };
            chosen.push((open, choice));
        }
        Some(chosen)
    }

    /// What to write so that the open claims get their volumes on this node, and which volumes are promised by it.
    pub fn reserve(&self, node: Location<'_>) -> (Vec<Action>, Vec<String>) {
        let (mut actions, mut promised) = (Vec::new(), Vec::new());
        for (open, choice) in self.choose(node).unwrap_or_default() {
            match choice {
                Choice::Have(volume) => {
                    promised.extend(volume.metadata.name.clone());
                    let tied = binding::volume_to_claim(volume, &open.claim);
                    actions.extend(tied.iter().map(Action::update));
                }
                Choice::Make if open.selected.is_none() => {
                    let mut claim = (*open.claim).clone();
                    binding::annotate(&mut claim.metadata, SELECTED_NODE, node.name);
                    actions.push(Action::update(&claim));
                }
                Choice::Make => {}
            }
        }
        (actions, promised)
    }
}

/// The claim, if pods may have it at all.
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

fn place(volume: &PersistentVolume) -> VolumeTopology {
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

/// The name or host name of the one node that its node affinity allows.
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

fn reaches(place: &VolumeTopology, node: Location<'_>) -> bool {
    place.is_empty()
        || place
            .iter()
            .any(|term| term.matches(node.name, node.labels))
}

/// Can a volume of the class be made for this node?
fn makes(class: &StorageClass, node: Location<'_>) -> bool {
    !class.provisioner.is_empty()
        && class.provisioner != NO_PROVISIONER
        && local_path::allowed(class, node.labels)
}

/// How far the claims of a pod are that was promised `node`: `None` where some are still to be bound.
pub fn settled(pod: &Pod, node: Location<'_>, cluster: &Snapshot) -> Option<Result<(), String>> {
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
    for open in &volumes.open {
        let reserved = open
            .volumes
            .first()
            .is_some_and(|(volume, _)| matching::is_reserved(volume, &open.claim));
        if !reserved && open.selected.as_deref() != Some(node.name) {
            let name = open.claim.metadata.name();
            return Some(Err(format!("provisioning failed for PVC {name:?}")));
        }
    }
    volumes.open.is_empty().then_some(Ok(()))
}
