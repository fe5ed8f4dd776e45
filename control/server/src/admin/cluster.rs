//! The `Cluster` gRPC service, which the CLI calls: members, health, events, snapshots, join tokens
//! and key rotations. The leader carries out membership changes.
//!
//! Most methods only delegate to another module. Those that report on the cluster build a [`View`]:
//! the members, the leader and the alarms at one moment. A watch of events builds a view every
//! [`POLL_INTERVAL`], and sends the differences from the previous one.

mod diagnosis;
mod events;
mod recent;
mod tokens;
mod view;

use crate::authority;
use crate::backups::last_backup;
use crate::backups::manual::ManualSnapshots;
use crate::datastore::rotation;
use crate::quorum::join::revocation;
use caravel_auth::join::JoinToken;
use caravel_peers::membership::{Membership, MembershipError};
use caravel_peers::roster;
use caravel_rpc::cluster::v1::cluster_server::{Cluster, ClusterServer};
use caravel_rpc::cluster::v1::{
    CaStatusRequest, CaStatusResponse, CreateJoinTokenRequest, CreateJoinTokenResponse,
    DeleteJoinTokenRequest, DeleteJoinTokenResponse, DiagnoseRequest, DiagnoseResponse,
    FinishCaRotationRequest, FinishCaRotationResponse, HealthRequest, HealthResponse, Latency,
    ListJoinTokensRequest, ListJoinTokensResponse, MemberSealing, MembersRequest, MembersResponse,
    PromoteMemberRequest, PromoteMemberResponse, RemoveMemberRequest, RemoveMemberResponse,
    Replication, RevokeNodeRequest, RevokeNodeResponse, RotateCaRequest, RotateCaResponse,
    RotateKeysRequest, RotateKeysResponse, RotateTokenKeyRequest, RotateTokenKeyResponse,
    SaveSnapshotRequest, SaveSnapshotResponse, SealingRequest, SealingResponse,
    TransferLeadershipRequest, TransferLeadershipResponse, WatchEventsRequest, WatchEventsResponse,
};
use caravel_store::latency::Counted;
use caravel_store::{Store, Target};
use diagnosis::Doctor;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use recent::RecentMean;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokens::Tokens;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use view::{LocalStatus, View};

/// How often a watch of events checks for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of concurrent watches of events.
const MAX_WATCHES: usize = 64;

#[derive(Clone)]
pub(crate) struct ClusterService {
    membership: Membership,
    name: String,
    /// The server's data directory.
    data_dir: PathBuf,
    /// The flags that another server must be given to have the same cluster-wide settings.
    shared_flags: Vec<String>,
    /// The URL of the API's virtual IP, if the cluster has one.
    shared_url: Option<String>,
    server_token: Option<JoinToken>,
    /// Computes the recent mean duration of disk flushes.
    flushes: Arc<RecentMean>,
    /// Runs the checks of `caravel doctor`.
    doctor: Arc<Doctor>,
    snapshots: ManualSnapshots,
    watches: Arc<Semaphore>,
    /// Stops the watches when the server shuts down.
    stop: CancellationToken,
}

impl ClusterService {
    pub(crate) fn new(
        membership: Membership,
        config: &crate::config::ServerConfig,
        stop: CancellationToken,
    ) -> Self {
        Self {
            membership,
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            shared_flags: config.shared_flags(),
            shared_url: config.shared_url(),
            server_token: crate::quorum::join::server_token::configured(config),
            flushes: Arc::default(),
            doctor: Arc::new(Doctor::new(config)),
            snapshots: ManualSnapshots::new(config),
            watches: Arc::new(Semaphore::new(MAX_WATCHES)),
            stop,
        }
    }

    pub(crate) fn into_server(self) -> ClusterServer<Self> {
        ClusterServer::new(self)
    }

    fn store(&self) -> &Store {
        self.membership.store()
    }

    /// The replication progress of each server, according to the leader. The list is empty if the
    /// leader cannot be reached.
    async fn replication(&self) -> Vec<Replication> {
        let status = self.store().status();
        if status.leads {
            let replicas = self.store().members().list().into_iter();
            return replicas
                .map(|replica| Replication {
                    id: replica.id,
                    lag: replica.lag(status.last_log),
                    // The time since the replica's last response. For one that has never responded,
                    // it is `led`, the time since this leader's election.
                    silent_ms: replica.silent_ms(status.led),
                })
                .collect();
        }
        // This server is a follower, so request the leader's status, if a leader is known.
        let Some(leader) = self.membership.remote_leader() else {
            return Vec::new();
        };
        match self.membership.transport().observe(&leader).await {
            Ok(observed) => observed
                .replicas
                .into_iter()
                .map(|replica| Replication {
                    id: replica.id,
                    lag: replica.lag,
                    silent_ms: replica.silent_ms,
                })
                .collect(),
            Err(status) => {
                tracing::debug!(leader = leader.id, %status, "cannot get the replication progress from the leader");
                Vec::new()
            }
        }
    }

    /// The current state of the cluster.
    fn view(&self, replication: &[Replication]) -> Result<View, Status> {
        let snapshot = self.store().snapshot();
        // The roster records every server that has ever joined, including removed ones.
        let ever_joined =
            roster::all(&snapshot).map_err(|error| Status::internal(error.to_string()))?;
        let members = view::members(ever_joined, &self.store().members().list(), replication);
        let cluster_keys = rotation::cluster_keys(&snapshot)
            .map_err(|error| Status::internal(error.to_string()))?;
        let cluster_keys = cluster_keys.map(|(keys, _)| keys);
        let status = self.store().status();
        let has_quorum_contact = *self.store().contact().borrow();
        let (disk_bytes, disk_free) = self.disk();
        let own = LocalStatus {
            id: status.node_id,
            stopped: !status.healthy,
            full: status.full.clone(),
            // A server that is out of contact with a quorum reports 0, which means no leader.
            leader: status.leader.filter(|_| has_quorum_contact).unwrap_or(0),
            flush: self.flushes.mean(&status.flushes),
            disk_busy: status.disk_busy,
            distant: status.distant.clone(),
            disk_bytes,
            disk_free,
            next_key: cluster_keys
                .as_ref()
                .and_then(|cluster_keys| Some(cluster_keys.next.as_ref()?.id)),
        };
        Ok(View {
            leader: own.leader,
            term: status.term,
            alarms: view::alarms(&members, &own),
            members,
            snapshots: last_backup::all(&snapshot),
            key: cluster_keys.map_or_else(
                || self.store().encryption_status().key,
                |cluster_keys| cluster_keys.current.id,
            ),
        })
    }

    /// The total and free bytes of the data directory's file system, or zeros if they cannot be read.
    fn disk(&self) -> (u64, u64) {
        let Ok(stats) = caravel_host::blocking(|| nix::sys::statvfs::statvfs(&self.data_dir))
        else {
            return (0, 0);
        };
        let block = stats.fragment_size();
        (
            stats.blocks().saturating_mul(block),
            stats.blocks_available().saturating_mul(block),
        )
    }
}

fn now_seconds() -> u64 {
    caravel_api::time::now().as_second().unsigned_abs()
}

/// The Unix time in milliseconds by the machine's own clock, even if the server knows that this
/// clock is wrong. `caravel doctor` uses the value to check the clock.
fn now_ms() -> u64 {
    u64::try_from(caravel_api::time::now_micro().as_millisecond()).unwrap_or(0)
}

fn latency(counted: &Counted) -> Latency {
    Latency {
        count: counted.count,
        p50_seconds: counted.quantile(0.5),
        p99_seconds: counted.quantile(0.99),
        mean_seconds: match counted.count {
            0 => 0.0,
            count => counted.sum.as_secs_f64() / count as f64,
        },
    }
}

fn grpc_status(error: &MembershipError) -> Status {
    let text = error.to_string();
    match error {
        MembershipError::NotLeader | MembershipError::Unreached(_) => Status::unavailable(text),
        MembershipError::Refused(_) | MembershipError::Roster(_) => {
            Status::failed_precondition(text)
        }
        MembershipError::Unsettled(_) => Status::aborted(text),
    }
}

/// The state of one watch of cluster events.
struct EventWatch {
    service: ClusterService,
    /// The view from the previous poll.
    last: View,
    /// The events that have not been sent yet.
    waiting: VecDeque<WatchEventsResponse>,
    tick: tokio::time::Interval,
    _permit: tokio::sync::OwnedSemaphorePermit,
}

impl EventWatch {
    /// The next event, or the error that ends the stream.
    async fn next(mut self) -> Option<(Result<WatchEventsResponse, Status>, Self)> {
        let stop = self.service.stop.clone();
        loop {
            if let Some(event) = self.waiting.pop_front() {
                return Some((Ok(event), self));
            }
            if stop.run_until_cancelled(self.tick.tick()).await.is_none() {
                let message = "this server is shutting down; watch another server";
                return Some((Err(Status::unavailable(message)), self));
            }
            let replication = self.service.replication().await;
            let current = match self.service.view(&replication) {
                Ok(view) => view,
                Err(status) => return Some((Err(status), self)),
            };
            let unix_ms = now_ms();
            let events = events::between(&self.last, &current).into_iter();
            self.waiting.extend(events.map(|event| WatchEventsResponse {
                unix_ms,
                event: Some(event),
            }));
            self.last = current;
        }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn members(
        &self,
        _: Request<MembersRequest>,
    ) -> Result<Response<MembersResponse>, Status> {
        let view = self.view(&self.replication().await)?;
        Ok(Response::new(MembersResponse {
            cluster: format!("{:032x}", self.store().identity().cluster),
            leader: view.leader,
            term: view.term,
            members: view.members,
            // The cluster's feature level, which is the version of the Raft log's formats.
            level: self.store().level().0,
            shared_flags: self.shared_flags.clone(),
            inherits_settings: crate::config::settings::Record::load(&self.store().snapshot())
                .is_ok_and(|record| record.values.is_some()),
            shared_url: self.shared_url.clone().unwrap_or_default(),
        }))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let id = request.into_inner().id;
        self.membership
            .remove(id)
            .await
            .map_err(|error| grpc_status(&error))?;
        Ok(Response::new(RemoveMemberResponse {}))
    }

    async fn promote_member(
        &self,
        request: Request<PromoteMemberRequest>,
    ) -> Result<Response<PromoteMemberResponse>, Status> {
        let id = request.into_inner().id;
        self.membership
            .promote(id)
            .await
            .map_err(|error| grpc_status(&error))?;
        Ok(Response::new(PromoteMemberResponse {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let to = request.into_inner().to;
        // If `to` is 0, the reachable voter with the longest log becomes the leader.
        let leader = self.membership.lead((to != 0).then_some(to)).await;
        let leader = leader.map_err(|error| grpc_status(&error))?;
        Ok(Response::new(TransferLeadershipResponse { leader }))
    }

    type SaveSnapshotStream = BoxStream<'static, Result<SaveSnapshotResponse, Status>>;

    async fn save_snapshot(
        &self,
        _: Request<SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        let saving = self.snapshots.save(self.store().clone(), now_seconds());
        saving.await.map(Response::new)
    }

    async fn health(&self, _: Request<HealthRequest>) -> Result<Response<HealthResponse>, Status> {
        let replicas = self.replication().await;
        let view = self.view(&replicas)?;
        let status = self.store().status();
        let voters = u32::try_from(status.voters.len()).unwrap_or(u32::MAX);
        let (disk_bytes, disk_free_bytes) = self.disk();
        Ok(Response::new(HealthResponse {
            id: status.node_id,
            name: self.name.clone(),
            leads: status.leads,
            leader: view.leader,
            term: status.term,
            voters,
            quorum: voters / 2 + 1,
            revision: status.revision.0,
            objects: status.objects as u64,
            last_log: status.last_log,
            applied: status.applied,
            log_bytes: status.log_bytes,
            alarms: view.alarms,
            replicas,
            flush: Some(latency(&status.flushes)),
            commit: Some(latency(&status.commits)),
            unix_ms: now_ms(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            disk_bytes,
            disk_free_bytes,
            last_snapshot: view.snapshots.into_iter().max_by_key(|saved| saved.created),
            level: status.level.0,
            // The highest feature level that this server supports.
            supports: status.supports.0,
        }))
    }

    async fn diagnose(
        &self,
        _: Request<DiagnoseRequest>,
    ) -> Result<Response<DiagnoseResponse>, Status> {
        self.doctor.diagnose().await.map(Response::new)
    }

    type WatchEventsStream = BoxStream<'static, Result<WatchEventsResponse, Status>>;

    async fn watch_events(
        &self,
        _: Request<WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        let permit = self.watches.clone().try_acquire_owned();
        let permit = permit.map_err(|_| {
            Status::resource_exhausted(format!("{MAX_WATCHES} watches of events are open already"))
        })?;
        let first = self.view(&self.replication().await)?;
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let began = WatchEventsResponse {
            unix_ms: now_ms(),
            event: Some(events::began(&first)),
        };
        let watching = EventWatch {
            service: self.clone(),
            last: first,
            waiting: VecDeque::from([began]),
            tick,
            _permit: permit,
        };
        Ok(Response::new(
            stream::unfold(watching, EventWatch::next).boxed(),
        ))
    }

    async fn rotate_keys(
        &self,
        _: Request<RotateKeysRequest>,
    ) -> Result<Response<RotateKeysResponse>, Status> {
        match rotation::begin(self.store()).await {
            Ok(key) => {
                tracing::info!(key, "distributing a new encryption key");
                Ok(Response::new(RotateKeysResponse { key }))
            }
            Err(error @ rotation::BeginError::UnderWay(_)) => {
                Err(Status::failed_precondition(error.to_string()))
            }
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn rotate_ca(
        &self,
        _: Request<RotateCaRequest>,
    ) -> Result<Response<RotateCaResponse>, Status> {
        authority::rotation::start(&self.membership).await?;
        Ok(Response::new(RotateCaResponse {}))
    }

    async fn finish_ca_rotation(
        &self,
        request: Request<FinishCaRotationRequest>,
    ) -> Result<Response<FinishCaRotationResponse>, Status> {
        let peer = request.extensions().get::<caravel_apiserver::Peer>();
        let caller = peer
            .map(|peer| peer.certificates.clone())
            .unwrap_or_default();
        authority::rotation::finish(&self.membership, &caller, request.get_ref().force).await?;
        Ok(Response::new(FinishCaRotationResponse {}))
    }

    async fn rotate_token_key(
        &self,
        request: Request<RotateTokenKeyRequest>,
    ) -> Result<Response<RotateTokenKeyResponse>, Status> {
        authority::token_key::rotate(&self.membership, request.into_inner()).await?;
        Ok(Response::new(RotateTokenKeyResponse {}))
    }

    async fn revoke_node(
        &self,
        request: Request<RevokeNodeRequest>,
    ) -> Result<Response<RevokeNodeResponse>, Status> {
        let token = self.server_token.as_ref();
        let response = revocation::revoke(&self.membership, request.get_ref(), token).await?;
        Ok(Response::new(response))
    }

    async fn ca_status(
        &self,
        _: Request<CaStatusRequest>,
    ) -> Result<Response<CaStatusResponse>, Status> {
        let status = authority::rotation::status(&self.membership).await?;
        Ok(Response::new(status))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let tokens = Tokens::of(&request)?;
        Ok(Response::new(tokens.create(request.get_ref()).await?))
    }

    async fn list_join_tokens(
        &self,
        request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        let tokens = Tokens::of(&request)?.list().await?;
        Ok(Response::new(ListJoinTokensResponse { tokens }))
    }

    async fn delete_join_token(
        &self,
        request: Request<DeleteJoinTokenRequest>,
    ) -> Result<Response<DeleteJoinTokenResponse>, Status> {
        Tokens::of(&request)?.delete(&request.get_ref().id).await?;
        Ok(Response::new(DeleteJoinTokenResponse {}))
    }

    /// Reports on encryption at rest, which the protocol calls *sealing*: the cluster's current
    /// key, the key that a rotation is distributing (or 0), and the keys of each member.
    async fn sealing(
        &self,
        _: Request<SealingRequest>,
    ) -> Result<Response<SealingResponse>, Status> {
        // The replication progress is not needed here.
        let view = self.view(&[])?;
        let cluster_keys = rotation::cluster_keys(&self.store().snapshot())
            .map_err(|error| Status::internal(error.to_string()))?;
        let next = cluster_keys.and_then(|(cluster_keys, _)| Some(cluster_keys.next?.id));
        let replicas = self.store().members().list();
        let requests = replicas.into_iter().map(|replica| {
            let name = view
                .members
                .iter()
                .find(|member| member.id == replica.id)
                .map_or_else(String::new, |member| member.name.clone());
            self.encryption_of(replica.id, replica.address, name)
        });
        Ok(Response::new(SealingResponse {
            key: view.key,
            next: next.unwrap_or(0),
            members: join_all(requests).await,
        }))
    }
}

impl ClusterService {
    /// The state of one member's encryption keys. `key` is the ID of the key in use, and `holds`
    /// lists the IDs of all keys that the member has.
    async fn encryption_of(&self, id: u64, address: String, name: String) -> MemberSealing {
        if id == self.store().identity().node {
            let encryption = self.store().encryption_status();
            return MemberSealing {
                id,
                name,
                reached: true,
                key: encryption.key,
                resealing: encryption.is_reencrypting(),
                holds: encryption.holds,
            };
        }
        let target = Target { id, address };
        match self.membership.transport().observe(&target).await {
            Ok(status) => MemberSealing {
                id,
                name,
                reached: true,
                key: status.key,
                holds: status.holds,
                resealing: status.resealing,
            },
            Err(_) => MemberSealing {
                id,
                name,
                ..MemberSealing::default()
            },
        }
    }
}
