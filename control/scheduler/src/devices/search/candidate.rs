//! The checks of the depth-first search that allocates DRA devices on one node. The search *picks*
//! a candidate device for a request, and undoes that pick when it backtracks.
//!
//! In these methods, `current` is the request that is being satisfied, and `index` is the device's
//! position in `Search::candidates`.
//!
//! The search may pick a candidate that passes three checks:
//!
//! 1. `is_free`: no other allocation or pick excludes this one.
//! 2. `matches`: the request's selectors accept the device. This does not depend on other picks.
//! 3. `fits`: its taints, the claim's constraints, its capacity and its pool's counters allow it.
//!
//! A candidate's `published` is the device as its ResourceSlice lists it. `existing_use` is its use
//! by claims that are already allocated, and `picks` are the positions of its picks in this search.

use std::ptr;

use caravel_cel::device;
use caravel_controllers::devices::taints;
use caravel_controllers::engine::writes::action::name_of;
use k8s_openapi::api::resource::v1::DeviceAttribute;

use super::{Pick, RequestRef, Search, SearchError};
use crate::devices::capacity::{amount, consumption};

/// The object that a CEL selector is written in.
#[derive(Clone, Copy)]
enum SelectorOwner {
    Class,
    Claim,
}

#[derive(Clone, Copy)]
enum CounterChange {
    Consume,
    Release,
}

impl<'a> Search<'a> {
    /// Whether the device is available to this request: not taken by another claim or by an earlier
    /// pick.
    pub(super) fn is_free(&self, current: RequestRef<'a>, index: usize) -> bool {
        let candidate = &self.candidates[index];
        // A shared device is one that allows multiple allocations.
        let is_shared = candidate.published.is_shared();
        match (current.request.admin_access, is_shared) {
            // A request for admin access ignores other claims, so a shared device is always free.
            (true, true) => true,
            // Even with admin access, one claim cannot get an unshared device twice.
            (true, false) => candidate
                .picks
                .last()
                .is_none_or(|pick| self.picks[*pick].claim != current.claim),
            // A shared device is free unless it is allocated as a whole. `fits` checks its
            // capacity.
            (false, true) => candidate
                .existing_use
                .is_none_or(|used| !used.is_exclusive()),
            // Any other device must be unused.
            (false, false) => candidate.existing_use.is_none() && candidate.picks.is_empty(),
        }
    }

    /// Whether the device matches the request's selectors and capacity requirements. The result is
    /// cached in `search_state`, which lasts for one pod's searches on all nodes.
    pub(super) fn matches(
        &mut self,
        current: RequestRef<'a>,
        index: usize,
    ) -> Result<bool, SearchError> {
        let published = self.candidates[index].published;
        // The memory addresses of the request and of the device identify them in the cache.
        let key = (
            ptr::from_ref(current.request).addr(),
            ptr::from_ref(&**published).addr(),
        );
        if let Some(known) = self.search_state.matches.get(&key) {
            return Ok(*known);
        }
        let capacity = current.request.spec.capacity.as_ref();
        let is_match = self.is_selected(current, index)?
            && (capacity.is_none() || consumption(capacity, published.device()).is_some());
        self.search_state.matches.insert(key, is_match);
        Ok(is_match)
    }

    /// Whether all CEL selectors of the DeviceClass and of the request accept the device.
    fn is_selected(&mut self, current: RequestRef<'a>, index: usize) -> Result<bool, SearchError> {
        let (published, class) = (self.candidates[index].published, &current.request.class);
        let of_class = class.spec.as_ref().and_then(|spec| spec.selectors.as_ref());
        let of_claim = current.request.spec.selectors.as_ref();
        for (selectors, owner) in [
            (of_class, SelectorOwner::Class),
            (of_claim, SelectorOwner::Claim),
        ] {
            for (number, selector) in selectors.into_iter().flatten().enumerate() {
                let expression = selector.cel.as_ref().map_or("", |cel| &cel.expression);
                let evaluated = device::matches(
                    expression,
                    published.variable(),
                    &mut self.search_state.selectors,
                );
                let is_accepted = evaluated.map_err(|why| {
                    let source = match owner {
                        SelectorOwner::Class => format!("class {}", name_of(&**class).name),
                        SelectorOwner::Claim => {
                            format!("claim {}", name_of(&*self.claims[current.claim].claim))
                        }
                    };
                    SearchError::Error(format!("{source}: selector #{number}: {why}"))
                })?;
                if !is_accepted {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether the device's taints, capacity and counters, and the claim's constraints, allow
    /// picking it.
    pub(super) fn fits(
        &mut self,
        current: RequestRef<'a>,
        index: usize,
    ) -> Result<bool, SearchError> {
        let candidate = &self.candidates[index];
        let capacity_checks = match &candidate.published.device().capacity {
            Some(capacities) if candidate.published.is_shared() => {
                capacities.len() * (1 + candidate.picks.len())
            }
            _ => 0,
        };
        let other_checks = current.request.constraints.len()
            + candidate.published.consumes.len()
            + self.taint_rules.len();
        // The search may take only a limited number of steps, its budget. `step` counts the
        // estimated work of the checks below, and fails once the budget is spent.
        self.step(capacity_checks + other_checks / 2)?;
        Ok(self.is_tolerated(current, index)
            && self.meets_constraints(current, index)
            && self.has_capacity(current, index)
            && self.has_counters(index)?)
    }

    fn is_tolerated(&self, current: RequestRef<'a>, index: usize) -> bool {
        let published = self.candidates[index].published;
        let tolerations = current
            .request
            .spec
            .tolerations
            .as_deref()
            .unwrap_or_default();
        let id = (
            &*published.id.driver,
            &*published.id.pool,
            &*published.id.device,
        );
        taints::of_device(id, Some(published.device()), self.taint_rules)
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
        current: RequestRef<'a>,
        constraint: usize,
        index: usize,
    ) -> Option<&'a DeviceAttribute> {
        let definition = &self.claims[current.claim].constraints()[constraint];
        let name = definition
            .match_attribute
            .as_ref()
            .or(definition.distinct_attribute.as_ref())?;
        self.candidates[index].published.attribute(name)
    }

    fn meets_constraints(&self, current: RequestRef<'a>, index: usize) -> bool {
        current.request.constraints.iter().all(|&constraint| {
            let Some(value) = self.attribute(current, constraint, index) else {
                return false;
            };
            // The attribute values of the devices that are already picked under this constraint.
            let others = self.constrained.get(&(current.claim, constraint));
            let others = others.map_or(&[][..], Vec::as_slice);
            match self.claims[current.claim].constraints()[constraint].match_attribute {
                // `matchAttribute` needs equal values, and `distinctAttribute` needs different
                // ones.
                Some(_) => others.first().is_none_or(|first| *first == value),
                None => !others.contains(&value),
            }
        })
    }

    /// Whether each capacity of a shared device covers its existing allocations, its earlier picks
    /// and this request together.
    fn has_capacity(&self, current: RequestRef<'a>, index: usize) -> bool {
        let candidate = &self.candidates[index];
        if !candidate.published.is_shared() || current.request.admin_access {
            return true;
        }
        let Some(wanted) = consumption(
            current.request.spec.capacity.as_ref(),
            candidate.published.device(),
        ) else {
            return false;
        };
        candidate
            .published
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
                let used = candidate.existing_use.map_or(0, |used| used.consumed(name));
                let sum = amounts.fold(used, |sum, quantity| sum.saturating_add(quantity.nanos()));
                sum <= amount(&capacity.value).nanos()
            })
    }

    /// Whether picking the device consumes its pool's shared counters. A device consumes them only
    /// once, however many claims share it.
    fn pick_consumes_counters(&self, index: usize) -> bool {
        let candidate = &self.candidates[index];
        !candidate.published.consumes.is_empty()
            && candidate.existing_use.is_none()
            && candidate.picks.is_empty()
    }

    /// Whether the pool's shared counters have enough left for the device.
    ///
    /// Counters model devices that overlap, such as the partitions of one GPU. With a counter of
    /// 4Gi, the partition that consumes 4Gi cannot be picked once a partition of 1Gi is in use.
    fn has_counters(&mut self, index: usize) -> Result<bool, SearchError> {
        if !self.pick_consumes_counters(index) {
            return Ok(true);
        }
        let (published, pool_index) = (
            self.candidates[index].published,
            self.candidates[index].pool,
        );
        let (_, pool) = self.pools[pool_index];
        // The remaining counters are computed once per pool, at a cost to the search's budget.
        if !self.remaining_counters.contains_key(&pool_index) {
            self.step(pool.devices.len() + pool.counters.len() / 16)?;
        }
        let left = self
            .remaining_counters
            .entry(pool_index)
            .or_insert_with(|| {
                // Subtract for all allocated devices of the pool, including those of other nodes.
                let allocated = pool
                    .devices
                    .iter()
                    .filter(|published| self.usage.of(&published.id).is_some());
                let mut left = pool.counters.clone();
                for &(counter, consumed) in allocated.flat_map(|published| &published.consumes) {
                    left[counter] = left[counter].saturating_sub(consumed);
                }
                left
            });
        Ok(published
            .consumes
            .iter()
            .all(|&(counter, wanted)| wanted <= left[counter]))
    }

    /// Subtracts the device's consumption from its pool's counters, or gives it back.
    fn update_counters(&mut self, index: usize, change: CounterChange) {
        let sign: i128 = match change {
            CounterChange::Consume => 1,
            CounterChange::Release => -1,
        };
        let candidate = &self.candidates[index];
        if self.pick_consumes_counters(index)
            && let Some(left) = self.remaining_counters.get_mut(&candidate.pool)
        {
            for &(counter, consumed) in &candidate.published.consumes {
                left[counter] = left[counter].saturating_sub(consumed.saturating_mul(sign));
            }
        }
    }

    /// Picks a candidate. The caller has checked that the candidate fits.
    pub(super) fn pick(&mut self, current: RequestRef<'a>, index: usize) {
        self.update_counters(index, CounterChange::Consume);
        for &constraint in &current.request.constraints {
            let value = self.attribute(current, constraint, index);
            self.constrained
                .entry((current.claim, constraint))
                .or_default()
                .extend(value);
        }
        let published = self.candidates[index].published;
        let consumed = if published.is_shared() && !current.request.admin_access {
            consumption(current.request.spec.capacity.as_ref(), published.device())
                .unwrap_or_default()
        } else {
            Default::default()
        };
        self.candidates[index].picks.push(self.picks.len());
        self.picks.push(Pick {
            claim: current.claim,
            request: current.index,
            published: published.clone(),
            consumed,
        });
    }

    /// Undoes the last pick.
    pub(super) fn unpick(&mut self, current: RequestRef<'a>, index: usize) {
        self.picks.pop();
        self.candidates[index].picks.pop();
        for &constraint in &current.request.constraints {
            self.constrained
                .entry((current.claim, constraint))
                .or_default()
                .pop();
        }
        // Counters are given back only if the device has no pick left, so this must come after the
        // pick has been removed.
        self.update_counters(index, CounterChange::Release);
    }
}
