//! openraft's network, on top of a `Transport`: one link to each other replica.

use std::future::Future;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, BasicNode};
use tokio::time::{Instant, sleep};

use super::TypeConfig;
use super::detector::Detector;
use super::rollback::RollbackGuard;
use super::transport::{Target, Transport, probe};
use crate::state::Image;

type Appends = BoxStream<'static, AppendEntriesRequest<TypeConfig>>;

/// A request without entries that nothing follows, which needs no stream and should not wait behind one; or all of them.
async fn heartbeat(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
) -> Result<AppendEntriesRequest<TypeConfig>, Appends> {
    let mut requests = requests.fuse();
    let Some(first) = requests.next().await else {
        return Err(stream::empty().boxed());
    };
    let next = requests.next().now_or_never();
    match next {
        Some(None) if first.entries.is_empty() => Ok(first),
        Some(next) => Err(stream::iter([first])
            .chain(stream::iter(next))
            .chain(requests)
            .boxed()),
        None => Err(stream::iter([first]).chain(requests).boxed()),
    }
}

/// openraft's view of a transport.
#[derive(Clone)]
pub(crate) struct Factory {
    pub transport: Arc<dyn Transport>,
    pub guard: Arc<RollbackGuard>,
    pub detector: Arc<Detector>,
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Link {
        Link {
            transport: self.transport.clone(),
            guard: self.guard.clone(),
            detector: self.detector.clone(),
            to: Target {
                id: target,
                address: node.addr.clone(),
            },
        }
    }
}

/// One direction to one replica.
pub(crate) struct Link {
    transport: Arc<dyn Transport>,
    guard: Arc<RollbackGuard>,
    detector: Arc<Detector>,
    to: Target,
}

impl Link {
    /// A candidate votes for itself, so the guard applies to it too.
    fn may_campaign(
        &self,
        request: &VoteRequest<TypeConfig>,
    ) -> Result<(), Unreachable<TypeConfig>> {
        if self.guard.allows(request.last_log_id) {
            return Ok(());
        }
        let why = "this server requests no votes while another one may have newer entries";
        Err(Unreachable::new(&AnyError::error(why)))
    }

    /// A leader without a quorum sends nothing but probes. Followers that still heard it would never elect another.
    fn may_lead(&self) -> Result<(), Unreachable<TypeConfig>> {
        if self.detector.has_quorum() {
            return Ok(());
        }
        Err(Unreachable::new(&AnyError::error(
            "no quorum responds to this leader",
        )))
    }

    /// As `may_lead`, for what openraft would retry and log several times a second.
    async fn wait_for_quorum(&self) -> Result<(), Unreachable<TypeConfig>> {
        let deadline = Instant::now() + self.detector.timing.deadline();
        while !self.detector.has_quorum() && Instant::now() < deadline {
            sleep(self.detector.timing.heartbeat).await;
        }
        self.may_lead()
    }

    /// The follower's vote and the end of its log.
    async fn probe(&self) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (to, request) = (self.target(), probe(self.detector.me));
        self.timed(self.transport.pre_vote(&to, request, self.deadline()))
            .await
    }

    /// Replaces the deadline that openraft suggests, which is its sending interval.
    fn deadline(&self) -> RPCOption {
        RPCOption::new(self.detector.timing.deadline())
    }

    /// Reports the round trip of `call` to the failure detector.
    async fn timed<T, E>(&self, call: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let sent = Instant::now();
        let response = call.await?;
        self.detector.record_response(self.to.id, Some(sent));
        Ok(response)
    }

    /// openraft keeps a member's link when its address changes, so the address is looked up for each request.
    fn target(&self) -> Target {
        let current = self.detector.metrics.get().and_then(|metrics| {
            let metrics = metrics.borrow_watched();
            let node = metrics.membership_config.membership().get_node(&self.to.id);
            node.map(|node| node.addr.clone())
        });
        Target {
            id: self.to.id,
            address: current.unwrap_or_else(|| self.to.address.clone()),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        // A follower with a newer vote gets its heartbeat anyway, so that its response deposes this leader.
        if !self.detector.has_quorum() && self.probe().await?.vote <= rpc.vote {
            self.may_lead()?;
        }
        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id);
        let response = self
            .timed(self.transport.append(&self.target(), rpc, self.deadline()))
            .await?;
        Ok(response.into_result(previous, last.or(previous)))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if !self.transport.streams() {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let requests = match heartbeat(input).await {
                Ok(heartbeat) => {
                    let heartbeat = stream::iter([heartbeat]);
                    return stream_append_sequential(self, heartbeat, option).await;
                }
                Err(requests) => requests,
            };
            let link = &*self;
            link.wait_for_quorum().await?;
            let answers = link
                .transport
                .appends(&link.target(), requests, link.deadline())
                .await?;
            let answers = answers.then(move |answer| async move {
                let mut answer = answer?;
                link.detector.record_response(link.to.id, None);
                // Without a hint, openraft bisects the log, and sends entries that the follower has.
                if let Err(AppendError::Conflict { hint, .. }) = &mut answer {
                    let last = link.probe().await?.last_log_id;
                    *hint = Some(ConflictHint::new(Vec::from_iter(last)));
                }
                Ok(answer)
            });
            let answers: BoxStream<'s, _> = Box::pin(answers);
            Ok(answers)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.may_campaign(&rpc)?;
        self.timed(self.transport.vote(&self.target(), rpc, self.deadline()))
            .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.may_campaign(&rpc)?;
        self.timed(
            self.transport
                .pre_vote(&self.target(), rpc, self.deadline()),
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.wait_for_quorum().await?;
        let target = self.target();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = self.transport.snapshot(&target, vote, snapshot, option) => answer,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.transport
            .transfer_leader(&self.target(), req, self.deadline())
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{LogId, Vote};
    use openraft::entry::RaftEntry;

    #[tokio::test]
    async fn only_a_request_without_entries_that_nothing_follows_needs_no_stream() {
        let vote = Vote::new(1, 1);
        let request = move |entries: u64| AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: (0..entries)
                .map(|_| RaftEntry::new_blank(LogId::new(vote.leader_id, 1)))
                .collect(),
            leader_commit: None,
        };
        for (sent, more, is_heartbeat) in [
            (&[0][..], false, true),
            (&[1], false, false),
            (&[0, 0], false, false),
            (&[0, 2], true, false),
            (&[0], true, false),
            (&[], false, false),
        ] {
            let requests = stream::iter(sent.iter().copied().map(request));
            // A stream that is polled after its end panics, as consensus' own does.
            let rest = stream::unfold(more, async |more| match more {
                true => std::future::pending().await,
                false => None,
            });
            let requests = heartbeat(Box::pin(requests.chain(rest))).await;
            assert_eq!(requests.is_ok(), is_heartbeat, "{sent:?}");
            if let Err(requests) = requests {
                let all = requests
                    .take(sent.len())
                    .map(|one| one.entries.len() as u64);
                assert_eq!(all.collect::<Vec<_>>().await, sent);
            }
        }
    }
}
