//! Implements openraft's network on top of a `Transport`, with one `Link` to each other replica.
//! The failure `Detector` tracks which replicas respond, and `Followers` tracks how much log they
//! need.
//!
//! The *rollback guard* withholds this replica's votes while its disk may have lost entries, as
//! after a restore of its virtual machine. A *probe* is a pre-vote for term 0, which changes
//! nothing and returns the peer's vote and the end of its log.

use std::future::Future;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, BasicNode, LogIdOptionExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::TypeConfig;
use super::detector::Detector;
use super::rollback::RollbackGuard;
use super::transport::{Target, Transport, probe};
use crate::objects::state::Image;
use crate::replication::retention::Followers;

type Appends = BoxStream<'static, AppendEntriesRequest<TypeConfig>>;

type Responses<'a> = BoxStream<'a, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// Returns `Ok` if `requests` is a single heartbeat, a request without entries. A heartbeat is sent
/// on its own, so that it does not wait behind a stream of appends. Otherwise returns `Err` with
/// the first log index that the requests need, and all of the requests.
async fn heartbeat(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
) -> Result<AppendEntriesRequest<TypeConfig>, (u64, Appends)> {
    let mut requests = requests.fuse();
    let Some(first) = requests.next().await else {
        return Err((u64::MAX, stream::empty().boxed()));
    };
    match requests.next().now_or_never() {
        Some(None) if first.entries.is_empty() => Ok(first),
        next => {
            let first_index = first.prev_log_id.next_index();
            let taken = [first].into_iter().chain(next.flatten());
            Err((first_index, stream::iter(taken).chain(requests).boxed()))
        }
    }
}

/// Fails the stream once `log_start`, the first index that the leader keeps, is beyond the next
/// entry that the follower needs. openraft then purges the log, and sends a snapshot.
fn until_trimmed(
    responses: Responses<'_>,
    first_index: u64,
    log_start: watch::Receiver<u64>,
) -> Responses<'_> {
    let state = Some((responses, first_index, log_start));
    Box::pin(stream::unfold(state, async |state| {
        let (mut responses, mut next_index, mut log_start) = state?;
        let response = tokio::select! {
            biased;
            Ok(()) = log_start.wait_for(|start| *start > next_index).map_ok(drop) => {
                let why = AnyError::error("the follower is too far behind, and needs a snapshot");
                return Some((Err(Unreachable::new(&why).into()), None));
            }
            response = responses.next() => response?,
        };
        if let Ok(Ok(matched)) = &response {
            next_index = next_index.max(matched.next_index());
        }
        Some((response, Some((responses, next_index, log_start))))
    }))
}

/// Creates a `Link` for each replica that openraft connects to.
#[derive(Clone)]
pub(crate) struct Factory {
    pub transport: Arc<dyn Transport>,
    pub guard: Arc<RollbackGuard>,
    pub detector: Arc<Detector>,
    pub followers: Arc<Followers>,
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Link {
        Link {
            transport: self.transport.clone(),
            guard: self.guard.clone(),
            detector: self.detector.clone(),
            followers: self.followers.clone(),
            to: Target {
                id: target,
                address: node.addr.clone(),
            },
        }
    }
}

/// The outgoing connection to one replica.
pub(crate) struct Link {
    transport: Arc<dyn Transport>,
    guard: Arc<RollbackGuard>,
    detector: Arc<Detector>,
    followers: Arc<Followers>,
    to: Target,
}

impl Link {
    /// Fails if the rollback guard forbids this replica to vote for itself. A candidate does vote
    /// for itself, so the replica must then not campaign.
    fn check_may_campaign(
        &self,
        request: &VoteRequest<TypeConfig>,
    ) -> Result<(), Unreachable<TypeConfig>> {
        if self.guard.allows(request.last_log_id) {
            return Ok(());
        }
        let why = "this server requests no votes while another one may have newer entries";
        Err(Unreachable::new(&AnyError::error(why)))
    }

    /// Fails while this leader has no quorum. It then sends only probes, because followers that
    /// still received its heartbeats would never elect another leader.
    fn check_quorum(&self) -> Result<(), Unreachable<TypeConfig>> {
        if self.detector.has_quorum() {
            return Ok(());
        }
        Err(Unreachable::new(&AnyError::error(
            "no quorum responds to this leader",
        )))
    }

    /// Like `check_quorum`, but first waits a while for a quorum. If this failed at once, openraft
    /// would retry and log the failure several times a second.
    async fn wait_for_quorum(&self) -> Result<(), Unreachable<TypeConfig>> {
        let deadline = Instant::now() + self.detector.timing.deadline();
        while !self.detector.has_quorum() && Instant::now() < deadline {
            sleep(self.detector.timing.heartbeat).await;
        }
        self.check_quorum()
    }

    /// Sends the requests without waiting for each response.
    async fn pipeline(&self, requests: Appends) -> Result<Responses<'_>, RPCError<TypeConfig>> {
        self.wait_for_quorum().await?;
        let (to, deadline) = (self.target(), self.deadline());
        let responses = self.transport.appends(&to, requests, deadline).await?;
        let responses = responses.then(move |response| async move {
            let mut response = response?;
            self.detector.record_response(self.to.id, None);
            // Without a hint, openraft bisects the log to find the match, and resends entries that
            // the follower already has.
            if let Err(AppendError::Conflict { hint, .. }) = &mut response {
                let last = self.probe().await?.last_log_id;
                *hint = Some(ConflictHint::new(Vec::from_iter(last)));
            }
            Ok(response)
        });
        Ok(Box::pin(responses))
    }

    /// Requests the follower's vote and the end of its log.
    async fn probe(&self) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (to, request) = (self.target(), probe(self.detector.me));
        self.timed(self.transport.pre_vote(&to, request, self.deadline()))
            .await
    }

    /// The deadline of a request. openraft suggests its own sending interval as the deadline, which
    /// is too short for a distant peer.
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
        // A leader without a quorum sends no heartbeats. The exception is a heartbeat to a follower
        // with a newer vote, because the response makes this leader step down.
        if !self.detector.has_quorum() && self.probe().await?.vote <= rpc.vote {
            self.check_quorum()?;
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
    ) -> BoxFuture<'s, Result<Responses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let (first_index, requests) = match heartbeat(input).await {
                Ok(heartbeat) => {
                    let heartbeat = stream::iter([heartbeat]);
                    return stream_append_sequential(self, heartbeat, option).await;
                }
                Err(appends) => appends,
            };
            let log_start = self.followers.log_start.subscribe();
            let responses = if self.transport.streams() {
                self.pipeline(requests).await?
            } else {
                stream_append_sequential(self, requests, option).await?
            };
            Ok(until_trimmed(responses, first_index, log_start))
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.check_may_campaign(&rpc)?;
        self.timed(self.transport.vote(&self.target(), rpc, self.deadline()))
            .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.check_may_campaign(&rpc)?;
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
        // A transfer keeps old objects in memory and extra log on disk, so it is started only for a
        // follower that responds.
        if !self.detector.responds(self.to.id) {
            let why = AnyError::error("the follower does not respond to heartbeats");
            return Err(Unreachable::new(&why).into());
        }
        let next_index = snapshot.meta.last_log_id.next_index();
        let _keeps_log = self.followers.sending_snapshot(self.to.id, next_index);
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
    async fn only_a_single_request_without_entries_is_a_heartbeat() {
        let vote = Vote::new(1, 1);
        let request = move |entries: u64| AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: (0..entries)
                .map(|_| RaftEntry::new_blank(LogId::new(vote.leader_id, 1)))
                .collect(),
            leader_commit: None,
        };
        // Each case has the number of entries in each request, whether the stream stays open
        // afterwards, and the expected result.
        for (sent, stays_open, is_heartbeat) in [
            (&[0][..], false, true),
            (&[1], false, false),
            (&[0, 0], false, false),
            (&[0, 2], true, false),
            (&[0], true, false),
            (&[], false, false),
        ] {
            let requests = stream::iter(sent.iter().copied().map(request));
            // This stream panics if it is polled after its end, as openraft's does.
            let rest = stream::unfold(stays_open, async |stays_open| match stays_open {
                true => std::future::pending().await,
                false => None,
            });
            let requests = heartbeat(Box::pin(requests.chain(rest))).await;
            assert_eq!(requests.is_ok(), is_heartbeat, "{sent:?}");
            if let Err((_, requests)) = requests {
                let all = requests
                    .take(sent.len())
                    .map(|one| one.entries.len() as u64);
                assert_eq!(all.collect::<Vec<_>>().await, sent);
            }
        }
    }
}
