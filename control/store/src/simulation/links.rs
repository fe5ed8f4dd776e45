//! An in-process Raft transport, which can partition its replicas.

use crate::objects::state::Image;
use crate::raft::transport::{AppendResponse, ForwardError, Target, Transport};
use crate::raft::{Batch, LogId, Outcomes, TypeConfig};
use crate::replication::peer::{Fatal, Peer};
use async_trait::async_trait;
use openraft::AnyError;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::timeout;

/// A simulated network between replicas that run in one process.
#[derive(Clone, Default)]
pub struct Links(Arc<Mutex<Network>>);

#[derive(Default)]
struct Network {
    /// Each replica's RPC handler, by replica ID.
    peers: BTreeMap<u64, Peer>,
    /// The directed links that are cut, as (sender, receiver).
    cut: BTreeSet<(u64, u64)>,
}

impl Links {
    /// The transport of replica `from`.
    pub fn transport(&self, from: u64) -> Arc<dyn Transport> {
        Arc::new(ReplicaTransport {
            from,
            links: self.clone(),
        })
    }

    /// Makes replica `id` reachable.
    pub fn join(&self, id: u64, peer: Peer) {
        self.0.lock().peers.insert(id, peer);
    }

    /// Makes replica `id` unreachable, as if it had stopped.
    pub fn leave(&self, id: u64) {
        self.0.lock().peers.remove(&id);
    }

    /// Cuts the links between `id` and every other replica, in both directions.
    pub fn isolate(&self, id: u64) {
        let mut network = self.0.lock();
        let others: Vec<u64> = network
            .peers
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        for other in others {
            network.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Ends every partition.
    pub fn heal(&self) {
        self.0.lock().cut.clear();
    }

    /// Returns the handler of replica `to`, or an error if it has left or the link is cut.
    fn reach(&self, from: u64, to: &Target) -> Result<Peer, Unreachable<TypeConfig>> {
        let network = self.0.lock();
        let is_cut = network.cut.contains(&(from, to.id));
        match network.peers.get(&to.id) {
            Some(peer) if !is_cut => Ok(peer.clone()),
            _ => Err(Unreachable::new(&AnyError::error(format!(
                "replica {} cannot be reached from {from}",
                to.id
            )))),
        }
    }
}

/// The transport through which the replica `from` reaches all others.
struct ReplicaTransport {
    from: u64,
    links: Links,
}

impl ReplicaTransport {
    async fn call<T, F>(
        &self,
        to: &Target,
        option: &RPCOption,
        request: impl FnOnce(Peer) -> F,
    ) -> Result<T, Unreachable<TypeConfig>>
    where
        F: Future<Output = Result<T, Fatal>>,
    {
        let peer = self.links.reach(self.from, to)?;
        let response = match timeout(option.hard_ttl(), request(peer)).await {
            Ok(response) => response.map_err(|fatal| Unreachable::new(&fatal))?,
            Err(elapsed) => return Err(Unreachable::new(&elapsed)),
        };
        // The response is lost if the link has been cut meanwhile.
        self.links.reach(self.from, to)?;
        Ok(response)
    }
}

#[async_trait]
impl Transport for ReplicaTransport {
    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        Ok(self
            .call(
                to,
                &option,
                |peer| async move { peer.append(request).await },
            )
            .await?)
    }
    async fn vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self
            .call(to, &option, |peer| async move { peer.vote(request).await })
            .await?)
    }
    async fn pre_vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self
            .call(
                to,
                &option,
                |peer| async move { peer.pre_vote(request).await },
            )
            .await?)
    }
    async fn snapshot(
        &self,
        to: &Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Ok(self
            .call(to, &option, |peer| async move {
                peer.snapshot(vote, snapshot).await
            })
            .await?)
    }
    async fn transfer_leader(
        &self,
        to: &Target,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self
            .call(to, &option, |peer| async move {
                peer.transfer_leader(request).await
            })
            .await?)
    }
    /// Forwards a write to the leader. `ForwardError::NotDelivered` means that the write had no effect,
    /// and `Unknown` that it may have been applied.
    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError> {
        let peer = self
            .links
            .reach(self.from, to)
            .map_err(|_| ForwardError::NotDelivered)?;
        let outcomes = peer.propose(batch).await?;
        let is_response_lost = self.links.reach(self.from, to).is_err();
        if is_response_lost {
            return Err(ForwardError::Unknown);
        }
        Ok(outcomes)
    }
    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError> {
        let peer = self
            .links
            .reach(self.from, to)
            .map_err(|_| ForwardError::NotDelivered)?;
        peer.read_index().await
    }
}
