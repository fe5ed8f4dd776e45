//! Dynamic resource allocation (DRA): whether a node can satisfy a pod's ResourceClaims, and with
//! which devices. This module does no I/O.
//!
//! A scheduling attempt makes these calls:
//!
//! 1. [`Devices::read`] reads the pod's claims into a [`Demand`].
//! 2. `Demand::evaluate` searches one node for devices, and remembers those that it has *picked*.
//! 3. [`Demand::score`] scores the picks on each feasible node.
//! 4. `Demand::grants` turns the picks on the chosen node into *grants*: the allocations and
//!    reservations that are written before the pod is bound.
//!
//! A pod may also request an extended resource, such as `example.com/gpu`, that a DeviceClass
//! provides. On a node that does not advertise the resource, the pod gets a generated claim for it.
//!
//! Upstream: `pkg/scheduler/framework/plugins/dynamicresources`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectMetaExt, ObjectName, time};
use caravel_controllers::devices::claims::{self, MAX_CLAIMS, MAX_CONSUMERS};
use caravel_controllers::engine::writes::action::name_of;
use caravel_pod::placement::NodeTerm;
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim};
use parking_lot::Mutex;

use crate::cache::deadline::Deadline;
use crate::cache::resources::Amounts;
use crate::volumes::Location;

pub(crate) mod binding;
mod capacity;
mod extended;
pub(crate) mod grant;
mod inventory;
mod pool;
mod request;
mod result;
mod search;
mod usage;

use grant::{Grant, Grants};
pub use inventory::Inventory;
use request::ClaimRequests;
pub use search::NODES_PER_ATTEMPT;
use search::{Pick, SearchError, SearchState};

pub const PLUGIN: &str = "DynamicResources";

/// The device requirements of a pod, read for each scheduling attempt. It has a `demand` if the
/// pod needs devices and its claims are usable, and a `refusal` if they are not usable.
#[derive(Clone, Debug, Default)]
pub struct Devices {
    /// Why no node can take the pod.
    pub refusal: Option<String>,
    /// The pod's extended resources that a DeviceClass provides.
    classes: extended::Classes,
    pub demand: Option<Arc<Demand>>,
}

/// Any two values are equal, so that `Devices` is ignored when two versions of a pod (`PodView`)
/// are compared. A scheduling attempt fills it in, and that is not a change of the pod.
impl PartialEq for Devices {
    fn eq(&self, _: &Devices) -> bool {
        true
    }
}

/// A pod's ResourceClaims, and the results of evaluating them on nodes during one attempt.
#[derive(Debug)]
pub struct Demand {
    pod: Arc<Pod>,
    classes: extended::Classes,
    allocated: Vec<Allocated>,
    unallocated: Vec<Arc<ClaimRequests>>,
    taint_rules: Vec<Arc<DeviceTaintRule>>,
    progress: Mutex<Progress>,
}

#[derive(Debug)]
struct Allocated {
    claim: Arc<ResourceClaim>,
    /// The nodes on which the allocation is available, or `None` for every node.
    nodes: Option<Arc<[NodeTerm]>>,
    /// Whether the claim's binding conditions have failed or timed out.
    has_failed: bool,
}

/// The claims to allocate on a node: the pod's own, and a generated one for the extended resources
/// that the node does not advertise.
#[derive(Debug)]
struct ClaimsToAllocate {
    wanted: Vec<Arc<ClaimRequests>>,
    /// The containers that use each request of the generated claim.
    mappings: Vec<ContainerExtendedResourceRequest>,
}

/// The results that this attempt has found so far.
#[derive(Debug, Default)]
struct Progress {
    /// The search budget that this attempt has used, and its cache of selector results.
    search_state: SearchState,
    /// The claims to allocate, cached by the pod's extended resources that a node lacks.
    claims_cache: BTreeMap<Vec<String>, Arc<ClaimsToAllocate>>,
    /// The claims to allocate and the picked devices of each feasible node.
    nodes: HashMap<String, (Arc<ClaimsToAllocate>, Vec<Pick>)>,
    /// The indexes of the allocated claims that made a node infeasible.
    unusable_claims: BTreeSet<usize>,
    /// The error of a CEL selector, which fails the attempt on all nodes.
    error: Option<String>,
}

impl Devices {
    /// Reads the pod's claims. `is_pending` says whether a claim is being allocated for another
    /// pod, with the write still in flight.
    pub fn read(
        pod: &Arc<Pod>,
        requests: &Amounts,
        binding_timeout: Duration,
        objects: &Snapshot,
        is_pending: &dyn Fn(&ObjectName) -> bool,
    ) -> Devices {
        let requested = requests.extended.iter();
        let classes: extended::Classes = requested
            .filter(|(name, count)| **count > 0 && name.contains('/'))
            .filter_map(|(name, _)| Some((name.clone(), extended::class_of(name, objects)?)))
            .collect();
        if classes.is_empty() && claims::entries(pod).is_empty() {
            return Devices::default();
        }
        let demand = Demand::read(pod, binding_timeout, classes.clone(), objects, is_pending);
        Devices {
            classes,
            refusal: demand.as_ref().err().cloned(),
            demand: demand.ok().map(Arc::new),
        }
    }

    /// Whether the pod gets `resource` from a DeviceClass, because a node with this `allocatable`
    /// does not advertise the resource.
    pub fn class_provides(&self, resource: &str, allocatable: &Amounts) -> bool {
        self.classes.contains_key(resource) && allocatable.get(resource) == 0
    }

    /// Sets the deadline for this attempt's searches for devices.
    pub fn limit_time(&self, deadline: Deadline) {
        if let Some(demand) = &self.demand {
            demand.progress.lock().search_state = SearchState::until(deadline);
        }
    }

    /// The error of a CEL selector, if one failed while nodes were evaluated.
    pub fn error(&self) -> Option<String> {
        self.demand.as_ref()?.progress.lock().error.clone()
    }
}

impl Demand {
    fn read(
        pod: &Arc<Pod>,
        binding_timeout: Duration,
        classes: extended::Classes,
        objects: &Snapshot,
        is_pending: &dyn Fn(&ObjectName) -> bool,
    ) -> Result<Demand, String> {
        let (mut allocated, mut unallocated) = (Vec::new(), Vec::new());
        for claim in claims_of(pod, objects)? {
            let name = name_of(&*claim);
            if let Some(allocation) = claims::allocation(&claim) {
                if claims::consumers(&claim).len() >= MAX_CONSUMERS
                    && !claims::is_reserved_for(&claim, pod.metadata.uid())
                {
                    return Err("resourceclaim in use".to_owned());
                }
                // The binding conditions fail if the driver reports a failure, or if they time out.
                allocated.push(Allocated {
                    nodes: allocation.node_selector.as_ref().map(pool::terms),
                    has_failed: binding::remaining_wait(&claim, binding_timeout, time::now())
                        .is_err(),
                    claim,
                });
            } else if is_pending(&name) {
                return Err(format!(
                    "resource claim {name} is in the process of being allocated"
                ));
            } else if unallocated.len() == MAX_CLAIMS {
                return Err(format!(
                    "pod has more than {MAX_CLAIMS} unallocated resource claims"
                ));
            } else {
                unallocated.push(Arc::new(ClaimRequests::read(claim, objects)?));
            }
        }
        let taint_rules = objects.all::<DeviceTaintRule>(None);
        Ok(Demand {
            pod: pod.clone(),
            classes,
            allocated,
            unallocated,
            taint_rules: taint_rules
                .collect::<Result<_, _>>()
                .map_err(|error| error.to_string())?,
            progress: Mutex::default(),
        })
    }

    /// Searches for devices on the node, and remembers them. The error is the reason why the node
    /// is infeasible.
    pub(crate) fn evaluate(
        &self,
        node: Location<'_>,
        allocatable: &Amounts,
        inventory: &Inventory,
    ) -> Result<(), String> {
        let progress = &mut *self.progress.lock();
        if let Some(error) = &progress.error {
            return Err(error.clone());
        }
        if progress.nodes.contains_key(node.name) {
            return Ok(());
        }
        // The claims that are already allocated must be usable on this node.
        let is_usable = |allocated: &Allocated| {
            !allocated.has_failed
                && allocated
                    .nodes
                    .as_ref()
                    .is_none_or(|terms| pool::selects(terms, node))
        };
        let unusable =
            (0..self.allocated.len()).filter(|index| !is_usable(&self.allocated[*index]));
        let unusable: Vec<usize> = unusable.collect();
        if !unusable.is_empty() {
            progress.unusable_claims.extend(unusable);
            return Err("resourceclaim not available on the node".to_owned());
        }
        // Search for devices for the other claims.
        let node_claims = self.node_claims(allocatable, progress)?;
        let picks = if node_claims.wanted.is_empty() {
            Ok(Vec::new())
        } else {
            search::allocate(
                &node_claims.wanted,
                &self.taint_rules,
                node,
                inventory,
                &mut progress.search_state,
            )
        };
        match picks {
            Ok(picks) => {
                progress
                    .nodes
                    .insert(node.name.to_owned(), (node_claims, picks));
                Ok(())
            }
            Err(SearchError::Unfit(why)) => Err(why),
            // A CEL error is remembered, so that every other node fails too.
            Err(SearchError::Error(why)) => {
                progress.error = Some(why.clone());
                Err(why)
            }
        }
    }

    /// Returns the claims to allocate on a node with this `allocatable`. Nodes that lack the same
    /// extended resources share one result.
    fn node_claims(
        &self,
        allocatable: &Amounts,
        progress: &mut Progress,
    ) -> Result<Arc<ClaimsToAllocate>, String> {
        let mut classes = self.classes.clone();
        classes.retain(|resource, _| allocatable.get(resource) == 0);
        let resources: Vec<String> = classes.keys().cloned().collect();
        if let Some(node_claims) = progress.claims_cache.get(&resources) {
            return Ok(node_claims.clone());
        }
        let (mut wanted, mut mappings) = (self.unallocated.clone(), Vec::new());
        if !classes.is_empty() {
            let (claim, claim_mappings) = extended::claim(&self.pod, &classes);
            mappings = claim_mappings;
            let find_class = |name: &str| {
                classes
                    .values()
                    .find(|class| class.metadata.name() == name)
                    .cloned()
            };
            let requests = ClaimRequests::with_classes(claim.into(), &find_class)?;
            wanted.push(Arc::new(requests));
        }
        let node_claims = Arc::new(ClaimsToAllocate { wanted, mappings });
        progress.claims_cache.insert(resources, node_claims.clone());
        Ok(node_claims)
    }

    /// Scores a node. A request with `firstAvailable` lists alternatives in order of preference,
    /// and the score is higher if the pod gets the earlier ones on this node.
    pub fn score(&self, node: &str) -> i64 {
        let progress = self.progress.lock();
        let Some((node_claims, picks)) = progress.nodes.get(node) else {
            return 0;
        };
        let chosen: BTreeSet<_> = picks
            .iter()
            .map(|pick| (pick.claim, pick.request))
            .collect();
        let mut score = 0;
        for (claim_index, (request_index, alternative_index)) in chosen {
            let alternatives = &node_claims.wanted[claim_index].requests[request_index];
            score += alternatives[alternative_index].score;
        }
        score
    }

    /// Returns the allocations that the pod gets on a node that has passed `evaluate`.
    pub(crate) fn grants(&self, node: &str) -> Option<Grants> {
        let progress = self.progress.lock();
        let (node_claims, picks) = progress.nodes.get(node)?;
        let old = self.allocated.iter().filter_map(|allocated| {
            Some(Grant {
                allocation: claims::allocation(&allocated.claim)?.clone(),
                claim: allocated.claim.clone(),
                is_new: false,
            })
        });
        let new = node_claims
            .wanted
            .iter()
            .enumerate()
            .map(|(index, wanted)| {
                let own: Vec<&Pick> = picks.iter().filter(|pick| pick.claim == index).collect();
                Grant {
                    claim: wanted.claim.clone(),
                    allocation: result::allocation(wanted, &own, node),
                    is_new: true,
                }
            });
        Some(Grants {
            node: node.to_owned(),
            claims: old.chain(new).collect(),
            mappings: node_claims.mappings.clone(),
        })
    }

    /// The claims to release if the pod is unschedulable: the allocated ones that made a node
    /// infeasible, and those that an earlier attempt has left reserved for the pod.
    pub(crate) fn unavailable(&self) -> Vec<Arc<ResourceClaim>> {
        let (progress, uid) = (self.progress.lock(), self.pod.metadata.uid());
        let all = self
            .allocated
            .iter()
            .map(|allocated| &allocated.claim)
            .enumerate();
        all.filter(|(index, claim)| {
            progress.unusable_claims.contains(index) || claims::is_reserved_for(claim, uid)
        })
        .map(|(_, claim)| claim.clone())
        .collect()
    }
}

/// Returns the pod's ResourceClaims in the order of its spec, without duplicates.
fn claims_of(pod: &Pod, objects: &Snapshot) -> Result<Vec<Arc<ResourceClaim>>, String> {
    let (pod_name, generated) = (name_of(pod), claims::generated_names(pod));
    let mut seen_names = BTreeSet::new();
    let mut found = Vec::new();
    for entry in claims::entries(pod) {
        // An entry either names its claim, or names a template. The name of the claim that was
        // generated from a template is in the pod's status.
        let name = match (
            &entry.resource_claim_name,
            generated.get(entry.name.as_str()),
        ) {
            (Some(name), _) => name.as_str(),
            (None, Some(Some(name))) => name,
            // The pod's status says that this entry needs no claim.
            (None, Some(None)) => continue,
            (None, None) => {
                return Err(format!("pod \"{pod_name}\": ResourceClaim not created yet"));
            }
        };
        let claim =
            objects.get::<ResourceClaim>(&ObjectName::new(pod_name.namespace.clone(), name));
        let claim = claim.map_err(|error| error.to_string())?;
        let claim =
            claim.ok_or_else(|| format!("resourceclaim.resource.k8s.io {name:?} not found"))?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }
        if entry.resource_claim_name.is_none() && !claims::is_owned_by(&claim, pod) {
            return Err(format!(
                "ResourceClaim {} was not created for Pod {pod_name} (Pod is not owner)",
                name_of(&*claim)
            ));
        }
        if seen_names.insert(name) {
            found.push(claim);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
