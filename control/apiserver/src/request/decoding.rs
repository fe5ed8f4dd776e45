//! Bounds the memory of the objects that requests and controllers have decoded, for each user and each namespace.
//!
//! A write keeps several decoded copies of its object while it waits for webhooks and for Raft.
//! Even a patch of a few bytes makes the server decode the stored object, which may be of any size.
//! So a write first reserves the most memory that its JSON can take when decoded. The memory is
//! taken from the budget of an [`Account`], and the write waits while earlier writes use up that
//! budget.
//!
//! For example, a write of 32 KiB of JSON reserves 256 times as much, which is 8 MiB. A budget of
//! 100 MiB therefore lets 12 such writes run at once. No write reserves more than 160 MiB.

use crate::connection::holder::Holder;
use crate::connection::keyed::Keyed;
use caravel_auth::UserInfo;
use caravel_host::memory;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The most bytes of memory that one byte of JSON takes once decoded. The worst case is a pod's
/// volume, which takes 15 bytes as JSON and 4 KiB decoded.
pub(crate) const MAX_DECODING_EXPANSION: usize = 256;
const MAX_RESERVED_BYTES: usize = memory::LARGEST_WRITE;
/// The size of JSON that gets the largest reservation. Bytes beyond it are not counted.
pub(crate) const MAX_COUNTED_JSON_BYTES: usize = MAX_RESERVED_BYTES / MAX_DECODING_EXPANSION;
/// JSON below this size needs no reservation.
pub(crate) const MIN_RESERVED_JSON_BYTES: usize = 2 << 10;
/// Objects from this size on have budgets of their own, so that ordinary ones never wait for them.
const LARGE_JSON_BYTES: usize = 32 << 10;

/// The owner of a budget. A [`Holder`] is a user, or all service accounts of one namespace.
///
/// An account has a separate budget in each namespace, since a node or an operator works for many
/// tenants.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Account {
    /// A holder's reads. They have their own budget, because a write may wait for a webhook that
    /// reads as the same user, and the two would otherwise deadlock.
    Reads(Holder),
    Writes(Holder),
    /// The writes of all built-in controllers.
    Controllers,
}

/// The budgets, keyed by account, namespace, and whether the objects are large.
#[derive(Default)]
pub(crate) struct DecodingBudgets(Keyed<(Account, String, bool), Budget>);

struct Budget {
    total: usize,
    free: Arc<Semaphore>,
}

/// A part of a budget, which is returned when this is dropped.
pub(crate) struct Reservation {
    _budget: Arc<Budget>,
    _permit: OwnedSemaphorePermit,
}

impl DecodingBudgets {
    /// Waits until `bytes` of JSON may be decoded. The caller must hold no other reservation of the account.
    pub(crate) async fn reserve(
        &self,
        account: Account,
        namespace: &str,
        bytes: usize,
    ) -> Option<Reservation> {
        self.reserve_within(memory::DECODING.bytes(), account, namespace, bytes)
            .await
    }

    /// Reserves memory for a controller's write of a large object. Smaller objects need no
    /// reservation, because the controller's workers and batch sizes already bound them.
    ///
    /// The controller waits in its own account first, and only then in the account that all
    /// controllers share. Its backlog therefore stays in its own queue, and does not delay the
    /// other controllers for long.
    pub(crate) async fn reserve_for_controller(
        &self,
        user: &UserInfo,
        namespace: &str,
        bytes: usize,
    ) -> Option<[Reservation; 2]> {
        // The node controller is exempt. It updates a failed node's pods one by one, so a wait in
        // one namespace would delay the pods of all others.
        if bytes < LARGE_JSON_BYTES
            || namespace.is_empty()
            || user.as_service_account() == Some(("kube-system", "node-controller"))
        {
            return None;
        }
        let own = Account::Writes(Holder::of(user, None));
        let own = self.reserve(own, namespace, bytes).await?;
        let shared = self.reserve(Account::Controllers, namespace, bytes).await?;
        Some([own, shared])
    }

    /// Like `reserve`, with `total` as the size of a new budget. Returns `None` if the JSON
    /// is too small to need a reservation.
    async fn reserve_within(
        &self,
        total: usize,
        account: Account,
        namespace: &str,
        bytes: usize,
    ) -> Option<Reservation> {
        if bytes < MIN_RESERVED_JSON_BYTES {
            return None;
        }
        let total = total.min(Semaphore::MAX_PERMITS);
        let key = (account, namespace.to_owned(), bytes >= LARGE_JSON_BYTES);
        let budget = self.0.get(&key, || Budget {
            total,
            free: Arc::new(Semaphore::new(total)),
        });
        // A write that needs more than the whole budget takes all of it, and so runs alone.
        let reserved_bytes = bytes
            .saturating_mul(MAX_DECODING_EXPANSION)
            .min(MAX_RESERVED_BYTES)
            .min(budget.total);
        let permit =
            Arc::clone(&budget.free).acquire_many_owned(u32::try_from(reserved_bytes).ok()?);
        Some(Reservation {
            _permit: permit.await.ok()?,
            _budget: budget,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn large_object_writes_wait_only_for_other_writes_by_the_same_user() {
        let (greedy, other) = (Holder::User("a".into()), Holder::User("b".into()));
        let own = Account::Writes(greedy.clone());
        // Each case has the budget, the JSON size of a write, and how many such writes run at once.
        for (total, bytes, at_once) in [
            (50 << 20, 1 << 20, 1),
            (100 << 20, LARGE_JSON_BYTES, 12),
            (1 << 30, 1 << 20, 6),
        ] {
            let budgets = DecodingBudgets::default();
            let reserve = |account, namespace, bytes| {
                Box::pin(budgets.reserve_within(total, account, namespace, bytes))
            };
            let write = || reserve(own.clone(), "a", bytes);
            // Start writes until one has to wait.
            let mut running = Vec::new();
            while let Some(reservation) = write().now_or_never().flatten() {
                running.push(reservation);
            }
            assert_eq!(running.len(), at_once);
            let mut next = write();
            assert!(next.as_mut().now_or_never().is_none());
            // A smaller object, another namespace, a read and another user each have another
            // budget.
            for (account, namespace, bytes) in [
                (own.clone(), "a", LARGE_JSON_BYTES - 1),
                (own.clone(), "b", bytes),
                (Account::Reads(greedy.clone()), "a", bytes),
                (Account::Writes(other.clone()), "a", bytes),
            ] {
                assert!(reserve(account, namespace, bytes).now_or_never().is_some());
            }
            running.pop();
            assert!(next.now_or_never().is_some());
        }
    }
}
