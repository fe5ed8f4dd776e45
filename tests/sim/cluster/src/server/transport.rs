//! Carries Raft's requests between servers over the simulated network. It neither encodes nor
//! streams them, because the separate Raft simulation (`tests/sim`) covers that.

use std::time::Duration;

use async_trait::async_trait;
use caravel_store::{
    AppendResponse, Batch, ForwardError, Image, LogId, Outcomes, Peer, Store, Target, Transport,
    TypeConfig,
};
use openraft::AnyError;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};

use crate::cluster::world::World;
use crate::host::HostId;

const TIMEOUT: Duration = Duration::from_secs(2);

pub struct Peers {
    pub world: World,
    /// The ID of the server that sends.
    pub own: u64,
}

impl Peers {
    async fn call<T: Send + 'static, F: Future<Output = Option<T>> + Send>(
        &self,
        to: &Target,
        handler: impl FnOnce(Peer) -> F + Send + 'static,
    ) -> Result<T, Unreachable<TypeConfig>> {
        let (world, id) = (self.world.clone(), to.id);
        let handler = async move {
            let peer = world.lock().stores.get(&id).map(Store::peer)?;
            handler(peer).await
        };
        let (from, to) = (HostId::Server(self.own), HostId::Server(id));
        let response = self.world.call(from, to, TIMEOUT, Box::pin(handler)).await;
        response
            .flatten()
            .ok_or_else(|| Unreachable::new(&AnyError::error("no response")))
    }
}

#[async_trait]
impl Transport for Peers {
    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        let handler = |peer: Peer| async move { peer.append(request).await.ok() };
        Ok(self.call(to, handler).await?)
    }

    async fn vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let handler = |peer: Peer| async move { peer.vote(request).await.ok() };
        Ok(self.call(to, handler).await?)
    }

    async fn pre_vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let handler = |peer: Peer| async move { peer.pre_vote(request).await.ok() };
        Ok(self.call(to, handler).await?)
    }

    async fn snapshot(
        &self,
        to: &Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let handler = move |peer: Peer| async move { peer.snapshot(vote, snapshot).await.ok() };
        Ok(self.call(to, handler).await?)
    }

    async fn transfer_leader(
        &self,
        to: &Target,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let handler = |peer: Peer| async move { peer.transfer_leader(request).await.ok() };
        Ok(self.call(to, handler).await?)
    }

    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError> {
        let handler = |peer: Peer| async move { Some(peer.propose(batch).await) };
        let response = self.call(to, handler).await;
        // Without a response, the write may still have taken effect.
        response.unwrap_or(Err(ForwardError::Unknown))
    }

    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError> {
        let handler = |peer: Peer| async move { peer.read_index().await.ok() };
        // `NotDelivered` means that the request had no effect.
        self.call(to, handler)
            .await
            .or(Err(ForwardError::NotDelivered))
    }
}
