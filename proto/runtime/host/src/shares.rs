//! A pool of connections, bytes or slots that is shared fairly (`docs/project/pools.md`).
//!
//! A *holder* is the key that usage is charged to, such as a user or an address. A lone holder may
//! use the whole pool. When the pool is full, the largest holder's newest permits are revoked to
//! make room for a smaller holder, and the largest holder's own requests are refused. A revoked
//! permit's amount returns to the pool immediately, so the task that has the permit must stop its
//! work at once. For example, with the holders a and b:
//!
//! ```text
//! total 4, and a holds four permits of 1
//! b takes 1 -> a's newest permit is revoked
//! a takes 1 -> OverShare
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The pool is full, and no other holder has more than the requester would have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverShare;

/// A pool that is shared among holders of type `K`. Clones refer to the same pool.
pub struct Pool<K>(Arc<Mutex<Ledger<K>>>);

/// A part of a pool, returned on drop.
pub struct Permit<K: Ord + Clone> {
    pool: Pool<K>,
    holder: K,
    id: u64,
    /// Cancelled when the permit is revoked.
    revoked: CancellationToken,
}

/// The state of a pool. Every change of usage goes through `resize`, which keeps `used`, `holders`
/// and `by_size` consistent.
struct Ledger<K> {
    total: Box<dyn Fn() -> usize + Send>,
    used: usize,
    next_id: u64,
    holders: BTreeMap<K, Holding>,
    /// Each holder with its usage, sorted so that the largest holder is last.
    by_size: BTreeSet<(usize, K)>,
}

/// The usage of one holder.
#[derive(Default)]
struct Holding {
    size: usize,
    /// Each permit's size and revocation token, by ID and so oldest first. Empty permits are left
    /// out.
    permits: BTreeMap<u64, (usize, CancellationToken)>,
}

impl<K> Clone for Pool<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K: Ord + Clone> Pool<K> {
    #[must_use]
    pub fn new(total: usize) -> Self {
        Self::sized_by(move || total)
    }

    /// A pool whose total can change. If the total has shrunk below the usage, the largest holders
    /// lose the excess when a smaller holder next needs space.
    #[must_use]
    pub fn sized_by(total: impl Fn() -> usize + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Ledger {
            total: Box::new(total),
            used: 0,
            next_id: 0,
            holders: BTreeMap::new(),
            by_size: BTreeSet::new(),
        })))
    }

    /// Takes `amount` from the pool without waiting. An `amount` of 0 gives an empty permit, which
    /// can [`Permit::grow`] later.
    pub fn take(&self, holder: K, amount: usize) -> Result<Permit<K>, OverShare> {
        self.take_cancelling(holder, amount, CancellationToken::new())
    }

    /// As [`Pool::take_cancelling`], but where the request would be refused, the holder's own
    /// oldest permits are revoked instead. Use it for holders that stand for many clients, such as
    /// an address before authentication.
    pub fn take_replacing(
        &self,
        holder: K,
        amount: usize,
        revoked: CancellationToken,
    ) -> Result<Permit<K>, OverShare> {
        loop {
            if let Ok(permit) = self.take_cancelling(holder.clone(), amount, revoked.clone()) {
                return Ok(permit);
            }
            let mut ledger = self.ledger();
            // If the new permit's own token is cancelled, no retry can succeed.
            if revoked.is_cancelled() {
                return Err(OverShare);
            }
            let Some(oldest) = ledger.oldest_permit(&holder) else {
                return Err(OverShare);
            };
            ledger.revoke(&holder, oldest);
        }
    }

    /// As [`Pool::take`], but the caller supplies the token `revoked`, which is cancelled when the
    /// permit is revoked. It can be an existing token that closes the caller's connection.
    pub fn take_cancelling(
        &self,
        holder: K,
        amount: usize,
        revoked: CancellationToken,
    ) -> Result<Permit<K>, OverShare> {
        let id = {
            let mut ledger = self.ledger();
            ledger.next_id += 1;
            ledger.next_id
        };
        let permit = Permit {
            pool: self.clone(),
            holder,
            id,
            revoked,
        };
        permit.grow(amount)?;
        Ok(permit)
    }

    #[must_use]
    pub fn used(&self) -> usize {
        self.ledger().used
    }

    #[must_use]
    pub fn held_by(&self, holder: &K) -> usize {
        self.ledger().held_by(holder)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger<K>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord + Clone> Permit<K> {
    /// Takes `amount` more. Fails if the permit has been revoked, or if the pool has no room for
    /// this holder. After a failure, the permit's size is unchanged.
    pub fn grow(&self, amount: usize) -> Result<(), OverShare> {
        let mut ledger = self.pool.ledger();
        if self.is_revoked() {
            return Err(OverShare);
        }
        ledger.make_space(&self.holder, amount)?;
        ledger.resize(&self.holder, self.id, &self.revoked, |size| size + amount);
        Ok(())
    }

    #[must_use]
    pub fn pool(&self) -> &Pool<K> {
        &self.pool
    }

    pub fn shrink(&self, amount: usize) {
        let smaller = |size: usize| size.saturating_sub(amount);
        self.pool
            .ledger()
            .resize(&self.holder, self.id, &self.revoked, smaller);
    }

    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.revoked.is_cancelled()
    }

    /// Completes when the permit was revoked for a smaller holder.
    pub fn revoked(&self) -> WaitForCancellationFutureOwned {
        self.revoked.clone().cancelled_owned()
    }
}

impl<K: Ord + Clone> Drop for Permit<K> {
    fn drop(&mut self) {
        let everything = usize::MAX;
        self.shrink(everything);
    }
}

impl<K: Ord + Clone> Ledger<K> {
    fn held_by(&self, holder: &K) -> usize {
        self.holders.get(holder).map_or(0, |holding| holding.size)
    }

    fn oldest_permit(&self, holder: &K) -> Option<u64> {
        self.holders.get(holder)?.permits.keys().next().copied()
    }

    fn newest_permit(&self, holder: &K) -> Option<u64> {
        self.holders
            .get(holder)?
            .permits
            .keys()
            .next_back()
            .copied()
    }

    /// Returns the amount of the holder's permit `id` to the pool, and cancels the permit's token.
    fn revoke(&mut self, holder: &K, id: u64) {
        let holding = self.holders.get(holder);
        let Some((_size, token)) = holding.and_then(|holding| holding.permits.get(&id)) else {
            return;
        };
        let token = token.clone();
        self.resize(holder, id, &token, |_old_size| 0);
        token.cancel();
    }

    /// Revokes the newest permit of the largest holder, repeatedly, until `amount` is free. Only a
    /// holder that has more than `holder` would have after the request can lose a permit. A request
    /// that is refused revokes nothing, unless the total has shrunk below the usage.
    fn make_space(&mut self, holder: &K, amount: usize) -> Result<(), OverShare> {
        let size_after_request = self.held_by(holder).saturating_add(amount);
        let total = (self.total)();
        if let Some(free) = total.checked_sub(self.used)
            && amount > free
            && !self.can_reclaim(amount - free, size_after_request)
        {
            return Err(OverShare);
        }
        while amount > total.saturating_sub(self.used) {
            let largest_holder = match self.by_size.last() {
                Some((size, largest)) if *size > size_after_request => largest.clone(),
                _ => return Err(OverShare),
            };
            let newest = self.newest_permit(&largest_holder).ok_or(OverShare)?;
            self.revoke(&largest_holder, newest);
        }
        Ok(())
    }

    /// Whether `shortage` would be freed if each holder lost its newest permits until it had at
    /// most `limit`.
    fn can_reclaim(&self, shortage: usize, limit: usize) -> bool {
        let mut reclaimed = 0;
        for (size, holder) in self.by_size.iter().rev() {
            if *size <= limit {
                break;
            }
            let mut remaining = *size;
            for (permit_size, _token) in self.holders[holder].permits.values().rev() {
                if remaining <= limit {
                    break;
                }
                remaining -= *permit_size;
                reclaimed += *permit_size;
                if reclaimed >= shortage {
                    return true;
                }
            }
        }
        false
    }

    /// Sets the size of the permit `id` to `change(old size)`. A size of 0 removes the permit from
    /// the ledger. `revoked` is the permit's token.
    fn resize(
        &mut self,
        holder: &K,
        id: u64,
        revoked: &CancellationToken,
        change: impl FnOnce(usize) -> usize,
    ) {
        let holding = self.holders.entry(holder.clone()).or_default();
        let before = holding.permits.remove(&id).map_or(0, |(size, _)| size);
        let after = change(before);
        if after > 0 {
            holding.permits.insert(id, (after, revoked.clone()));
        }
        self.by_size.remove(&(holding.size, holder.clone()));
        holding.size = holding.size - before + after;
        self.used = self.used - before + after;
        if holding.size == 0 {
            self.holders.remove(holder);
        } else {
            self.by_size.insert((holding.size, holder.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_holder_loses_its_newest_permit() {
        let pool = Pool::new(4);
        let greedy: Vec<_> = (0..4).map(|_| pool.take("greedy", 1).unwrap()).collect();
        assert!(pool.take("greedy", 1).is_err());
        let others = [
            pool.take("other", 1).unwrap(),
            pool.take("other", 1).unwrap(),
        ];
        let revoked: Vec<_> = greedy.iter().map(Permit::is_revoked).collect();
        assert_eq!(revoked, [false, false, true, true]);
        assert_eq!(greedy[3].grow(1), Err(OverShare));
        assert!(
            pool.take("other", 1).is_err(),
            "equal holders keep what they have"
        );
        drop((greedy, others));
        assert_eq!(pool.used(), 0);
        assert!(pool.ledger().holders.is_empty());
    }

    #[test]
    fn a_refused_request_revokes_nothing() {
        let pool = Pool::new(10);
        let greedy: Vec<_> = (0..10).map(|_| pool.take("greedy", 1).unwrap()).collect();
        // A request for 6 can reduce the other holder only to 6, which frees only 4.
        assert!(pool.take("other", 6).is_err());
        assert!(!greedy.iter().any(Permit::is_revoked));
        let _other = pool.take("other", 5).unwrap();
        assert_eq!((pool.used(), pool.held_by(&"greedy")), (10, 5));
    }

    #[test]
    fn take_replacing_revokes_the_holders_own_oldest_permit() {
        let pool = Pool::new(2);
        let tokens = [(); 3].map(|()| CancellationToken::new());
        let _permits = tokens
            .clone()
            .map(|token| pool.take_replacing("address", 1, token).unwrap());
        assert_eq!(
            tokens.map(|token| token.is_cancelled()),
            [true, false, false]
        );
    }

    #[test]
    fn any_sequence_stays_within_the_total_and_serves_a_small_holder() {
        let pool = Pool::new(1000);
        let mut permits = Vec::new();
        // A linear congruential generator makes the sequence repeatable.
        let mut state = 1_u64;
        let mut random = |below: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(state >> 40).unwrap() % below
        };
        for _ in 0..5000 {
            // Drop a permit, grow one, or take a new one for one of the holders 0 to 4.
            match random(4) {
                0 if !permits.is_empty() => drop(permits.swap_remove(random(permits.len()))),
                1 if !permits.is_empty() => {
                    let permit: &Permit<usize> = &permits[random(permits.len())];
                    let _ = permit.grow(random(300));
                }
                _ => {
                    let (holder, amount) = (random(5), random(300));
                    if let Ok(permit) = pool.take(holder, amount) {
                        permits.push(permit);
                    }
                }
            }
            assert!(pool.used() <= 1000);
            assert_eq!(
                pool.used(),
                (0..5).map(|holder| pool.held_by(&holder)).sum()
            );
            // Holder 9 has nothing. If the pool lacks room, one of the five others has over 100.
            assert!(pool.take(9, 100).is_ok());
        }
    }

    #[test]
    fn a_shrunken_pool_reclaims_capacity_from_its_largest_consumer() {
        static TOTAL: Mutex<usize> = Mutex::new(10);
        let pool = Pool::sized_by(|| *TOTAL.lock().unwrap());
        let _greedy: Vec<_> = (0..8).map(|_| pool.take("greedy", 1).unwrap()).collect();
        *TOTAL.lock().unwrap() = 4;
        assert!(pool.take("greedy", 1).is_err());
        let _other = pool.take("other", 1).unwrap();
        assert_eq!((pool.used(), pool.held_by(&"greedy")), (4, 3));
    }
}
