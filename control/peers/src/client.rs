//! The client side of the protocol between servers: gRPC over mutual TLS. There are two connections
//! to each server, called *lanes*. `Lane::Bulk` carries log entries and snapshots, and
//! `Lane::Urgent` carries everything else, so that a heartbeat never waits behind bulk data.
//!
//! Until [`GrpcTransport::speak_as`] is called, this server has no certificate, and every call
//! fails.

use crate::call::{forward_error, malformed, refuses, rpc_error, streaming_error, timeout_status};
use crate::commits::coalesce_commits;
use crate::connections::{CONNECT_TIMEOUT, Connection, Connections, Lane, PING_INTERVAL};
use crate::reports::PeerReports;
use crate::{Caller, PeerTls};
use async_trait::async_trait;
use bytes::Bytes;
use caravel_host::{DedicatedThread, blocking};
use caravel_rpc::peer::v1::peer_client::PeerClient;
use caravel_rpc::peer::v1::{
    AdmitRequest, AdmitResponse, ChangeRequest, ChangeResponse, Frame, HoldKeyRequest, KeysRequest,
    ObserveRequest, ObserveResponse, ReadIndexRequest, SnapshotPart, SnapshotProgressRequest,
    StateRequest, snapshot_part,
};
use caravel_store::wire::{self, SnapshotHead, Wire};
use caravel_store::{
    AppendResponse, Appended, Assembly, Batch, ForwardError, Identity, Image, LogId, Outcomes,
    Received, Target, TransferError, Transport, TypeConfig,
};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// The timeout for forwarding a write or a read-index request to the leader, and for transferring
/// encryption keys.
const FORWARD_WITHIN: Duration = Duration::from_secs(10);
/// The timeout of a status request, for which a user may be waiting.
const OBSERVE_WITHIN: Duration = Duration::from_secs(2);
/// The timeout of a membership change, which may wait until a learner has caught up.
const CHANGE_WITHIN: Duration = Duration::from_secs(90);
/// The maximum size of a gRPC message. It is large enough for the largest batch of writes, plus
/// framing.
pub(crate) const MAX_MESSAGE: usize = 72 << 20;
const _: () = assert!(caravel_store::MAX_TRANSACTION + (8 << 20) <= MAX_MESSAGE);
/// How many times one snapshot transfer is resumed after its connection broke.
const MAX_RESUMES: usize = 5;

/// The identity that this server presents to its peers.
struct LocalIdentity {
    caller: Caller,
    tls: PeerTls,
}

/// Sends Raft's RPCs and the cluster's management calls to other servers.
#[derive(Default)]
pub struct GrpcTransport {
    me: Mutex<Option<Arc<LocalIdentity>>>,
    pub(crate) connections: Connections,
    /// The facts that the peers' responses have revealed: whose disk is full, who refuses this server's
    /// calls, and whether this server was removed from the cluster.
    reports: Arc<PeerReports>,
    /// The runtime for the connections to and from peers. If it is `None`, each connection runs on
    /// the runtime of its first caller.
    runtime: Option<Handle>,
}

impl GrpcTransport {
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Creates a transport whose connections run on Raft's thread, whichever thread makes a call.
    /// The listener for incoming peer connections runs on that thread too.
    #[must_use]
    pub fn on(thread: &DedicatedThread) -> Arc<Self> {
        Arc::new(Self {
            runtime: Some(thread.handle().clone()),
            ..Self::default()
        })
    }

    /// Tasks and sockets that are created while the guard lives belong to this transport's thread.
    pub(crate) fn enter(&self) -> Option<EnterGuard<'_>> {
        self.runtime.as_ref().map(Handle::enter)
    }

    /// Sets the identity and the certificate that this server presents, and drops the open connections.
    pub fn speak_as(&self, identity: Identity, tls: PeerTls) {
        let caller = Caller {
            cluster: identity.cluster,
            from: identity.node,
            incarnation: identity.incarnation,
            // `client` fills in the receiver for each call.
            to: 0,
        };
        let mut me = self.me.lock();
        *me = Some(Arc::new(LocalIdentity { caller, tls }));
        self.connections.clear();
    }

    /// This server's certificate, and the CAs that it trusts.
    #[must_use]
    pub fn tls(&self) -> Option<PeerTls> {
        self.me.lock().as_ref().map(|me| me.tls.clone())
    }

    /// The hashes of the trusted CAs, starting with the one that signed this server's certificate.
    #[must_use]
    pub fn trusted_cas(&self) -> Vec<String> {
        let hashes = |tls: PeerTls| caravel_auth::certificate::hashes(&tls.ca);
        self.tls().map(hashes).unwrap_or_default()
    }

    /// Becomes true when a peer says that this server was removed from the cluster.
    #[must_use]
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.reports.removed()
    }

    /// Returns a gRPC client for `to`, the identity to send with each request, and the pooled
    /// connection, on which the caller records responses and timeouts.
    fn client(
        &self,
        to: &Target,
        lane: Lane,
    ) -> Result<(PeerClient<Channel>, Caller, Connection), Status> {
        // The lock is held until the connection is stored, so that no connection is kept with a
        // certificate that `speak_as` has just replaced.
        let me = self.me.lock();
        let me = me
            .as_ref()
            .ok_or_else(|| Status::unavailable("this server has no certificate yet"))?;
        let caller = Caller {
            to: to.id,
            ..me.caller
        };
        let _runtime = self.enter();
        let connection = self.connections.to(to, lane, &me.tls)?;
        let client = PeerClient::new(connection.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        Ok((client, caller, connection))
    }

    /// Records that a call on `connection` timed out, and returns the status for that call.
    fn timed_out(&self, connection: &Connection) -> Status {
        self.connections.record_timeout(connection);
        timeout_status()
    }

    /// Makes a unary call with the timeout `within`. `invoke` selects the gRPC method.
    pub(crate) async fn call<Q, A, F>(
        &self,
        to: &Target,
        lane: Lane,
        within: Duration,
        request: Q,
        invoke: impl FnOnce(PeerClient<Channel>, Request<Q>) -> F,
    ) -> Result<A, Status>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let (client, caller, connection) = self.client(to, lane)?;
        let mut request = Request::new(request);
        caller.add_metadata(&mut request);
        match timeout(within, invoke(client, request)).await {
            Ok(Ok(response)) => {
                connection.record_response();
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                self.reports.record_if_removed(&status);
                Err(status)
            }
            Err(_) => Err(self.timed_out(&connection)),
        }
    }

    /// Makes a call whose request and response are Raft messages, each encoded in a `Frame`. A
    /// response's flag `full` says that the peer's disk is full. The flag is unused in requests.
    async fn call_raft<Q: Wire, A: Wire, F>(
        &self,
        to: &Target,
        within: Duration,
        request: &Q,
        invoke: impl FnOnce(PeerClient<Channel>, Request<Frame>) -> F,
    ) -> Result<A, Status>
    where
        F: Future<Output = Result<Response<Frame>, Status>>,
    {
        let frame = Frame {
            body: wire::encode(request),
            full: false,
        };
        let response = self
            .call(to, Lane::Urgent, within, frame, invoke)
            .await
            .inspect_err(|status| self.reports.record_if_refused(to.id, status))?;
        self.reports.record_response(to.id, response.full);
        wire::decode(&response.body).map_err(|error| malformed(&error))
    }

    /// Fetches the keys for encryption at rest from `to`, and the ID of the current key. An ID of 0
    /// means that the key with the highest ID is current.
    ///
    /// # Errors
    /// The status of the failed call.
    pub async fn keys(&self, to: &Target) -> Result<(BTreeMap<u32, [u8; 32]>, u32), Status> {
        let response = self
            .call(
                to,
                Lane::Urgent,
                FORWARD_WITHIN,
                KeysRequest {},
                |mut client, request| async move { client.keys(request).await },
            )
            .await?;
        let current = response.current;
        let keys = response.keys.into_iter().map(|(id, key)| {
            let key: [u8; 32] = key
                .try_into()
                .map_err(|_| Status::internal("a key must be 32 bytes long"))?;
            Ok((id, key))
        });
        Ok((keys.collect::<Result<_, Status>>()?, current))
    }

    /// Sends an encryption key to `to`, and returns once that server has stored the key durably.
    ///
    /// # Errors
    /// The status of the failed call. FAILED_PRECONDITION means that the peer has a different key with this ID.
    pub async fn hold_key(&self, to: &Target, id: u32, key: [u8; 32]) -> Result<(), Status> {
        let request = HoldKeyRequest {
            id,
            key: key.to_vec(),
        };
        self.call(
            to,
            Lane::Urgent,
            FORWARD_WITHIN,
            request,
            |mut client, request| async move { client.hold_key(request).await },
        )
        .await
        .map(|_| ())
    }

    /// Fetches the status of `to`. A leader also reports the progress of its followers.
    ///
    /// # Errors
    /// The status of the failed call.
    pub async fn observe(&self, to: &Target) -> Result<ObserveResponse, Status> {
        self.call(
            to,
            Lane::Urgent,
            OBSERVE_WITHIN,
            ObserveRequest::default(),
            |mut client, request| async move { client.observe(request).await },
        )
        .await
    }

    /// Asks `to` to admit a server to the cluster.
    ///
    /// # Errors
    /// The status of the failed call.
    pub async fn admit(&self, to: &Target, request: AdmitRequest) -> Result<AdmitResponse, Status> {
        self.call(
            to,
            Lane::Urgent,
            CHANGE_WITHIN,
            request,
            |mut client, request| async move { client.admit(request).await },
        )
        .await
    }

    /// Asks the leader `to` to change the membership.
    ///
    /// # Errors
    /// The status of the failed call.
    pub async fn change(
        &self,
        to: &Target,
        request: ChangeRequest,
    ) -> Result<ChangeResponse, Status> {
        self.call(
            to,
            Lane::Urgent,
            CHANGE_WITHIN,
            request,
            |mut client, request| async move { client.change(request).await },
        )
        .await
    }

    /// Downloads a snapshot of the state of `to`, to replace this server's unreadable objects. The
    /// snapshot arrives as `Begin` with its metadata, any number of `Frame`s, and `End`.
    pub async fn state(&self, to: &Target) -> Result<Received, Status> {
        let (mut client, caller, connection) = self.client(to, Lane::Bulk)?;
        let mut request = Request::new(StateRequest {});
        caller.add_metadata(&mut request);
        let started = timeout(CHANGE_WITHIN, client.state(request).boxed()).await;
        let mut parts = started
            .unwrap_or_else(|_| Err(self.timed_out(&connection)))?
            .into_inner();
        let mut meta = None;
        let mut assembly = Assembly::new();
        let damaged = |error: TransferError| Status::data_loss(error.to_string());
        loop {
            let part = timeout(CHANGE_WITHIN, parts.message()).await;
            let part = part.unwrap_or_else(|_| Err(self.timed_out(&connection)))?;
            match part.and_then(|part| part.part) {
                Some(snapshot_part::Part::Begin(begin)) => {
                    let head: SnapshotHead =
                        wire::decode(&begin.head).map_err(|error| malformed(&error))?;
                    meta = Some(head.meta);
                }
                Some(snapshot_part::Part::Frame(frame)) => {
                    blocking(|| assembly.push(&frame)).map_err(damaged)?;
                }
                Some(snapshot_part::Part::End(_)) => break,
                None => return Err(Status::aborted("the state transfer was interrupted")),
            }
        }
        let meta = meta.ok_or_else(|| Status::data_loss("the state transfer has no header"))?;
        let image = blocking(|| assembly.finish()).map_err(damaged)?;
        Ok(Received { meta, image })
    }

    /// Returns the number of frames that `to` has received of the snapshot with this transfer ID.
    async fn frames_received(&self, to: &Target, transfer: &[u8]) -> Result<u64, Status> {
        let request = SnapshotProgressRequest {
            transfer: transfer.to_vec(),
        };
        let response = self
            .call(
                to,
                Lane::Urgent,
                CONNECT_TIMEOUT,
                request,
                |mut client, request| async move { client.snapshot_progress(request).await },
            )
            .await?;
        Ok(response.frames)
    }

    /// Sends a snapshot, and resumes the transfer, which has a random ID, if its connection breaks.
    /// If the peer has 5 of 10 frames, the retry is `Begin(from: 5)`, frames 5 to 9, and `End(10)`.
    async fn send_snapshot(
        &self,
        to: &Target,
        head: &SnapshotHead,
        image: &Image,
        within: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, Status> {
        let transfer: [u8; 16] = caravel_host::random::value();
        let mut from = 0;
        let mut resumes = 0;
        loop {
            let parts = parts(&transfer, head, image.frames(), from);
            let (mut client, caller, connection) = self.client(to, Lane::Bulk)?;
            let mut request = Request::new(parts);
            caller.add_metadata(&mut request);
            let sent = timeout(within, client.snapshot(request).boxed()).await;
            match sent
                .unwrap_or_else(|_| Err(self.timed_out(&connection)))
                .map(Response::into_inner)
            {
                Ok(frame) => return wire::decode(&frame.body).map_err(|error| malformed(&error)),
                Err(status) if resumes == MAX_RESUMES || is_rejected(&status) => {
                    return Err(status);
                }
                Err(status) => {
                    resumes += 1;
                    // Wait briefly, and then ask the peer at which frame to resume.
                    tokio::time::sleep(PING_INTERVAL).await;
                    from = self
                        .frames_received(to, &transfer)
                        .await
                        .map_err(|_| status.clone())?;
                    tracing::info!(to = to.id, from, %status, "resuming an interrupted snapshot transfer");
                }
            }
        }
    }
}

/// Whether the peer itself rejected the snapshot, so that resuming the transfer would not help.
fn is_rejected(status: &Status) -> bool {
    let invalid_snapshot_codes = [Code::DataLoss, Code::InvalidArgument];
    refuses(status) || invalid_snapshot_codes.contains(&status.code())
}

type Parts = BoxStream<'static, SnapshotPart>;

/// Returns the messages of a snapshot transfer: a header, the frames, and the total number of
/// frames. The first `from` frames are skipped.
pub(crate) fn parts(
    transfer: &[u8],
    head: &SnapshotHead,
    frames: impl Iterator<Item = Bytes> + Send + 'static,
    from: u64,
) -> Parts {
    let part = |part| SnapshotPart { part: Some(part) };
    let begin = snapshot_part::Begin {
        transfer: transfer.to_vec(),
        head: wire::encode(head),
        from,
    };
    let mut count = 0;
    let mut frames = frames;
    let mut has_sent_end = false;
    // Skipped frames are still generated and counted, because `End` has the total.
    let rest = std::iter::from_fn(move || {
        loop {
            match blocking(|| frames.next()) {
                Some(frame) => {
                    count += 1;
                    if count > from {
                        return Some(part(snapshot_part::Part::Frame(frame.to_vec())));
                    }
                }
                None if has_sent_end => return None,
                None => {
                    has_sent_end = true;
                    return Some(part(snapshot_part::Part::End(count)));
                }
            }
        }
    });
    stream::iter(std::iter::once(part(snapshot_part::Part::Begin(begin))).chain(rest)).boxed()
}

#[async_trait]
impl Transport for GrpcTransport {
    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        self.call_raft(
            to,
            option.hard_ttl(),
            &request,
            |mut client, request| async move { client.append(request).await },
        )
        .await
        .map_err(rpc_error)
    }

    /// This transport pipelines appends over a stream.
    fn streams(&self) -> bool {
        true
    }

    /// Returns the IDs of the peers whose disk is full.
    fn replicas_with_full_disk(&self) -> BTreeSet<u64> {
        self.reports.full()
    }

    async fn appends(
        &self,
        to: &Target,
        requests: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        option: RPCOption,
    ) -> Result<Appended, RPCError<TypeConfig>> {
        // Leave out each empty append that the next request supersedes.
        let frames = coalesce_commits(requests).map(|request| Frame {
            body: wire::encode(&request),
            full: false,
        });
        let (mut client, caller, connection) = self.client(to, Lane::Bulk).map_err(rpc_error)?;
        let mut request = Request::new(frames.boxed());
        caller.add_metadata(&mut request);
        let begun = timeout(option.hard_ttl(), client.appends(request).boxed()).await;
        let responses = begun
            .unwrap_or_else(|_| Err(self.timed_out(&connection)))
            .map_err(|status| {
                self.reports.record_if_removed(&status);
                self.reports.record_if_refused(to.id, &status);
                rpc_error(status)
            })?;
        connection.record_response();
        // The peer ends this stream after the last request, or after it has rejected one.
        let (reports, id) = (self.reports.clone(), to.id);
        let read = responses.into_inner().map(move |response| {
            let frame = response.map_err(rpc_error)?;
            reports.record_response(id, frame.full);
            wire::decode::<AppendResult<TypeConfig>>(&frame.body)
                .map_err(|error| rpc_error(malformed(&error)))
        });
        Ok(read.boxed())
    }

    async fn vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call_raft(
            to,
            option.hard_ttl(),
            &request,
            |mut client, request| async move { client.vote(request).await },
        )
        .await
        .map_err(rpc_error)
    }

    async fn pre_vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call_raft(
            to,
            option.hard_ttl(),
            &request,
            |mut client, request| async move { client.pre_vote(request).await },
        )
        .await
        .map_err(rpc_error)
    }

    async fn snapshot(
        &self,
        to: &Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let head = SnapshotHead {
            vote,
            meta: snapshot.meta,
        };
        tracing::info!(to = to.id, "sending a snapshot");
        self.send_snapshot(to, &head, &snapshot.snapshot, option.hard_ttl())
            .await
            .map_err(streaming_error)
    }

    async fn transfer_leader(
        &self,
        to: &Target,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call_raft(
            to,
            option.hard_ttl(),
            &request,
            |mut client, request| async move { client.transfer_leader(request).await },
        )
        .await
        .map_err(rpc_error)
    }

    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError> {
        self.call_raft(
            to,
            FORWARD_WITHIN,
            &batch,
            |mut client, request| async move { client.propose(request).await },
        )
        .await
        .map_err(|status| forward_error(&status))
    }

    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError> {
        let response = self
            .call(
                to,
                Lane::Urgent,
                FORWARD_WITHIN,
                ReadIndexRequest {},
                |mut client, request| async move { client.read_index(request).await },
            )
            .await
            .map_err(|status| forward_error(&status))?;
        // `NotDelivered` means that the request had no effect.
        wire::decode(&response.body).map_err(|_| ForwardError::NotDelivered)
    }
}
