//! The `Transport` trait, through which a replica sends RPCs to the others. It is implemented over gRPC, and
//! in-process for tests.
//!
//! The receiving side is `Peer` (see `Store::peer`). A transport must send pre-votes to the
//! other replicas, unlike openraft's default implementation, which treats them as granted.
//! A follower's writes and read-index requests use the transport too.

use std::collections::BTreeSet;

use async_trait::async_trait;
use futures::stream::BoxStream;
use openraft::AnyError;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use super::{Batch, LogId, Outcomes, TypeConfig, Vote};
use crate::objects::state::Image;

/// Why a request that was forwarded to the leader failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The target was not reached, or is not the leader. The request had no effect.
    #[error("the leader was not reached")]
    NotDelivered,
    /// The request may have taken effect.
    #[error("the outcome is unknown")]
    Unknown,
    /// The leader refused the write because of a full disk. The request had no effect.
    #[error("{0}")]
    Full(String),
}

/// The ID and address of a replica.
#[derive(Clone, Debug)]
pub struct Target {
    pub id: u64,
    pub address: String,
}

/// The response to an append that is not part of a stream. Every release uses this format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    Success,
    /// The log matches only up to this entry.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// Converts the response to openraft's result. The request had the entries after `previous`,
    /// up to `last`.
    pub fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> AppendResult<TypeConfig> {
        match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => match previous {
                Some(log_id) => Err(AppendError::Conflict { log_id, hint: None }),
                // No entry could have conflicted, so report that nothing matches yet.
                None => Ok(None),
            },
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        }
    }
}

/// Builds a pre-vote for term 0. It changes nothing. A replica of any release responds with its own
/// vote and the end of its log.
pub(crate) fn probe(from: u64) -> VoteRequest<TypeConfig> {
    VoteRequest::new(Vote::new(0, from), None)
}

/// The responses to a stream of appends: in order, and at most one for each request. The stream
/// ends when the requests end.
pub type Appended = BoxStream<'static, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// Sends RPCs to other replicas. Each call returns within `option.hard_ttl()`, or within the transport's own
/// deadline.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>>;
    /// Whether this transport pipelines appends, without waiting for each response. If not, the
    /// appends are sent one by one.
    fn streams(&self) -> bool {
        false
    }
    /// The IDs of the replicas whose latest response reported a full disk.
    fn replicas_with_full_disk(&self) -> BTreeSet<u64> {
        BTreeSet::new()
    }
    /// Sends a pipelined stream of appends. It is called only if `streams` returns true.
    async fn appends(
        &self,
        to: &Target,
        requests: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        option: RPCOption,
    ) -> Result<Appended, RPCError<TypeConfig>> {
        let (_, _) = (requests, option);
        Err(no_connection(to))
    }
    async fn vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>>;
    async fn pre_vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>>;
    async fn snapshot(
        &self,
        to: &Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>>;
    async fn transfer_leader(
        &self,
        to: &Target,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>>;
    /// Forwards a follower's client writes to the leader.
    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError>;
    /// Requests the leader's read index: the entry that a replica must have applied to serve a linearizable read.
    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError>;
}

/// The transport of a single-server cluster.
pub struct NoPeers;

fn no_connection<E: From<Unreachable<TypeConfig>>>(to: &Target) -> E {
    Unreachable::new(&AnyError::error(format!(
        "there is no connection to replica {}",
        to.id
    )))
    .into()
}

#[async_trait]
impl Transport for NoPeers {
    async fn append(
        &self,
        to: &Target,
        _: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        Err(no_connection(to))
    }
    async fn vote(
        &self,
        to: &Target,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(no_connection(to))
    }
    async fn pre_vote(
        &self,
        to: &Target,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(no_connection(to))
    }
    async fn snapshot(
        &self,
        to: &Target,
        _: VoteOf<TypeConfig>,
        _: SnapshotOf<TypeConfig, Image>,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(no_connection(to))
    }
    async fn transfer_leader(
        &self,
        to: &Target,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(no_connection(to))
    }
    async fn propose(&self, _: &Target, _: Batch) -> Result<Outcomes, ForwardError> {
        Err(ForwardError::NotDelivered)
    }
    async fn read_index(&self, _: &Target) -> Result<Option<LogId>, ForwardError> {
        Err(ForwardError::NotDelivered)
    }
}
