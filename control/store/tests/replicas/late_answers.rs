//! Tests responses that reach a leader after it was deposed, as when its process was paused.
//!
//! A leader may serve a linearizable read only after a quorum has acknowledged a request that it
//! sent *after* the read began. The test tempts the old leader to count an earlier acknowledgement:
//!
//! ```text
//! 1. The old leader appends "b". Followers F1 and F2 acknowledge it, but both responses are held.
//! 2. The old leader is isolated. F1 and F2 elect a new leader, which commits "c".
//! 3. A read begins on the old leader, which lacks "c".
//! 4. F1's response arrives, and commits "b". The old leader sends new appends, which are lost.
//! 5. F2's response arrives. It is for the append of step 1, and must not count for step 4's.
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use caravel_store::{
    AppendResponse, Appended, Batch, Expect, ForwardError, Image, LogId, Outcomes, Target,
    Transport, TypeConfig, Vote,
};
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::stream::BoxStream;
use openraft::alias::SnapshotOf;
use openraft::errors::{RPCError, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::{Cluster, in_memory, put};

/// For each leader and follower, whether the responses of their stream are held back.
type Held = Arc<BTreeMap<(u64, u64), watch::Sender<bool>>>;

/// A Raft transport that sends appends as a stream, as the gRPC transport does. A stream does not
/// notice a partition: its requests just go unanswered.
struct Pipelined {
    from: u64,
    inner: Arc<dyn Transport>,
    held: Held,
}

#[async_trait]
impl Transport for Pipelined {
    fn streams(&self) -> bool {
        true
    }

    /// Delivers each request at once, but delays the responses while they are held. The other
    /// methods only delegate to `inner`.
    async fn appends(
        &self,
        to: &Target,
        mut requests: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        option: RPCOption,
    ) -> Result<Appended, RPCError<TypeConfig>> {
        let (sender, answers) = mpsc::unbounded();
        let (inner, target) = (self.inner.clone(), to.clone());
        caravel_host::spawn(async move {
            while let Some(request) = requests.next().await {
                let previous = request.prev_log_id;
                let last = request.entries.last().map(|entry| entry.log_id);
                if let Ok(answer) = inner.append(&target, request, option.clone()).await {
                    let answer = answer.into_result(previous, last.or(previous));
                    drop(sender.unbounded_send(Ok(answer)));
                }
            }
        });
        let held = self.held[&(self.from, to.id)].clone();
        let answers = answers.then(move |answer| {
            let mut held = held.subscribe();
            async move {
                held.wait_for(|held| !held).await.unwrap();
                answer
            }
        });
        Ok(answers.boxed())
    }

    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        self.inner.append(to, request, option).await
    }

    async fn vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.inner.vote(to, request, option).await
    }

    async fn pre_vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.inner.pre_vote(to, request, option).await
    }

    async fn snapshot(
        &self,
        to: &Target,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, Image>,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.inner.snapshot(to, vote, snapshot, option).await
    }

    async fn transfer_leader(
        &self,
        to: &Target,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.inner.transfer_leader(to, request, option).await
    }

    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError> {
        self.inner.propose(to, batch).await
    }

    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError> {
        self.inner.read_index(to).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_does_not_confirm_a_read_with_older_responses() {
    const MOMENT: Duration = Duration::from_millis(10);
    // The read either comes from the leader's own client, or is a follower's request for the read
    // index.
    for from_follower in [false, true] {
        let pairs = (1..=3).flat_map(|from| (1..=3).map(move |to| (from, to)));
        let held: Held = Arc::new(
            pairs
                .map(|pair| (pair, watch::Sender::new(false)))
                .collect(),
        );
        let pipelined = |from, inner| -> Arc<dyn Transport> {
            let held = held.clone();
            Arc::new(Pipelined { from, inner, held })
        };
        let cluster = Cluster::with_transports(in_memory, pipelined).await;
        // `leader` waits for a leader other than its argument. The servers' IDs are 1 to 3.
        let old = cluster.leader(None).await;
        let next_id = |id: u64| id % 3 + 1;
        let followers = [next_id(old), next_id(next_id(old))];
        let written = cluster.commit(old, put("a", Expect::Any)).await;
        cluster.all_reach(written).await;
        assert!(cluster.stores[&old].fresh_snapshot().await.is_ok());

        // Step 1.
        for id in followers {
            held[&(old, id)].send_replace(true);
        }
        let store = cluster.stores[&old].clone();
        caravel_host::spawn(async move { store.commit(put("b", Expect::Any)).await });
        sleep(MOMENT).await;
        // Step 2.
        cluster.links.isolate(old);
        let new = cluster.leader(Some(old)).await;
        cluster.commit(new, put("c", Expect::Any)).await;

        // Step 3.
        let store = cluster.stores[&old].clone();
        let read = caravel_host::spawn(async move {
            if from_follower {
                store.peer().read_index().await.is_ok()
            } else {
                store.fresh_snapshot().await.is_ok()
            }
        });
        // Steps 4 and 5.
        for id in followers {
            sleep(MOMENT).await;
            held[&(old, id)].send_replace(false);
        }
        assert!(!read.await.unwrap(), "a deposed leader confirmed a read");
    }
}
