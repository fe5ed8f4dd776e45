//! openraft's network, on top of a `Transport`: one link to each other replica.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _};
use openraft::alias::{SnapshotOf, VoteOf, WatchReceiverOf};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, BasicNode, LogIdOptionExt as _, RaftMetrics};
use parking_lot::Mutex;

use super::read_index::{Confirmations, Unanswered};
use super::rollback::RollbackGuard;
use super::transport::{Target, Transport};
use super::{LogId, TypeConfig};
use crate::state::Image;

/// What openraft has to send in one stream of appends, until it no longer wants the answers.
///
/// All its streams to one replica draw from one place. One that a transport still reads after its session has ended
/// would take what the next session is to send, and that would never come.
struct Session<R>(Arc<Mutex<Option<BoxStream<'static, R>>>>);

impl<R: 'static> Session<R> {
    fn new(requests: BoxStream<'static, R>) -> Self {
        Session(Arc::new(Mutex::new(Some(requests))))
    }

    fn requests(&self) -> impl Stream<Item = R> + Send + use<R> {
        let shared = self.0.clone();
        stream::poll_fn(move |context| match &mut *shared.lock() {
            Some(requests) => requests.poll_next_unpin(context),
            None => Poll::Ready(None),
        })
    }
}

impl<R> Drop for Session<R> {
    fn drop(&mut self) {
        drop(self.0.lock().take());
    }
}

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

/// `requests` up to the first that is empty because the entries after it are purged. openraft would repeat that one for ever, and
/// learns that the follower needs something else only between two streams (ADR 69).
fn until_purged(
    mut requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin,
    purged: impl Fn() -> Option<LogId> + Send + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin {
    let mut is_over = false;
    stream::poll_fn(move |context| {
        if is_over {
            return Poll::Ready(None);
        }
        let next = std::task::ready!(requests.poll_next_unpin(context));
        is_over = next.as_ref().is_none_or(|request| {
            request.entries.is_empty() && request.prev_log_id.next_index() < purged().next_index()
        });
        Poll::Ready(next)
    })
}

/// The metrics of the Raft instance, which hold the current membership. Set once the instance exists.
pub(crate) type Addresses = Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>>;

/// openraft's view of a transport.
#[derive(Clone)]
pub(crate) struct Factory {
    pub transport: Arc<dyn Transport>,
    pub addresses: Addresses,
    pub guard: Arc<RollbackGuard>,
    pub confirmations: Arc<Confirmations>,
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Link {
        Link {
            transport: self.transport.clone(),
            addresses: self.addresses.clone(),
            guard: self.guard.clone(),
            confirmations: self.confirmations.clone(),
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
    addresses: Addresses,
    guard: Arc<RollbackGuard>,
    confirmations: Arc<Confirmations>,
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

    /// openraft keeps a member's link when its address changes, so the address is looked up for each request.
    fn target(&self) -> Target {
        let current = self.addresses.get().and_then(|metrics| {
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
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let sent = self.confirmations.stamp(&rpc);
        let answer = self.transport.append(&self.target(), rpc, option).await?;
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.confirmations.record(self.to.id, sent);
        }
        Ok(answer)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let addresses = self.addresses.clone();
        let input = until_purged(input, move || addresses.get()?.borrow_watched().purged);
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
            let unanswered = Arc::new(Mutex::new(Unanswered::default()));
            let (pending, confirmations) = (unanswered.clone(), self.confirmations.clone());
            let requests = requests.inspect(move |request| {
                let last = request.entries.last().map(|entry| entry.log_id);
                let sent = confirmations.stamp(request);
                pending.lock().push(last.or(request.prev_log_id), sent);
            });
            let session = Session::new(requests.boxed());
            let requests = Box::pin(session.requests());
            let mut answers = self
                .transport
                .appends(&self.target(), requests, option)
                .await?;
            let answers = stream::poll_fn(move |context| {
                // Lives as long as the answers are wanted.
                let _ = &session;
                answers.poll_next_unpin(context)
            });
            let answers = answers.inspect(move |answer| {
                if let Ok(Ok(matched)) = answer
                    && let Some(sent) = unanswered.lock().acknowledge(*matched)
                {
                    self.confirmations.record(self.to.id, sent);
                }
            });
            let answers: BoxStream<'s, _> = Box::pin(answers);
            Ok(answers)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.may_campaign(&rpc)?;
        self.transport.vote(&self.target(), rpc, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.may_campaign(&rpc)?;
        self.transport.pre_vote(&self.target(), rpc, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let target = self.target();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = self.transport.snapshot(&target, vote, snapshot, option) => answer,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.transport
            .transfer_leader(&self.target(), req, option)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::entry::RaftEntry;

    #[tokio::test]
    async fn only_a_request_without_entries_that_nothing_follows_needs_no_stream() {
        let vote = crate::raft::Vote::new(1, 1);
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

    #[tokio::test]
    async fn a_stream_ends_once_its_next_entries_are_purged() {
        let vote = crate::raft::Vote::new(1, 1);
        let id = |index| LogId::new(vote.leader_id, index);
        // The previous entry, the entries of each request, the last purged entry, and how many of three requests pass.
        for (previous, entries, purged, passed) in [
            (Some(5), 0, None, 3),
            (Some(5), 0, Some(5), 3),
            (Some(5), 0, Some(6), 1),
            (None, 0, Some(0), 1),
            (Some(5), 1, Some(6), 3),
        ] {
            let requests = stream::repeat_with(|| AppendEntriesRequest {
                vote,
                prev_log_id: previous.map(id),
                entries: vec![RaftEntry::new_blank(id(6)); entries],
                leader_commit: None,
            });
            let requests = until_purged(requests.take(3), || purged.map(id));
            assert_eq!(requests.count().await, passed, "{previous:?} {purged:?}");
        }
    }

    /// What a transport still reads takes nothing once the answers are not wanted.
    #[tokio::test]
    async fn a_session_that_ended_takes_nothing_more() {
        let (sender, queue) = tokio::sync::mpsc::channel(8);
        let queue = stream::unfold(queue, async |mut queue| {
            let next: u32 = queue.recv().await?;
            Some((next, queue))
        });
        let session = Session::new(Box::pin(queue));
        let mut requests = Box::pin(session.requests());
        sender.send(1).await.unwrap();
        assert_eq!(requests.next().await, Some(1));
        drop(session);
        assert!(sender.send(2).await.is_err());
        assert_eq!(requests.next().await, None);
    }
}
