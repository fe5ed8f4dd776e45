//! Tests responses that reach a leader after it was deposed, as when its process was paused.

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
        let cluster = Cluster::over(in_memory, pipelined).await;
        // `leader` waits for a leader other than its argument. The servers' IDs are 1 to 3.
        let old = cluster.leader(None).await;
        let followers = [old % 3 + 1, (old + 1) % 3 + 1];
        let written = cluster.commit(old, put("a", Expect::Any)).await;
        cluster.all_reach(written).await;
        assert!(cluster.stores[&old].fresh_snapshot().await.is_ok());

        // Both followers acknowledge an entry, but their responses are held back. Meanwhile they
        // elect a new leader.
        for id in followers {
            held[&(old, id)].send_replace(true);
        }
        let store = cluster.stores[&old].clone();
        caravel_host::spawn(async move { store.commit(put("b", Expect::Any)).await });
        sleep(MOMENT).await;
        cluster.links.isolate(old);
        let new = cluster.leader(Some(old)).await;
        cluster.commit(new, put("c", Expect::Any)).await;

        let store = cluster.stores[&old].clone();
        let read = caravel_host::spawn(async move {
            if from_follower {
                store.peer().read_index().await.is_ok()
            } else {
                store.fresh_snapshot().await.is_ok()
            }
        });
        // Release the responses. The first one commits the entry, so the old leader sends another
        // append, with its new commit index, to both followers. The second response is older than
        // that append and than the read, so it must not confirm the leadership for the read.
        for id in followers {
            sleep(MOMENT).await;
            held[&(old, id)].send_replace(false);
        }
        assert!(!read.await.unwrap(), "a deposed leader confirmed a read");
    }
}
