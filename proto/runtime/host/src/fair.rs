//! A fair semaphore (`docs/project/pools.md`).
//!
//! A *holder* is the key that a permit is requested for, such as a namespace. Waiters are served
//! round-robin by holder, so one holder's backlog does not delay another:
//!
//! ```text
//! waiting: a1 a2 a3 b1    served: a1 b1 a2 a3
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

pub struct FairSemaphore<K: Ord + Clone>(Arc<Mutex<State<K>>>);

/// Dropping the permit passes it to the next holder in turn. A permit that contains `None` is
/// *disarmed*: dropping it does nothing.
pub struct FairPermit<K: Ord + Clone>(Option<Arc<Mutex<State<K>>>>);

struct State<K: Ord + Clone> {
    free: usize,
    /// Each holder's waiters, oldest first. Empty queues are removed.
    waiting: BTreeMap<K, VecDeque<oneshot::Sender<FairPermit<K>>>>,
    /// The holders in `waiting`, the next one first.
    turns: VecDeque<K>,
}

impl<K: Ord + Clone> FairSemaphore<K> {
    #[must_use]
    pub fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            free: permits,
            waiting: BTreeMap::new(),
            turns: VecDeque::new(),
        })))
    }

    /// Waits for a permit. The request waits behind its holder's earlier requests, and each other
    /// holder is served at most once per request of this holder.
    pub async fn acquire(&self, holder: &K) -> FairPermit<K> {
        let granted = {
            let mut state = lock(&self.0);
            if state.free > 0 {
                state.free -= 1;
                return FairPermit(Some(self.0.clone()));
            }
            if !state.waiting.contains_key(holder) {
                state.turns.push_back(holder.clone());
            }
            let (grant, granted) = oneshot::channel();
            let queue = state.waiting.entry(holder.clone()).or_default();
            queue.push_back(grant);
            granted
        };
        // The wait cannot fail, because a sender leaves the queue only to send a permit.
        granted.await.unwrap_or(FairPermit(None))
    }
}

impl<K: Ord + Clone> State<K> {
    /// Dequeues the waiter that gets a released permit. If none is waiting, the permit becomes
    /// free.
    fn release(&mut self) -> Option<oneshot::Sender<FairPermit<K>>> {
        let Some(holder) = self.turns.pop_front() else {
            self.free += 1;
            return None;
        };
        let queue = self.waiting.get_mut(&holder)?;
        let next = queue.pop_front();
        if queue.is_empty() {
            self.waiting.remove(&holder);
        } else {
            self.turns.push_back(holder);
        }
        next
    }
}

impl<K: Ord + Clone> Drop for FairPermit<K> {
    fn drop(&mut self) {
        let Some(state) = self.0.take() else { return };
        loop {
            let next = lock(&state).release();
            let Some(next) = next else { return };
            match next.send(FairPermit(Some(state.clone()))) {
                Ok(()) => return,
                // The waiter was cancelled. Disarming the permit avoids a recursive drop.
                Err(mut unused) => unused.0 = None,
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    fn poll<F: Future>(future: &mut Pin<Box<F>>) -> Poll<F::Output> {
        let mut context = Context::from_waker(Waker::noop());
        future.as_mut().poll(&mut context)
    }

    #[tokio::test]
    async fn fair_semaphore_serves_waiting_tenants_round_robin() {
        let semaphore = FairSemaphore::new(1);
        let first = semaphore.acquire(&"greedy").await;
        let mut backlog = Vec::from_iter((0..100).map(|_| Box::pin(semaphore.acquire(&"greedy"))));
        assert!(backlog.iter_mut().all(|waiter| poll(waiter).is_pending()));
        let mut other = Box::pin(semaphore.acquire(&"other"));
        assert!(poll(&mut other).is_pending());
        drop(first);
        assert!(poll(&mut other).is_pending());
        assert!(poll(&mut backlog[0]).is_ready());
        let permit = other.await;
        drop((backlog, permit));
        let state = lock(&semaphore.0);
        assert_eq!((state.free, state.waiting.len()), (1, 0));
    }
}
