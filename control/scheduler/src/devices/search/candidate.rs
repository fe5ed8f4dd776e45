//! The checks of the depth-first search that allocates DRA devices on one node. A *candidate* is a
//! device on the node, and its `offer` is what its ResourceSlice publishes. A *pick* assigns a
//! candidate to a request, and is undone when the search backtracks.
//!
//! In these methods, `at` is the request that is being satisfied, and `index` is a position in
//! `Search::candidates`. A candidate's `used` says how already allocated claims use the device, and
//! its `picks` are positions in `Search::picks`. A *shared* device allows multiple allocations.

use std::ptr;

use caravel_cel::device;
use caravel_controllers::devices::taints;
use caravel_controllers::engine::writes::action::name_of;
use k8s_openapi::api::resource::v1::DeviceAttribute;

use super::{Pick, RequestRef, Search, Stop};
use crate::devices::capacity::{amount, consumption};

impl<'a> Search<'a> {
    /// Whether the device is available to this request: not taken by another claim or by an earlier
    /// pick.
    pub(super) fn is_free(&self, at: RequestRef<'a>, index: usize) -> bool {
        let candidate = &self.candidates[index];
        match (at.request.admin_access, candidate.offer.is_shared()) {
            (true, true) => true,
            (true, false) => candidate
                .picks
                .last()
                .is_none_or(|pick| self.picks[*pick].claim != at.claim),
            (false, true) => candidate.used.is_none_or(|used| !used.is_exclusive()),
            (false, false) => candidate.used.is_none() && candidate.picks.is_empty(),
        }
    }

    /// Whether the device matches the request's selectors and capacity requirements. The result is
    /// cached in `effort`, which lasts for one pod's searches on all nodes.
    pub(super) fn matches(&mut self, at: RequestRef<'a>, index: usize) -> Result<bool, Stop> {
        let offer = self.candidates[index].offer;
        let key = (
            ptr::from_ref(at.request).addr(),
            ptr::from_ref(&**offer).addr(),
        );
        if let Some(known) = self.effort.matches.get(&key) {
            return Ok(*known);
        }
        let capacity = at.request.spec.capacity.as_ref();
        let matches = self.is_selected(at, index)?
            && (capacity.is_none() || consumption(capacity, offer.device()).is_some());
        self.effort.matches.insert(key, matches);
        Ok(matches)
    }

    fn is_selected(&mut self, at: RequestRef<'a>, index: usize) -> Result<bool, Stop> {
        let (offer, class) = (self.candidates[index].offer, &at.request.class);
        let of_class = class.spec.as_ref().and_then(|spec| spec.selectors.as_ref());
        for (selectors, is_class) in [
            (of_class, true),
            (at.request.spec.selectors.as_ref(), false),
        ] {
            for (number, selector) in selectors.into_iter().flatten().enumerate() {
                let expression = selector.cel.as_ref().map_or("", |cel| &cel.expression);
                let matches =
                    device::matches(expression, offer.variable(), &mut self.effort.selectors);
                let matches = matches.map_err(|why| {
                    let owner = match is_class {
                        true => format!("class {}", name_of(&**class).name),
                        false => format!("claim {}", name_of(&*self.claims[at.claim].claim)),
                    };
                    Stop::Error(format!("{owner}: selector #{number}: {why}"))
                });
                if !matches? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether the device's taints, capacity and counters, and the claim's constraints, allow
    /// picking it.
    pub(super) fn fits(&mut self, at: RequestRef<'a>, index: usize) -> Result<bool, Stop> {
        let candidate = &self.candidates[index];
        let capacities = candidate
            .offer
            .device()
            .capacity
            .as_ref()
            .filter(|_| candidate.offer.is_shared());
        let capacities = capacities.map_or(0, |all| all.len() * (1 + candidate.picks.len()));
        let checks =
            at.request.constraints.len() + candidate.offer.consumes.len() + self.rules.len();
        // Charge the search's budget in proportion to the work of the checks below.
        self.step(capacities + checks / 2)?;
        Ok(self.is_tolerated(at, index)
            && self.meets_constraints(at, index)
            && self.has_capacity(at, index)
            && self.has_counters(index)?)
    }

    fn is_tolerated(&self, at: RequestRef<'a>, index: usize) -> bool {
        let offer = self.candidates[index].offer;
        let tolerations = at.request.spec.tolerations.as_deref().unwrap_or_default();
        let id = (&*offer.id.driver, &*offer.id.pool, &*offer.id.device);
        // `self.rules` are the cluster's DeviceTaintRules.
        taints::of_device(id, Some(offer.device()), self.rules)
            .filter(|taint| matches!(&*taint.effect, "NoSchedule" | "NoExecute"))
            .all(|taint| {
                tolerations
                    .iter()
                    .any(|toleration| taints::tolerates(toleration, taint))
            })
    }

    /// The device's value of the attribute that the claim's constraint with this index compares.
    fn attribute(
        &self,
        at: RequestRef<'a>,
        constraint: usize,
        index: usize,
    ) -> Option<&'a DeviceAttribute> {
        let definition = &self.claims[at.claim].constraints()[constraint];
        let name = definition
            .match_attribute
            .as_ref()
            .or(definition.distinct_attribute.as_ref())?;
        self.candidates[index].offer.attribute(name)
    }

    fn meets_constraints(&self, at: RequestRef<'a>, index: usize) -> bool {
        at.request.constraints.iter().all(|&constraint| {
            let Some(value) = self.attribute(at, constraint, index) else {
                return false;
            };
            // The attribute values of the devices that are already picked under this constraint.
            let others = self.constrained.get(&(at.claim, constraint));
            let others = others.map_or(&[][..], Vec::as_slice);
            match self.claims[at.claim].constraints()[constraint].match_attribute {
                Some(_) => others.first().is_none_or(|first| *first == value),
                None => !others.contains(&value),
            }
        })
    }

    fn has_capacity(&self, at: RequestRef<'a>, index: usize) -> bool {
        let candidate = &self.candidates[index];
        if !candidate.offer.is_shared() || at.request.admin_access {
            return true;
        }
        let Some(wanted) = consumption(at.request.spec.capacity.as_ref(), candidate.offer.device())
        else {
            return false;
        };
        candidate
            .offer
            .device()
            .capacity
            .iter()
            .flatten()
            .all(|(name, capacity)| {
                let picked = candidate
                    .picks
                    .iter()
                    .map(|pick| &self.picks[*pick].consumed);
                let amounts = picked.chain([&wanted]).filter_map(|all| all.get(name));
                let used = candidate.used.map_or(0, |used| used.consumed(name));
                let sum = amounts.fold(used, |sum, quantity| sum.saturating_add(quantity.nanos()));
                sum <= amount(&capacity.value).nanos()
            })
    }

    /// Whether picking the device consumes its pool's shared counters. A device consumes them only
    /// once, however many claims share it.
    fn charges_counters(&self, index: usize) -> bool {
        let candidate = &self.candidates[index];
        !candidate.offer.consumes.is_empty()
            && candidate.used.is_none()
            && candidate.picks.is_empty()
    }

    fn has_counters(&mut self, index: usize) -> Result<bool, Stop> {
        if !self.charges_counters(index) {
            return Ok(true);
        }
        let (offer, pool_index) = (self.candidates[index].offer, self.candidates[index].pool);
        let pool = self.pools[pool_index].1;
        if !self.counters.contains_key(&pool_index) {
            self.step(pool.offers.len() + pool.counters.len() / 16)?;
        }
        // `self.counters` has the remaining amounts of each pool's counters, computed on first use.
        let left = self.counters.entry(pool_index).or_insert_with(|| {
            // Allocated devices of other nodes consume the pool's counters too.
            let allocated = pool
                .offers
                .iter()
                .filter(|offer| self.usage.of(&offer.id).is_some());
            let mut left = pool.counters.clone();
            for &(counter, consumed) in allocated.flat_map(|offer| &offer.consumes) {
                left[counter] = left[counter].saturating_sub(consumed);
            }
            left
        });
        Ok(offer
            .consumes
            .iter()
            .all(|&(counter, wanted)| wanted <= left[counter]))
    }

    /// Subtracts the device's consumption from its pool's counters if `sign` is 1, and gives it
    /// back if `sign` is -1.
    fn charge_counters(&mut self, index: usize, sign: i128) {
        let candidate = &self.candidates[index];
        if self.charges_counters(index)
            && let Some(left) = self.counters.get_mut(&candidate.pool)
        {
            for &(counter, consumed) in &candidate.offer.consumes {
                left[counter] = left[counter].saturating_sub(consumed.saturating_mul(sign));
            }
        }
    }

    /// Picks a candidate. The caller has checked that the candidate fits.
    pub(super) fn pick(&mut self, at: RequestRef<'a>, index: usize) {
        self.charge_counters(index, 1);
        for &constraint in &at.request.constraints {
            let value = self.attribute(at, constraint, index);
            self.constrained
                .entry((at.claim, constraint))
                .or_default()
                .extend(value);
        }
        let offer = self.candidates[index].offer;
        let consumed = (offer.is_shared() && !at.request.admin_access)
            .then(|| consumption(at.request.spec.capacity.as_ref(), offer.device()));
        self.candidates[index].picks.push(self.picks.len());
        self.picks.push(Pick {
            claim: at.claim,
            request: at.index,
            offer: offer.clone(),
            consumed: consumed.flatten().unwrap_or_default(),
        });
    }

    /// Undoes the last pick.
    pub(super) fn unpick(&mut self, at: RequestRef<'a>, index: usize) {
        self.picks.pop();
        self.candidates[index].picks.pop();
        for &constraint in &at.request.constraints {
            self.constrained
                .entry((at.claim, constraint))
                .or_default()
                .pop();
        }
        self.charge_counters(index, -1);
    }
}
