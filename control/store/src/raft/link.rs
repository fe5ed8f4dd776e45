//! Implements openraft's network on top of a `Transport`, with one `Link` to each other replica.
//! The failure `Detector` tracks which replicas respond, and `Followers` tracks how much log they
//! need.
//!
//! openraft passes both heartbeats and log entries to `stream_append`, as a stream of requests:
//!
//! 1. `classify` recognizes a lone heartbeat, which `append_entries` then sends.
//! 2. `pipeline` sends any other stream. If the transport cannot stream, `append_entries` sends the
//!    requests one by one.
//! 3. `until_trimmed` ends the responses if the follower falls behind the start of the log.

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

/// The contents of a stream of requests.
enum Outgoing {
    /// A single request without entries. It is sent on its own, so that it does not wait behind a
    /// stream of appends.
    Heartbeat(AppendEntriesRequest<TypeConfig>),
    Appends {
        /// The first log index that the requests need.
        first_index: u64,
        requests: Appends,
    },
}

async fn classify(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
) -> Outgoing {
    let mut requests = requests.fuse();
    let Some(first) = requests.next().await else {
        // An empty stream needs no part of the log.
        return Outgoing::Appends {
            first_index: u64::MAX,
            requests: stream::empty().boxed(),
        };
    };
    // Check for a second request, without waiting for one.
    let (second, has_ended) = match requests.next().now_or_never() {
        Some(Some(second)) => (Some(second), false),
        Some(None) => (None, true),
        None => (None, false),
    };
    if has_ended && first.entries.is_empty() {
        return Outgoing::Heartbeat(first);
    }
    let first_index = first.prev_log_id.next_index();
    // Put the requests that were taken back in front of the stream.
    let taken = [first].into_iter().chain(second);
    Outgoing::Appends {
        first_index,
        requests: stream::iter(taken).chain(requests).boxed(),
    }
}

/// Fails the stream once `log_start`, the first index that the leader keeps, is beyond the next
/// entry that the follower needs. openraft then purges the log, and sends a snapshot.
fn until_trimmed(
    responses: Responses<'_>,
    first_index: u64,
    log_start: watch::Receiver<u64>,
) -> Responses<'_> {
    // The state becomes `None` with the failure, which ends the stream. `next_index` is the next
    // entry that the follower needs, and advances with each successful response.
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
    /// Fails if this replica must not run for leader, because its disk may have lost entries, as
    /// after a restore of its virtual machine. A candidate votes for itself, so `guard` checks its
    /// log as it would check any other candidate's.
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

    /// Fails while this leader has no quorum. It must then send no heartbeats, because followers
    /// that still received them would never elect another leader. `send_probe` is still allowed.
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
            // No sending time is given, because a large request would distort the round trip.
            self.detector.record_response(self.to.id, None);
            // After a conflict, openraft would bisect the log to find where the follower's log
            // matches, and resend entries that the follower has. Tell it where that log ends.
            if let Err(AppendError::Conflict { hint, .. }) = &mut response {
                let last = self.send_probe().await?.last_log_id;
                *hint = Some(ConflictHint::new(Vec::from_iter(last)));
            }
            Ok(response)
        });
        Ok(Box::pin(responses))
    }

    /// Requests the follower's vote and the end of its log. A probe is a pre-vote for term 0, which
    /// changes nothing.
    async fn send_probe(&self) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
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

    /// Looks up the replica's current address. This is done for each request, because openraft
    /// keeps using the same `Link` when a member's address changes.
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
        // Without a quorum, send only to a follower with a newer vote, because its response makes
        // this leader step down.
        if !self.detector.has_quorum() {
            let follower_vote = self.send_probe().await?.vote;
            if follower_vote <= rpc.vote {
                // Check again, because the response to the probe may have restored the quorum.
                self.check_quorum()?;
            }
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
            let (first_index, requests) = match classify(input).await {
                Outgoing::Heartbeat(heartbeat) => {
                    let heartbeat = stream::iter([heartbeat]);
                    return stream_append_sequential(self, heartbeat, option).await;
                }
                Outgoing::Appends {
                    first_index,
                    requests,
                } => (first_index, requests),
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
            let outgoing = classify(Box::pin(requests.chain(rest))).await;
            assert_eq!(
                matches!(outgoing, Outgoing::Heartbeat(_)),
                is_heartbeat,
                "{sent:?}"
            );
            if let Outgoing::Appends { requests, .. } = outgoing {
                let all = requests
                    .take(sent.len())
                    .map(|one| one.entries.len() as u64);
                assert_eq!(all.collect::<Vec<_>>().await, sent);
            }
        }
    }
}
