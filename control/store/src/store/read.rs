//! Linearizable reads, and reads that wait for a revision.
//!
//! A linearizable read first gets the leader's read index, which the leader confirms with a quorum,
//! and waits until this replica has applied the log up to that index. That is one *round*. Rounds
//! run one at a time, and reads that arrive during a round share the next, as in etcd's
//! `linearizableReadLoop`:
//!
//! ```text
//! A arrives        A runs round 1
//! B and C arrive   round 1 may predate a write that they must see, so they wait
//! round 1 is done  A returns, and B or C runs round 2 for both
//! ```

use super::{Inner, Store};
use crate::objects::snapshot::Snapshot;
use crate::raft::LogId;
use crate::replication::propose::{leader_replaced, target};
use crate::sabotage::{self, Sabotage};
use caravel_api::Revision;
use futures::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{ReadPolicy, ServerState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};

/// The pause before a read that found no leader is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// The most times that a round yields before it starts, so that more readers can join it.
const MAX_YIELDS: usize = 8;

/// No leader with a quorum confirmed that this state is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no quorum of servers can be reached")]
pub struct NoQuorum;

/// This replica has not reached the revision that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Too large resource version: {asked}, current: {current}")]
pub struct TooNew {
    pub asked: Revision,
    pub current: Revision,
}

/// Runs one round at a time, each for all readers that arrived before it started. One of those
/// readers runs it.
#[derive(Clone, Default)]
pub(super) struct Rounds(Arc<Mutex<Waiting>>);

#[derive(Default)]
struct Waiting {
    /// Whether a reader holds the permit to run a round.
    is_permit_taken: bool,
    /// The readers that wait for a round which has not started yet.
    next: Vec<oneshot::Sender<Wakeup>>,
}

/// The role of a reader that has just arrived.
enum Role {
    /// No round is running, so this reader runs one.
    Runner(RoundPermit),
    /// Another reader has the permit. This one waits for a result, or for the permit.
    Waiter(oneshot::Receiver<Wakeup>),
}

/// The message that wakes a waiting reader.
enum Wakeup {
    /// Another reader has run the round, with this result.
    Finished(Result<(), NoQuorum>),
    /// This reader must run the next round.
    Run(RoundPermit),
}

/// The permit to run the next round. When it is dropped, even because its holder was cancelled, it
/// passes to a waiting reader.
struct RoundPermit {
    /// `None` for a disarmed permit, whose `drop` does nothing.
    rounds: Option<Rounds>,
    /// The other readers that share this round.
    other_readers: Vec<oneshot::Sender<Wakeup>>,
}

impl Rounds {
    /// Waits for a round that starts after this call, and returns its result. The closure `round`
    /// is called only if this caller is the one that runs the round.
    async fn join(
        &self,
        round: impl AsyncFnOnce() -> Result<(), NoQuorum>,
    ) -> Result<(), NoQuorum> {
        let mut permit = match self.enter() {
            Role::Runner(permit) => permit,
            Role::Waiter(wakeup) => match wakeup.await {
                Ok(Wakeup::Run(permit)) => permit,
                Ok(Wakeup::Finished(result)) => return result,
                Err(_) => return Err(NoQuorum),
            },
        };
        self.gather().await;
        // The round starts here. It covers the readers that wait now, and no later ones.
        permit.other_readers = std::mem::take(&mut self.0.lock().next);
        let result = round().await;
        for waiter in permit.other_readers.drain(..) {
            // The reader may have been cancelled.
            let _ = waiter.send(Wakeup::Finished(result));
        }
        result
    }

    /// Yields while more readers keep arriving. Letting them join is cheaper than another round
    /// trip to a quorum.
    async fn gather(&self) {
        let mut waiting_before = 0;
        for _ in 0..MAX_YIELDS {
            yield_now().await;
            let waiting = self.0.lock().next.len();
            if waiting == waiting_before {
                return;
            }
            waiting_before = waiting;
        }
    }

    /// Takes the permit if it is free, and otherwise queues the caller.
    fn enter(&self) -> Role {
        let mut waiting = self.0.lock();
        if waiting.is_permit_taken {
            let (sender, wakeup) = oneshot::channel();
            waiting.next.push(sender);
            Role::Waiter(wakeup)
        } else {
            waiting.is_permit_taken = true;
            Role::Runner(self.permit())
        }
    }

    fn permit(&self) -> RoundPermit {
        RoundPermit {
            rounds: Some(self.clone()),
            other_readers: Vec::new(),
        }
    }
}

impl Drop for RoundPermit {
    fn drop(&mut self) {
        let Some(rounds) = self.rounds.take() else {
            return;
        };
        let mut waiting = rounds.0.lock();
        // If the holder was cancelled during its round, the other readers have no result. They wait
        // for the next round.
        waiting.next.append(&mut self.other_readers);
        while let Some(next) = waiting.next.pop() {
            match next.send(Wakeup::Run(rounds.permit())) {
                Ok(()) => return,
                // That reader was cancelled. Disarm the permit that came back, so that its `drop`
                // does not hand it on a second time.
                Err(Wakeup::Run(mut permit)) => permit.rounds = None,
                Err(Wakeup::Finished(_)) => {}
            }
        }
        waiting.is_permit_taken = false;
    }
}

impl Store {
    /// The extra time that a linearizable read is allowed, compared with a LAN, because the servers
    /// are far apart.
    pub fn distance_allowance(&self) -> Duration {
        self.inner.detector.allowance()
    }

    /// A linearizable read: the snapshot has every write that was acknowledged before the call.
    pub async fn fresh_snapshot(&self) -> Result<Snapshot, NoQuorum> {
        if self.is_whole_cluster() {
            return Ok(self.snapshot());
        }
        let deadline =
            Instant::now() + self.inner.config.timing.leader_within + self.distance_allowance();
        loop {
            match timeout_at(deadline, self.barrier()).await {
                Ok(Ok(())) => return Ok(self.snapshot()),
                // While a leader is being elected a read waits for it.
                Ok(Err(NoQuorum)) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                Ok(Err(NoQuorum)) | Err(_) => return Err(NoQuorum),
            }
        }
    }

    /// Whether this replica is still the leader of the term `epoch`, and hears from a quorum. Check
    /// this before any action outside the datastore. A leader that was paused may not know that it
    /// has been replaced. Its writes are refused at their commit, but nothing else would stop its
    /// external actions.
    pub fn is_leader_with_quorum(&self, epoch: crate::Epoch) -> bool {
        *self.inner.leadership.borrow() == Some(epoch) && self.inner.detector.has_quorum()
    }

    /// Waits until each unfinished write of `commit_under` is applied or has left this replica's
    /// log. A write that timed out or was abandoned may still commit, even much later when a lost
    /// quorum returns, and `fresh_snapshot` does not wait for it.
    pub async fn await_undecided_writes(&self) {
        // `undecided` has the serial numbers of the batches of such writes that are in flight.
        let mut undecided = self.inner.shared.undecided.subscribe();
        let Some(newest) = undecided.borrow().last().copied() else {
            return;
        };
        // Wait only for the batches that exist now, and not for later ones.
        let _ = undecided
            .wait_for(|batches| batches.first().is_none_or(|oldest| *oldest > newest))
            .await;
    }

    /// Whether this replica is the leader and the only member. It then needs no round, which could
    /// time out under load: only it acknowledges writes, and it makes each one visible first. A new
    /// member cannot be elected unnoticed, because it appears as a learner long before.
    fn is_whole_cluster(&self) -> bool {
        let Inner {
            raft, leadership, ..
        } = &*self.inner;
        if leadership.borrow().is_none() {
            return false;
        }
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let member_ids = metrics.membership_config.nodes().map(|(id, _)| *id);
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && member_ids.eq([metrics.id])
    }

    /// Waits for the next round, and runs it if no other reader does.
    async fn barrier(&self) -> Result<(), NoQuorum> {
        // Test builds can inject this deliberate bug, to check that the tests detect stale reads.
        if sabotage::on(Sabotage::StaleRead) && self.inner.raft.is_leader() {
            return Ok(());
        }
        // The future that confirms a quorum is large, and is boxed because the future of every read
        // and write would otherwise embed it.
        self.inner
            .read_rounds
            .join(async || self.confirm().boxed().await)
            .await
    }

    /// Runs one round: gets the read index, and waits until this replica has applied it.
    async fn confirm(&self) -> Result<(), NoQuorum> {
        let Inner {
            raft,
            transport,
            shared,
            ..
        } = &*self.inner;
        let index: Option<LogId> = match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            // This replica is the leader, and a quorum has confirmed that.
            Ok(read) => Some(*read.read_log_id().log_id()),
            // This replica is not the leader, so it requests the index from the leader.
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(leader))) => {
                let leader = target(&leader).ok_or(NoQuorum)?;
                tokio::select! {
                    biased;
                    index = transport.read_index(&leader) => index.map_err(|_| NoQuorum)?,
                    () = leader_replaced(raft, leader.id) => return Err(NoQuorum),
                }
            }
            Err(_) => return Err(NoQuorum),
        };
        let mut applied = shared.applied.subscribe();
        applied
            .wait_for(|applied| *applied >= index)
            .await
            .map_err(|_| NoQuorum)?;
        Ok(())
    }

    /// A snapshot at `revision` or later, waiting for it until `deadline`.
    pub async fn at_least(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Snapshot, TooNew> {
        let mut published = self.inner.shared.watch_cache.published();
        if *published.borrow() >= revision {
            return Ok(self.snapshot());
        }
        let reached = timeout_at(deadline, published.wait_for(|now| *now >= revision))
            .await
            .is_ok_and(|reached| reached.is_ok());
        let snapshot = self.snapshot();
        if reached {
            Ok(snapshot)
        } else {
            Err(TooNew {
                asked: revision,
                current: snapshot.revision(),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::sync::Notify;

    #[tokio::test]
    async fn readers_that_arrive_during_a_round_share_the_next() {
        let (rounds, count) = (Rounds::default(), Cell::new(0));
        let finish_round = Notify::new();
        let round = async || {
            count.set(count.get() + 1);
            finish_round.notified().await;
            Ok(())
        };
        let read = || rounds.join(round);
        let others = async {
            while count.get() == 0 {
                yield_now().await;
            }
            // The first reader has started its round, so these are too late for it.
            let late = async { tokio::join!(read(), read(), read()) };
            let release = async {
                while count.get() < 2 {
                    finish_round.notify_one();
                    tokio::task::yield_now().await;
                }
                finish_round.notify_one();
            };
            tokio::join!(late, release).0
        };
        let (first, (a, b, c)) = tokio::join!(read(), others);
        assert_eq!([first, a, b, c], [Ok(()); 4]);
        assert_eq!(count.get(), 2);
    }

    #[tokio::test]
    async fn simultaneous_readers_share_one_round() {
        let (rounds, count) = (Rounds::default(), Cell::new(0));
        let read = || {
            rounds.join(async || {
                count.set(count.get() + 1);
                Ok(())
            })
        };
        let results = tokio::join!(read(), read(), read());
        assert_eq!(results, (Ok(()), Ok(()), Ok(())));
        assert_eq!(count.get(), 1);
    }

    #[tokio::test]
    async fn a_failed_round_does_not_fail_the_next() {
        let rounds = Rounds::default();
        assert_eq!(rounds.join(async || Err(NoQuorum)).await, Err(NoQuorum));
        assert_eq!(rounds.join(async || Ok(())).await, Ok(()));
    }

    #[tokio::test]
    async fn a_cancelled_reader_passes_the_permit_on() {
        let rounds = Rounds::default();
        let never = async || std::future::pending().await;
        // `running` takes the permit, and three readers queue up. The permit passes to the last
        // one, `chosen`. All readers but `stays` are cancelled, and the permit must still reach it.
        let mut running = Box::pin(rounds.join(never));
        assert!(running.as_mut().now_or_never().is_none());
        let mut cancelled = Box::pin(rounds.join(never));
        let mut stays = Box::pin(rounds.join(async || Ok(())));
        let mut chosen = Box::pin(rounds.join(never));
        assert!(stays.as_mut().now_or_never().is_none());
        for waits in [&mut cancelled, &mut chosen] {
            assert!(waits.as_mut().now_or_never().is_none());
        }
        drop(cancelled);
        drop(running);
        // This reader has received the permit without being polled.
        drop(chosen);
        assert_eq!(stays.await, Ok(()));
        assert_eq!(rounds.join(async || Ok(())).await, Ok(()));
    }
}
