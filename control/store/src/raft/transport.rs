//! How replicas reach each other: the edge where gRPC, or links within one process, are plugged in.
//!
//! `Transport` sends, `Peer` (see `Store::peer`) receives; what lies between is the transport's business. A pre-vote
//! must really be asked for: openraft's default grants it. Writes and read barriers of a follower travel here too.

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
use crate::state::Image;

/// Why another replica did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// It was not reached, or is not the leader: nothing happened.
    #[error("the leader was not reached")]
    Nothing,
    /// It may have happened.
    #[error("the outcome is unknown")]
    Unknown,
    /// Its disk is full: nothing happened.
    #[error("{0}")]
    Full(String),
}

/// A replica, as others name it.
#[derive(Clone, Debug)]
pub struct Target {
    pub id: u64,
    pub address: String,
}

/// The response to a single append, in the form that all releases send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    Success,
    /// The log matches only up to this entry.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// The result of a request for the entries after `previous`, up to `last`.
    pub fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> AppendResult<TypeConfig> {
        match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => previous.map_or(Ok(None), |log_id| {
                Err(AppendError::Conflict { log_id, hint: None })
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        }
    }
}

/// A request that changes nothing, to which every release responds with its vote and log: a pre-vote for term 0.
pub(crate) fn probe(from: u64) -> VoteRequest<TypeConfig> {
    VoteRequest::new(Vote::new(0, from), None)
}

/// Answers to a stream of appends, in its order and at most one for each; ends where the appends end.
pub type Appended = BoxStream<'static, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// Sends to other replicas. Each call ends within `option.hard_ttl()`, or the transport's own deadline.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>>;
    /// Many appends without waiting for the answer to each. False: this transport sends them one by one.
    fn streams(&self) -> bool {
        false
    }
    /// Those who said last that their disks are full.
    fn full(&self) -> BTreeSet<u64> {
        BTreeSet::new()
    }
    /// Called only where `streams`.
    async fn appends(
        &self,
        to: &Target,
        requests: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        option: RPCOption,
    ) -> Result<Appended, RPCError<TypeConfig>> {
        let (_, _) = (requests, option);
        Err(nobody(to))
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
    /// A follower's users' writes, to the leader.
    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError>;
    /// Asks the leader how far a replica must have applied for a read to be current.
    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError>;
}

/// The transport of a single-server cluster.
pub struct NoPeers;

fn nobody<E: From<Unreachable<TypeConfig>>>(to: &Target) -> E {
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
        Err(nobody(to))
    }
    async fn vote(
        &self,
        to: &Target,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(nobody(to))
    }
    async fn pre_vote(
        &self,
        to: &Target,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(nobody(to))
    }
    async fn snapshot(
        &self,
        to: &Target,
        _: VoteOf<TypeConfig>,
        _: SnapshotOf<TypeConfig, Image>,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(nobody(to))
    }
    async fn transfer_leader(
        &self,
        to: &Target,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Err(nobody(to))
    }
    async fn propose(&self, _: &Target, _: Batch) -> Result<Outcomes, ForwardError> {
        Err(ForwardError::Nothing)
    }
    async fn read_index(&self, _: &Target) -> Result<Option<LogId>, ForwardError> {
        Err(ForwardError::Nothing)
    }
}
