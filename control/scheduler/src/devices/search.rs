//! Chooses devices for a pod's ResourceClaims on one node. It is a depth-first search that tries
//! the devices in the order in which their drivers publish them.
//!
//! A *candidate* is a device that is available on the node. A *pick* assigns a candidate to a
//! request, and is undone when a later request cannot be satisfied:
//!
//! ```text
//! request a (any GPU) picks gpu-0; request b (only gpu-0) finds none
//! backtrack: a picks gpu-1, and b picks gpu-0
//! ```
//!
//! The problem is NP-hard and a tenant writes the input, so the search has a limit of steps, in
//! addition to the time limit of the pod's scheduling attempt.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use caravel_api::Quantity;
use caravel_cel::Budget;
use caravel_controllers::engine::writes::action::name_of;
use k8s_openapi::api::resource::v1::{DeviceAttribute, DeviceTaintRule};

use super::inventory::{Inventory, PoolId};
use super::pool::{Fault, Pool, PublishedDevice};
use super::request::{ClaimRequests, MAX_DEVICES, Request, too_many};
use super::usage::{Usage, Use};
use crate::cache::deadline::Deadline;
use crate::volumes::Location;

mod candidate;

/// The search's budgets. A step is roughly one check of one device.
const MAX_STEPS_PER_NODE: usize = 200_000;
const MAX_STEPS_PER_POD: usize = 2_000_000;
/// A scheduling attempt can search at least this many nodes before it runs out of steps.
pub const NODES_PER_ATTEMPT: usize = MAX_STEPS_PER_POD / MAX_STEPS_PER_NODE;
const NO_DEVICES: &str = "cannot allocate all claims";

/// Why a search found no allocation.
#[derive(Clone, Debug, PartialEq)]
pub enum SearchError {
    /// The claims cannot be satisfied on this node.
    Unfit(String),
    /// A CEL selector could not be evaluated. The pod is not scheduled anywhere, so that the
    /// mistake is noticed.
    Error(String),
}

/// The budgets and the cache that the searches for one pod share across nodes.
#[derive(Debug, Default)]
pub struct SearchState {
    steps: usize,
    /// Limits the evaluation of CEL selectors.
    selectors: Budget,
    /// Caches whether a request's selectors match a device. The key is the memory addresses of the
    /// request and the device.
    matches: HashMap<(usize, usize), bool>,
}

impl SearchState {
    pub fn until(deadline: Deadline) -> SearchState {
        SearchState {
            selectors: Budget::until(deadline.0),
            ..SearchState::default()
        }
    }
}

/// A chosen device.
#[derive(Clone, Debug)]
pub struct Pick {
    /// The index of the claim among the pod's claims.
    pub claim: usize,
    /// The index of the request in its claim, and the index of the chosen alternative (a subrequest
    /// of `firstAvailable`).
    pub request: (usize, usize),
    /// The device, as its ResourceSlice publishes it.
    pub published: Arc<PublishedDevice>,
    /// The capacity that the pick consumes. Empty unless the device is shared.
    pub consumed: BTreeMap<String, Quantity>,
}

/// One alternative of a request, with its position among the pod's claims.
#[derive(Clone, Copy)]
struct RequestRef<'a> {
    claim: usize,
    /// The index of the request in its claim, and the index of this alternative in the request.
    index: (usize, usize),
    request: &'a Request,
}

impl RequestRef<'_> {
    /// The index of the request in its claim.
    fn request_index(self) -> usize {
        self.index.0
    }
}

struct Candidate<'a> {
    published: &'a Arc<PublishedDevice>,
    /// An index into the search's pools.
    pool: usize,
    /// How claims that are already allocated use the device.
    existing_use: Option<&'a Use>,
    /// The indexes of the picks that use this device.
    picks: Vec<usize>,
}

struct Search<'a> {
    claims: &'a [Arc<ClaimRequests>],
    taint_rules: &'a [Arc<DeviceTaintRule>],
    usage: &'a Usage,
    search_state: &'a mut SearchState,
    /// The value of `search_state.steps` at which the search on this node is aborted.
    limit: usize,
    pools: Vec<(&'a PoolId, &'a Pool)>,
    candidates: Vec<Candidate<'a>>,
    picks: Vec<Pick>,
    /// The remaining amounts of each pool's `sharedCounters`, such as the memory that the
    /// partitions of one GPU share. The key is the pool's index. They are computed on first use.
    remaining_counters: HashMap<usize, Vec<i128>>,
    /// For each `matchAttribute` or `distinctAttribute` constraint, that attribute's values on the
    /// picked devices. The key is the index of the claim and the index of the constraint.
    constrained: HashMap<(usize, usize), Vec<&'a DeviceAttribute>>,
}

/// Returns the picks that satisfy all `claims` on the node.
///
/// 1. `gather` lists the candidates.
/// 2. `has_enough` and `has_enough_for` reject a hopeless node without backtracking.
/// 3. `satisfy` takes one request, and tries its alternatives in order of preference.
/// 4. For each alternative, `pick_count` or `pick_all` picks devices, and calls `satisfy` for the
///    next request. If that fails, it undoes its picks. `pick_count` then tries other devices.
///
/// The checks of a single device (`is_free`, `matches` and `fits`) are in the module `candidate`.
pub fn allocate(
    claims: &[Arc<ClaimRequests>],
    taint_rules: &[Arc<DeviceTaintRule>],
    node: Location<'_>,
    inventory: &Inventory,
    search_state: &mut SearchState,
) -> Result<Vec<Pick>, SearchError> {
    let mut search = Search {
        claims,
        taint_rules,
        usage: &inventory.usage,
        limit: MAX_STEPS_PER_POD.min(search_state.steps + MAX_STEPS_PER_NODE),
        search_state,
        pools: inventory.pools_of(node),
        candidates: Vec::new(),
        picks: Vec::new(),
        remaining_counters: HashMap::new(),
        constrained: HashMap::new(),
    };
    search.gather(node)?;
    // `with_stack` runs the recursive search on a large stack.
    if search.has_enough() && caravel_cel::with_stack(|| search.run())? {
        return Ok(search.picks);
    }
    // There is no allocation. An invalid pool may be the cause, so report it if there is one.
    let invalid = search
        .pools
        .iter()
        .find_map(|(id, pool)| match &pool.fault {
            Some(Fault::Invalid(why)) => Some(format!(
                "invalid resource pools were encountered: {}/{}: {why}",
                id.0, id.1
            )),
            _ => None,
        });
    Err(SearchError::Unfit(
        invalid.unwrap_or_else(|| NO_DEVICES.to_owned()),
    ))
}

impl<'a> Search<'a> {
    /// Counts `steps` against the budget, and fails once the budget is spent.
    fn step(&mut self, steps: usize) -> Result<(), SearchError> {
        self.search_state.steps += steps;
        match self.search_state.steps > self.limit {
            true => Err(SearchError::Unfit(
                "timed out trying to allocate devices".into(),
            )),
            false => Ok(()),
        }
    }

    /// Collects the node's candidates. Pools with binding conditions come last, since their devices
    /// take time to become ready.
    fn gather(&mut self, node: Location<'_>) -> Result<(), SearchError> {
        let mut with_binding_conditions = Vec::new();
        for pool_index in 0..self.pools.len() {
            let (_, pool) = self.pools[pool_index];
            // Listing four devices counts as one step.
            self.step(1 + pool.devices.len() / 4)?;
            let available = pool
                .devices
                .iter()
                .filter(|published| published.is_available_on(node));
            let available = available.map(|published| Candidate {
                published,
                pool: pool_index,
                existing_use: self.usage.of(&published.id),
                picks: Vec::new(),
            });
            let available: Vec<_> = available.collect();
            match available
                .iter()
                .any(|candidate| candidate.published.device().binding_conditions.is_some())
            {
                true => with_binding_conditions.extend(available),
                false => self.candidates.extend(available),
            }
        }
        self.candidates.extend(with_binding_conditions);
        Ok(())
    }

    /// Whether the node may have enough free devices. Without this quick count, the search would
    /// try every combination on a node that has too few. Requests with admin access need no free
    /// device.
    fn has_enough(&self) -> bool {
        let min_devices =
            |claim: &Arc<ClaimRequests>| claim.fewest(|request| !request.admin_access);
        let free = self
            .candidates
            .iter()
            .filter(|candidate| candidate.existing_use.is_none());
        // One shared device can satisfy several requests, so the count proves nothing if there is
        // such a device.
        free.count() >= self.claims.iter().map(min_devices).sum()
            || self
                .candidates
                .iter()
                .any(|candidate| candidate.published.is_shared())
    }

    /// Runs the search. It first checks that each request can be satisfied alone, which avoids most
    /// hopeless backtracking.
    fn run(&mut self) -> Result<bool, SearchError> {
        let claims = self.claims;
        for (claim, wanted) in claims.iter().enumerate() {
            for request_index in 0..wanted.requests.len() {
                if !self.has_enough_for(claim, request_index)? {
                    return Ok(false);
                }
            }
        }
        self.satisfy(0, 0)
    }

    /// Whether some alternative of the request has enough devices, regardless of other requests.
    fn has_enough_for(&mut self, claim: usize, request_index: usize) -> Result<bool, SearchError> {
        let claims = self.claims;
        for current in alternatives(claims, claim, request_index) {
            // A request for all devices has no count, and always passes this check.
            let count = current.request.count.unwrap_or(0);
            let mut usable = VecDeque::new();
            let mut next = 0;
            if self.fill(current, &mut usable, count, &mut next)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Picks devices for one request of `claim`, and for all later requests. If that is
    /// impossible, returns false and leaves the picks as they were.
    fn satisfy(&mut self, claim: usize, request_index: usize) -> Result<bool, SearchError> {
        self.step(1)?;
        let Some(wanted) = self.claims.get(claim) else {
            // All claims are satisfied.
            return Ok(true);
        };
        if request_index == wanted.requests.len() {
            return self.satisfy(claim + 1, 0);
        }
        // A claim may get at most `MAX_DEVICES`. Its picks so far are the last ones in `picks`.
        let picked = self
            .picks
            .iter()
            .rev()
            .take_while(|pick| pick.claim == claim);
        let room = MAX_DEVICES - picked.count();
        for current in alternatives(self.claims, claim, request_index) {
            let found = match current.request.count {
                Some(count) => count <= room && self.pick_count(current, count, 0)?,
                None => self.pick_all(current, room)?,
            };
            if found {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the indexes of usable candidates to `found` until it has `count` of them, and returns
    /// whether it has. `next` is the index of the next candidate to check.
    fn fill(
        &mut self,
        current: RequestRef<'a>,
        found: &mut VecDeque<usize>,
        count: usize,
        next: &mut usize,
    ) -> Result<bool, SearchError> {
        while found.len() < count && *next < self.candidates.len() {
            self.step(1)?;
            if self.is_free(current, *next)
                && self.matches(current, *next)?
                && self.fits(current, *next)?
            {
                found.push_back(*next);
            }
            *next += 1;
        }
        Ok(found.len() == count)
    }

    /// Picks `count` more devices, starting at the candidate `next`, and then satisfies the later
    /// requests. Candidates are picked only in ascending order, since the order of a request's
    /// devices does not matter.
    fn pick_count(
        &mut self,
        current: RequestRef<'a>,
        count: usize,
        mut next: usize,
    ) -> Result<bool, SearchError> {
        if count == 0 {
            return self.satisfy(current.claim, current.request_index() + 1);
        }
        // Each round picks the first usable candidate, and recursion picks the rest. If that fails,
        // the next round tries the next candidate instead. `fill` looks ahead for `count` usable
        // candidates, so that the loop gives up as soon as too few remain.
        let mut usable = VecDeque::new();
        while self.fill(current, &mut usable, count, &mut next)?
            && let Some(first) = usable.pop_front()
        {
            self.pick(current, first);
            if self.pick_count(current, count - 1, first + 1)? {
                return Ok(true);
            }
            self.unpick(current, first);
        }
        Ok(false)
    }

    /// Handles `allocationMode: All`: picks every matching device, and then satisfies the later
    /// requests. `room` is the number of devices that the claim may still get.
    fn pick_all(&mut self, current: RequestRef<'a>, room: usize) -> Result<bool, SearchError> {
        let wanted = &self.claims[current.claim];
        // "All devices" is not defined while a pool is incomplete or invalid.
        if let Some(((driver, name), pool)) =
            self.pools.iter().find(|(_, pool)| pool.fault.is_some())
        {
            let state = match pool.fault {
                Some(Fault::Incomplete) => "being updated",
                _ => "invalid",
            };
            return Err(SearchError::Unfit(format!(
                "claim {}, request {}: asks for all devices, but resource pool {driver}/{name} is currently {state}",
                name_of(&*wanted.claim),
                current.request.name
            )));
        }
        let mut matching = Vec::new();
        for index in 0..self.candidates.len() {
            self.step(1)?;
            if self.matches(current, index)? {
                matching.push(index);
            }
        }
        // Too many devices are reported as such only if the request has no other alternative.
        if matching.len() > MAX_DEVICES && wanted.requests[current.request_index()].len() == 1 {
            return Err(SearchError::Unfit(too_many(&wanted.claim, matching.len())));
        }
        if matching.is_empty() || matching.len() > room {
            return Ok(false);
        }
        // Every matching device must be picked. If one cannot be, all picks are undone.
        let mut picked = 0;
        while let Some(&index) = matching.get(picked)
            && self.is_free(current, index)
            && self.fits(current, index)?
        {
            self.pick(current, index);
            picked += 1;
        }
        if picked == matching.len() && self.satisfy(current.claim, current.request_index() + 1)? {
            return Ok(true);
        }
        for &index in matching[..picked].iter().rev() {
            self.unpick(current, index);
        }
        Ok(false)
    }
}

fn alternatives(
    claims: &[Arc<ClaimRequests>],
    claim: usize,
    request_index: usize,
) -> impl Iterator<Item = RequestRef<'_>> {
    let choices = claims[claim].requests[request_index].iter().enumerate();
    choices.map(move |(choice, request)| RequestRef {
        claim,
        index: (request_index, choice),
        request,
    })
}
