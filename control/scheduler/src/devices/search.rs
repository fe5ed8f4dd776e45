//! Chooses devices for a pod's ResourceClaims on one node. It is a depth-first search that tries
//! the devices in the order in which their drivers publish them.
//!
//! A *candidate* is a device that is available on the node. A *pick* assigns a candidate to a request, and is undone
//! when a later request cannot be satisfied:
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
use super::pool::{Fault, Offer, Pool};
use super::request::{ClaimRequests, MAX_DEVICES, Request, too_many};
use super::usage::{Usage, Use};
use crate::cache::deadline::Deadline;
use crate::volumes::Location;

mod candidate;

/// The search's budgets. A step is roughly one check of one device.
const STEPS_PER_NODE: usize = 200_000;
const STEPS_PER_POD: usize = 2_000_000;
/// A scheduling attempt can search at least this many nodes before it runs out of steps.
pub const NODES_PER_ATTEMPT: usize = STEPS_PER_POD / STEPS_PER_NODE;
const NO_DEVICES: &str = "cannot allocate all claims";

/// Why a search found no allocation.
#[derive(Clone, Debug, PartialEq)]
pub enum Stop {
    /// The claims cannot be satisfied on this node.
    Unfit(String),
    /// A CEL selector could not be evaluated. The pod is not scheduled anywhere, so that the
    /// mistake is noticed.
    Error(String),
}

/// The budgets and the cache that the searches for one pod share across nodes.
#[derive(Debug, Default)]
pub struct Effort {
    steps: usize,
    /// Limits the evaluation of CEL selectors.
    selectors: Budget,
    /// Caches whether a request's selectors match a device. The key is the memory addresses of the
    /// request and the device.
    matches: HashMap<(usize, usize), bool>,
}

impl Effort {
    pub fn until(deadline: Deadline) -> Effort {
        Effort {
            selectors: Budget::until(deadline.0),
            ..Effort::default()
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
    pub offer: Arc<Offer>,
    /// The capacity that the pick consumes. Empty unless the device is shared.
    pub consumed: BTreeMap<String, Quantity>,
}

/// One alternative of a request, with its position. `index` has the same meaning as
/// `Pick::request`.
#[derive(Clone, Copy)]
struct RequestRef<'a> {
    claim: usize,
    index: (usize, usize),
    request: &'a Request,
}

struct Candidate<'a> {
    offer: &'a Arc<Offer>,
    /// An index into the search's pools.
    pool: usize,
    /// How claims that are already allocated use the device.
    used: Option<&'a Use>,
    /// The indexes of the picks that use this device.
    picks: Vec<usize>,
}

struct Search<'a> {
    claims: &'a [Arc<ClaimRequests>],
    rules: &'a [Arc<DeviceTaintRule>],
    usage: &'a Usage,
    effort: &'a mut Effort,
    /// The value of `effort.steps` at which the search on this node is aborted.
    limit: usize,
    pools: Vec<(&'a PoolId, &'a Pool)>,
    candidates: Vec<Candidate<'a>>,
    picks: Vec<Pick>,
    /// The remaining amounts of each pool's counters, computed on first use.
    counters: HashMap<usize, Vec<i128>>,
    /// The attributes of the picked devices, by claim and constraint.
    constrained: HashMap<(usize, usize), Vec<&'a DeviceAttribute>>,
}

pub fn allocate(
    claims: &[Arc<ClaimRequests>],
    rules: &[Arc<DeviceTaintRule>],
    node: Location<'_>,
    inventory: &Inventory,
    effort: &mut Effort,
) -> Result<Vec<Pick>, Stop> {
    let mut search = Search {
        claims,
        rules,
        usage: &inventory.usage,
        limit: STEPS_PER_POD.min(effort.steps + STEPS_PER_NODE),
        effort,
        pools: inventory.pools_of(node),
        candidates: Vec::new(),
        picks: Vec::new(),
        counters: HashMap::new(),
        constrained: HashMap::new(),
    };
    search.gather(node)?;
    if search.has_enough() && caravel_cel::with_stack(|| search.run())? {
        return Ok(search.picks);
    }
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
    Err(Stop::Unfit(
        invalid.unwrap_or_else(|| NO_DEVICES.to_owned()),
    ))
}

impl<'a> Search<'a> {
    /// Counts `steps` against the budget, and fails once the budget is spent.
    fn step(&mut self, steps: usize) -> Result<(), Stop> {
        self.effort.steps += steps;
        match self.effort.steps > self.limit {
            true => Err(Stop::Unfit("timed out trying to allocate devices".into())),
            false => Ok(()),
        }
    }

    /// Collects the node's candidates. Pools with binding conditions come last, since their devices take time to become
    /// ready.
    fn gather(&mut self, node: Location<'_>) -> Result<(), Stop> {
        let mut with_binding_conditions = Vec::new();
        for index in 0..self.pools.len() {
            let pool = self.pools[index].1;
            self.step(1 + pool.offers.len() / 4)?;
            let available = pool
                .offers
                .iter()
                .filter(|offer| offer.is_available_on(node));
            let available = available.map(|offer| Candidate {
                offer,
                pool: index,
                used: self.usage.of(&offer.id),
                picks: Vec::new(),
            });
            let available: Vec<_> = available.collect();
            match available
                .iter()
                .any(|candidate| candidate.offer.device().binding_conditions.is_some())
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
            .filter(|candidate| candidate.used.is_none());
        free.count() >= self.claims.iter().map(min_devices).sum()
            || self
                .candidates
                .iter()
                .any(|candidate| candidate.offer.is_shared())
    }

    /// Runs the search. It first checks that each request can be satisfied alone, which avoids most hopeless
    /// backtracking.
    fn run(&mut self) -> Result<bool, Stop> {
        let claims = self.claims;
        for (claim, wanted) in claims.iter().enumerate() {
            'requests: for index in 0..wanted.requests.len() {
                for at in alternatives(claims, claim, index) {
                    let (mut found, count) = (VecDeque::new(), at.request.count.unwrap_or(0));
                    if self.fill(at, &mut found, count, &mut 0)? {
                        continue 'requests;
                    }
                }
                return Ok(false);
            }
        }
        self.satisfy(0, 0)
    }

    /// Picks devices for the request `index` of `claim`, and for all later requests. If that is
    /// impossible, returns false and leaves the picks as they were.
    fn satisfy(&mut self, claim: usize, index: usize) -> Result<bool, Stop> {
        self.step(1)?;
        let Some(wanted) = self.claims.get(claim) else {
            return Ok(true);
        };
        if index == wanted.requests.len() {
            return self.satisfy(claim + 1, 0);
        }
        let picked = self
            .picks
            .iter()
            .rev()
            .take_while(|pick| pick.claim == claim);
        let room = MAX_DEVICES - picked.count();
        for at in alternatives(self.claims, claim, index) {
            let found = match at.request.count {
                Some(count) => count <= room && self.pick_count(at, count, 0)?,
                None => self.pick_all(at, room)?,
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
        at: RequestRef<'a>,
        found: &mut VecDeque<usize>,
        count: usize,
        next: &mut usize,
    ) -> Result<bool, Stop> {
        while found.len() < count && *next < self.candidates.len() {
            self.step(1)?;
            if self.is_free(at, *next) && self.matches(at, *next)? && self.fits(at, *next)? {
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
        at: RequestRef<'a>,
        count: usize,
        mut next: usize,
    ) -> Result<bool, Stop> {
        if count == 0 {
            return self.satisfy(at.claim, at.index.0 + 1);
        }
        let mut usable = VecDeque::new();
        while self.fill(at, &mut usable, count, &mut next)?
            && let Some(first) = usable.pop_front()
        {
            self.pick(at, first);
            if self.pick_count(at, count - 1, first + 1)? {
                return Ok(true);
            }
            self.unpick(at, first);
        }
        Ok(false)
    }

    /// Handles `allocationMode: All`: picks every matching device, and then satisfies the later
    /// requests. `room` is the number of devices that the claim may still get.
    fn pick_all(&mut self, at: RequestRef<'a>, room: usize) -> Result<bool, Stop> {
        let wanted = &self.claims[at.claim];
        if let Some(((driver, name), pool)) =
            self.pools.iter().find(|entry| entry.1.fault.is_some())
        {
            let state = match pool.fault {
                Some(Fault::Incomplete) => "being updated",
                _ => "invalid",
            };
            return Err(Stop::Unfit(format!(
                "claim {}, request {}: asks for all devices, but resource pool {driver}/{name} is currently {state}",
                name_of(&*wanted.claim),
                at.request.name
            )));
        }
        let mut matching = Vec::new();
        for index in 0..self.candidates.len() {
            self.step(1)?;
            if self.matches(at, index)? {
                matching.push(index);
            }
        }
        if matching.len() > MAX_DEVICES && wanted.requests[at.index.0].len() == 1 {
            return Err(Stop::Unfit(too_many(&wanted.claim, matching.len())));
        }
        if matching.is_empty() || matching.len() > room {
            return Ok(false);
        }
        let mut picked = 0;
        while let Some(&index) = matching.get(picked)
            && self.is_free(at, index)
            && self.fits(at, index)?
        {
            self.pick(at, index);
            picked += 1;
        }
        if picked == matching.len() && self.satisfy(at.claim, at.index.0 + 1)? {
            return Ok(true);
        }
        for &index in matching[..picked].iter().rev() {
            self.unpick(at, index);
        }
        Ok(false)
    }
}

fn alternatives(
    claims: &[Arc<ClaimRequests>],
    claim: usize,
    index: usize,
) -> impl Iterator<Item = RequestRef<'_>> {
    let choices = claims[claim].requests[index].iter().enumerate();
    choices.map(move |(choice, request)| RequestRef {
        claim,
        index: (index, choice),
        request,
    })
}
