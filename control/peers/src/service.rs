//! The gRPC service that a cluster's servers call on each other: Raft's RPCs, forwarded writes,
//! encryption keys and membership changes. It authenticates each call, and passes it to this
//! server's Raft replica.
//!
//! A `Frame` is a gRPC message that wraps one encoded Raft message.

use crate::Caller;
use crate::call::{malformed, stopped};
use crate::client::{MAX_MESSAGE, parts};
use crate::incoming::{Incoming, PartError, Transfer};
use crate::leader_stream::LeaderStreams;
use crate::membership::{Membership, MembershipError};
use crate::roster::{self, Member};
use caravel_rpc::peer::v1::change_request::Change;
use caravel_rpc::peer::v1::peer_server::{Peer as PeerRpc, PeerServer};
use caravel_rpc::peer::v1::{
    AdmitRequest, AdmitResponse, ChangeRequest, ChangeResponse, Frame, HoldKeyRequest,
    HoldKeyResponse, KeysRequest, KeysResponse, ObserveRequest, ObserveResponse, ReadIndexRequest,
    RetiredKeysRequest, RetiredKeysResponse, SnapshotPart, SnapshotProgressRequest,
    SnapshotProgressResponse, StateRequest, observe_response, snapshot_part::Part,
};
use caravel_store::wire::{self, SnapshotHead, Wire};
use caravel_store::{
    Batch, ForwardError, Image, KeyError, Peer, RecordError, TransferError, TypeConfig,
};
use futures::StreamExt as _;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use openraft::alias::SnapshotOf;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// The gRPC service on the peer port.
pub(crate) struct PeerService {
    /// Adds and removes servers, and gives access to the store.
    pub membership: Membership,
    /// This server's own Raft replica.
    pub peer: Peer,
    /// A partly received snapshot, which the leader can resume.
    pub incoming: Arc<Incoming>,
    /// Provides a guard for each stream from the leader. If a guard is dropped before its `end` is
    /// called, the stream broke, and this server checks whether the leader has exited.
    pub leader_streams: LeaderStreams,
}

impl PeerService {
    pub(crate) fn into_server(self) -> PeerServer<Self> {
        PeerServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE)
    }

    /// Authenticates the calling server.
    fn authenticate<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        Caller::check(request, self.membership.store()).inspect_err(|status| {
            tracing::debug!(%status, "a call from another server was refused");
        })
    }

    /// Authenticates a caller that replicates to this server, and detects a rolled-back disk.
    ///
    /// If the disk was rolled back to a time when this server was the only member, the server
    /// elects itself, and its log diverges from the cluster's. The real leader still calls it, but
    /// is not in the old `roster` (the stored list of servers). So a leader without other members
    /// stops when an unknown leader calls.
    fn authenticate_leader<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let caller = self.authenticate(request)?;
        let store = self.membership.store();
        let is_leader = store.leadership().borrow().is_some();
        if is_leader
            && store.members().list().len() == 1
            && matches!(roster::find(&store.snapshot(), caller.from), Ok(None))
        {
            let id = store.identity().node;
            let why = format!(
                "the disk of server {id} was rolled back to before other servers joined. Run `caravel member remove {id}` on another \
                 server, move the data directory away, and join again with --join URL --token TOKEN"
            );
            self.peer.stop(why.clone());
            return Err(Status::failed_precondition(why));
        }
        Ok(caller)
    }

    /// Authenticates a request and decodes its message.
    fn authenticate_and_decode<T: Wire>(&self, request: Request<Frame>) -> Result<T, Status> {
        self.authenticate(&request)?;
        decode(&request.into_inner().body).map_err(|error| malformed(&error))
    }

    /// Encodes a response, which also tells the caller whether this server's disk is full.
    fn encode_response<T: Wire>(&self, message: &T) -> Response<Frame> {
        Response::new(Frame {
            body: wire::encode(message),
            full: self.peer.is_full(),
        })
    }

    /// Receives a snapshot's chunks of data (`Part::Frame`) up to `Part::End`, and returns the
    /// store's state that they encode. An interrupted transfer is kept, to be resumed.
    async fn receive_snapshot(
        &self,
        mut transfer: Transfer,
        mut parts: Streaming<SnapshotPart>,
    ) -> Result<Image, Status> {
        loop {
            match parts.message().await {
                Ok(Some(SnapshotPart {
                    part: Some(Part::Frame(frame)),
                })) => transfer.push(&frame).map_err(|error| {
                    // This release cannot read the snapshot's format, so it cannot catch up.
                    if matches!(error, PartError::Damaged(TransferError::Version)) {
                        self.peer.stop_for_undecodable_message(&error);
                    }
                    part_status(error)
                })?,
                Ok(Some(SnapshotPart {
                    part: Some(Part::End(sent)),
                })) => return transfer.finish(sent).map_err(part_status),
                Ok(Some(_)) => {
                    return Err(Status::invalid_argument("a snapshot part is out of order"));
                }
                Ok(None) => {
                    self.incoming.keep(transfer);
                    return Err(Status::aborted("the snapshot transfer was interrupted"));
                }
                Err(status) => {
                    self.incoming.keep(transfer);
                    return Err(status);
                }
            }
        }
    }
}

fn decode<T: Wire>(body: &[u8]) -> Result<T, RecordError> {
    caravel_host::blocking_if_large(body.len(), || wire::decode(body))
}

/// Decodes a message from the leader. If its format version is unknown to this release, this server
/// halts, because skipping a part of the log or of a snapshot would make its state diverge.
fn decode_from_leader<T: Wire>(peer: &Peer, body: &[u8]) -> Result<T, RecordError> {
    decode(body).inspect_err(|error: &RecordError| {
        if error.is_newer() {
            peer.stop_for_undecodable_message(error);
        }
    })
}

fn part_status(error: PartError) -> Status {
    match error {
        PartError::Gap { .. } => Status::aborted(error.to_string()),
        PartError::Short { .. } | PartError::Damaged(_) => Status::data_loss(error.to_string()),
    }
}

fn membership_status(error: &MembershipError) -> Status {
    match error {
        MembershipError::NotLeader | MembershipError::Unreached(_) => {
            Status::unavailable(error.to_string())
        }
        MembershipError::Refused(_) | MembershipError::Roster(_) => {
            Status::failed_precondition(error.to_string())
        }
        // The outcome of the change is unknown. The calling server says so in its own error
        // message, so only the cause is sent.
        MembershipError::Unsettled(why) => Status::aborted(why.as_str()),
    }
}

#[tonic::async_trait]
impl PeerRpc for PeerService {
    async fn append(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.authenticate_leader(&request)?;
        let request = decode_from_leader(&self.peer, &request.into_inner().body);
        let request = request.map_err(|error| malformed(&error))?;
        let response = self.peer.append(request).await;
        Ok(self.encode_response(&response.map_err(|error| stopped(&error))?))
    }

    type AppendsStream = BoxStream<'static, Result<Frame, Status>>;

    /// The streaming form of `append`. The stream can end in three ways:
    ///
    /// - The leader closes it. That is a normal end.
    /// - This replica rejects some entries. That is a normal end too.
    /// - It breaks, or a message cannot be decoded. The guard `leader_stream` is then dropped
    ///   without a call of `end`, which starts a check of whether the leader has exited.
    async fn appends(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AppendsStream>, Status> {
        let caller = self.authenticate_leader(&request)?;
        let peer = self.peer.clone();
        let leader_stream = Arc::new(self.leader_streams.from(caller.from));
        let guard_for_requests = leader_stream.clone();
        // A broken stream or an undecodable message becomes `None`, at which `take_while` stops.
        // The leader then opens a new stream.
        let requests = request
            .into_inner()
            .map(move |message| {
                let decoded = message
                    .ok()
                    .and_then(|frame| decode_from_leader(&peer, &frame.body).ok());
                if decoded.is_none() {
                    tracing::debug!(from = caller.from, "a replication stream was interrupted");
                }
                decoded
            })
            // This item is reached only if the leader closed the stream and no `None` came before.
            .chain(stream::once(async move {
                guard_for_requests.end();
                None
            }))
            .take_while(|decoded: &Option<AppendEntriesRequest<TypeConfig>>| {
                ready(decoded.is_some())
            })
            .filter_map(ready);
        let peer = self.peer.clone();
        let responses = self.peer.appends(requests).map(move |response| {
            let response = response.map_err(|error| stopped(&error))?;
            if response.is_err() {
                // If this replica rejects the entries, the stream closes, but the leader has not
                // failed.
                leader_stream.end();
            }
            Ok(Frame {
                body: wire::encode(&response),
                full: peer.is_full(),
            })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let request: VoteRequest<TypeConfig> = self.authenticate_and_decode(request)?;
        let response = self.peer.vote(request).await;
        Ok(self.encode_response(&response.map_err(|error| stopped(&error))?))
    }

    async fn pre_vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let request: VoteRequest<TypeConfig> = self.authenticate_and_decode(request)?;
        let response = self.peer.pre_vote(request).await;
        Ok(self.encode_response(&response.map_err(|error| stopped(&error))?))
    }

    async fn snapshot_progress(
        &self,
        request: Request<SnapshotProgressRequest>,
    ) -> Result<Response<SnapshotProgressResponse>, Status> {
        self.authenticate(&request)?;
        let frames = self.incoming.arrived(&request.into_inner().transfer);
        Ok(Response::new(SnapshotProgressResponse { frames }))
    }

    /// Receives and installs a snapshot from the leader. Its first part, `Begin`, names the
    /// transfer and the frame to start at, which is 0 unless the leader resumes a broken transfer.
    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<Frame>, Status> {
        let caller = self.authenticate_leader(&request)?;
        let leader_stream = self.leader_streams.from(caller.from);
        let mut parts = request.into_inner();
        let Some(SnapshotPart {
            part: Some(Part::Begin(begin)),
        }) = parts.message().await?
        else {
            return Err(Status::invalid_argument(
                "a snapshot must begin with its header",
            ));
        };
        let head = decode_from_leader(&self.peer, &begin.head);
        let head: SnapshotHead = head.map_err(|error| malformed(&error))?;
        let current = self.membership.store().snapshot();
        let transfer = self
            .incoming
            .begin(&begin.transfer, begin.from, &current)
            .map_err(part_status)?;
        drop(current);
        tracing::info!(from_frame = begin.from, "receiving a snapshot");
        let image = self.receive_snapshot(transfer, parts).await?;
        let snapshot = SnapshotOf::<TypeConfig, Image> {
            meta: head.meta,
            snapshot: image,
        };
        let response = self.peer.snapshot(head.vote, snapshot).await;
        leader_stream.end();
        tracing::info!("a snapshot was installed");
        Ok(self.encode_response(&response.map_err(|error| stopped(&error))?))
    }

    type StateStream = BoxStream<'static, Result<SnapshotPart, Status>>;

    /// Streams a snapshot of this server's store to a server that has lost its objects.
    async fn state(
        &self,
        request: Request<StateRequest>,
    ) -> Result<Response<Self::StateStream>, Status> {
        let caller = self.authenticate(&request)?;
        let state = self.peer.state().await.map_err(|error| stopped(&error))?;
        let Some((head, image)) = state else {
            return Err(Status::unavailable("this server has no state itself"));
        };
        tracing::warn!(
            to = caller.from,
            "sending this server's objects to a server that lost its own"
        );
        Ok(Response::new(
            parts(&[], &head, image.frames(), 0).map(Ok).boxed(),
        ))
    }

    async fn transfer_leader(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let request: TransferLeaderRequest<TypeConfig> = self.authenticate_and_decode(request)?;
        let response = self.peer.transfer_leader(request).await;
        Ok(self.encode_response(&response.map_err(|error| stopped(&error))?))
    }

    async fn propose(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let batch: Batch = self.authenticate_and_decode(request)?;
        match self.peer.propose(batch).await {
            Ok(outcomes) => Ok(self.encode_response(&outcomes)),
            // `NotDelivered` means that the write had no effect.
            Err(ForwardError::NotDelivered) => {
                Err(Status::unavailable("this server is not the leader"))
            }
            Err(ForwardError::Unknown) => Err(Status::aborted("the outcome is unknown")),
            Err(ForwardError::Full(why)) => Err(Status::resource_exhausted(why)),
        }
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<Frame>, Status> {
        self.authenticate(&request)?;
        match self.peer.read_index().await {
            Ok(index) => Ok(self.encode_response(&index)),
            Err(_) => Err(Status::unavailable("this server is not the leader")),
        }
    }

    async fn keys(&self, request: Request<KeysRequest>) -> Result<Response<KeysResponse>, Status> {
        let caller = self.authenticate(&request)?;
        let (keys, current) = self.membership.store().keys();
        tracing::info!(to = caller.from, "sent the key ring to another server");
        let keys = keys.into_iter().map(|(id, key)| (id, key.to_vec()));
        Ok(Response::new(KeysResponse {
            keys: keys.collect(),
            current,
        }))
    }

    async fn retired_keys(
        &self,
        request: Request<RetiredKeysRequest>,
    ) -> Result<Response<RetiredKeysResponse>, Status> {
        self.authenticate(&request)?;
        crate::retired_keys::serve(self.membership.store())
            .await
            .map(Response::new)
    }

    /// Adds an encryption key to this server's key ring, without using the key yet.
    async fn hold_key(
        &self,
        request: Request<HoldKeyRequest>,
    ) -> Result<Response<HoldKeyResponse>, Status> {
        let caller = self.authenticate(&request)?;
        let HoldKeyRequest { id, key } = request.into_inner();
        let key: [u8; 32] = key
            .try_into()
            .map_err(|_| Status::invalid_argument("a key must be 32 bytes long"))?;
        let store = self.membership.store().clone();
        let held = caravel_host::try_spawn_blocking(move || store.hold_key(id, key)).await;
        match held {
            Ok(Ok(())) => {}
            // A different key already has this ID.
            Ok(Err(error @ KeyError::Other(_))) => {
                return Err(Status::failed_precondition(error.to_string()));
            }
            Ok(Err(error)) => return Err(Status::internal(error.to_string())),
            Err(error) => return Err(Status::internal(error.to_string())),
        }
        tracing::info!(
            from = caller.from,
            key = id,
            "received an encryption key from another server"
        );
        Ok(Response::new(HoldKeyResponse {}))
    }

    /// Records the address that the caller announces, and reports this server's status. The fields
    /// of the response are described in `peer.proto`.
    async fn observe(
        &self,
        request: Request<ObserveRequest>,
    ) -> Result<Response<ObserveResponse>, Status> {
        let caller = self.authenticate(&request)?;
        let store = self.membership.store();
        let address = &request.get_ref().peer_address;
        crate::discovery::announced(store, self.membership.transport(), caller.from, address);
        let (status, encryption) = (store.status(), store.encryption_status());
        // Only the leader reports the progress of the replicas.
        let replicas = if status.leads {
            store.members().list()
        } else {
            Vec::new()
        };
        let replicas = replicas.into_iter();
        Ok(Response::new(ObserveResponse {
            leads: status.leads,
            replicas: replicas
                .map(|replica| observe_response::Replica {
                    id: replica.id,
                    lag: replica.lag(status.last_log),
                    silent_ms: replica.silent_ms(status.led),
                })
                .collect(),
            key: encryption.key,
            resealing: encryption.is_reencrypting(),
            holds: encryption.holds,
            supports: status.supports.0,
            level: status.level.0,
            trusted_cas: self.membership.transport().trusted_cas(),
            follows_token_key: true,
            checks_revocations: true,
            clock_ms: unix_ms(caravel_api::clock::machine()),
            latest_ms: unix_ms(caravel_auth::signing_time::now()),
        }))
    }

    async fn admit(
        &self,
        request: Request<AdmitRequest>,
    ) -> Result<Response<AdmitResponse>, Status> {
        let caller = self.authenticate(&request)?;
        let admit_request = request.into_inner();
        // A request from anyone but the joining server was forwarded. `local()` handles it on this
        // server, so that it is not forwarded again.
        let is_forwarded = admit_request.id != caller.from;
        let member = Member {
            id: admit_request.id,
            name: admit_request.name,
            peer_address: admit_request.peer_address,
            api_url: admit_request.api_url,
            incarnation: admit_request.incarnation,
            removed: false,
            supports: admit_request.supports,
        };
        let admission = if is_forwarded {
            self.membership.local().admit(&member).await
        } else {
            self.membership.admit(member).await
        };
        let admission = admission.map_err(|error| membership_status(&error))?;
        Ok(Response::new(AdmitResponse {
            voter: admission.voter,
        }))
    }

    async fn change(
        &self,
        request: Request<ChangeRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        self.authenticate(&request)?;
        // Only a leadership transfer (`Lead`) names a server in its response.
        const NO_SERVER: u64 = 0;
        let local = self.membership.local();
        let done = match request.into_inner().change {
            Some(Change::Remove(id)) => local.remove(id).await.map(|()| NO_SERVER),
            Some(Change::Promote(id)) => local.promote(id).await.map(|()| NO_SERVER),
            // The leader chooses its successor if the request names none.
            Some(Change::Lead(NO_SERVER)) => local.lead(None).await,
            Some(Change::Lead(id)) => local.lead(Some(id)).await,
            None => {
                return Err(Status::invalid_argument(
                    "the request specifies no membership change",
                ));
            }
        };
        let leader = done.map_err(|error| membership_status(&error))?;
        Ok(Response::new(ChangeResponse { leader }))
    }
}

fn unix_ms(time: std::time::SystemTime) -> Option<u64> {
    let since = time.duration_since(std::time::UNIX_EPOCH);
    since.unwrap_or_default().as_millis().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_store::{Command, Epoch, Level, Raise, Store};
    use openraft::EntryPayload;
    use std::time::Duration;
    use tokio::time::timeout;

    /// The leader runs a later release, and sends an entry of an unknown version.
    #[tokio::test]
    async fn an_entry_of_a_later_release_stops_this_server() {
        let store = Store::memory().await.unwrap();
        let (peer, status) = (store.peer(), store.status());
        let position = store.log_position();
        let (last, vote) = (position.last.unwrap(), position.vote.unwrap());
        // `Raise` moves the cluster to a newer format of log entries. The command is itself encoded
        // as an entry of version 2.
        let raise = Command::Raise(Raise {
            epoch: Epoch { term: 1, node: 2 },
            to: Level(2),
        });
        let request = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: Some(last),
            leader_commit: None,
            entries: vec![openraft::Entry {
                log_id: last,
                payload: EntryPayload::Normal(raise),
            }],
        };
        let mut body = wire::encode(&request);
        assert!(decode_from_leader::<AppendEntriesRequest<TypeConfig>>(&peer, &body).is_ok());
        assert!(store.status().healthy);
        // Find the entry's version byte. It is followed by the log ID (24 bytes), the kind of entry
        // (1), and the command's `epoch` (16) and `to` (4).
        let version = body.len() - (24 + 1 + 16 + 4) - 1;
        assert_eq!(body[version], 2);
        body[version] = 3;
        let refused = decode_from_leader::<AppendEntriesRequest<TypeConfig>>(&peer, &body);
        assert!(matches!(refused, Err(RecordError::Version(3))));
        let why = timeout(Duration::from_secs(5), store.failure()).await;
        let why = why.unwrap();
        assert!(
            why.contains("version 3, which this release does not know"),
            "{why}"
        );
        assert!(!store.status().healthy);
        assert_eq!(store.status().last_log, status.last_log);
    }
}
