//! The Raft transport of a simulated replica. Messages are encoded and decoded, as between real
//! servers. They can be delayed, reordered, duplicated or lost, and links can be cut in one
//! direction or both. There are two mechanisms:
//!
//! - `call` carries one request and its response. A request is duplicated only if Raft must
//!   tolerate receiving it twice. A forwarded client write arrives at most once, as over TCP.
//! - `appends` carries a stream of AppendEntries requests. The stream keeps its order and loses no
//!   single message, but the whole stream can break.
//!
//! A replica's `boot_id` rises at each restart. Messages belong to one boot, so a crashed process
//! can neither send nor respond.
//!
//! `World` is the simulation's shared state. Its `record_*` methods and `check_replicas` feed the
//! checks of Raft's safety.

use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use caravel_store::simulation::Payload;
use caravel_store::wire::{self, SnapshotHead, Wire};
use caravel_store::{
    AppendResponse, Appended, Assembly, Batch, ForwardError, Image, LogId, Outcomes, Peer, Target,
    Transport, TypeConfig, Vote,
};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::AnyError;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::world::World;
use Semantics::{AtMostOnce, Idempotent};
use links::{Delivery, RETRANSMIT};
pub use links::{LinkQuality, Network};

mod links;

/// The timeout for a write or a read that is forwarded to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it takes to learn that a connection is refused.
const REFUSAL_DELAY: Duration = Duration::from_millis(20);
/// A stream to a dead peer breaks after this long without a message, as a gRPC stream does when a
/// keepalive ping gets no response.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// How often a held-back message checks whether its link is still stalled.
const STALL_POLL: Duration = Duration::from_millis(20);
/// The most requests that a stream has in flight.
const MAX_IN_FLIGHT: usize = 128;

/// Waits for `delay`, and then for as long as the link is stalled. A stalled link holds its
/// messages back, whereas a cut link loses them.
async fn travel(world: &World, from: u64, to: u64, delay: Duration) {
    sleep(delay).await;
    while world.network().is_stalled(from, to) {
        sleep(STALL_POLL).await;
    }
}

/// Waits until `bytes` have passed the link to `to`, if its bandwidth is limited. Once the limit is
/// lifted, the remaining bytes pass at once.
async fn transmit(world: &World, to: u64, mut bytes: u64) {
    while bytes > 0 {
        let Some(rate) = world.network().slow.get(&to).copied() else {
            return;
        };
        let part = bytes.min(rate);
        sleep(Duration::from_millis(1000 * part / rate)).await;
        bytes -= part;
    }
}

/// Returns whether a message gets through the link. With `retransmits`, a cut link is retried for
/// four seconds, as TCP would.
async fn gets_through(world: &World, from: u64, to: u64, retransmits: bool) -> bool {
    // The waits between the attempts, as multiples of `RETRANSMIT`.
    for backoff in [1, 2, 4, 8, 5] {
        if !retransmits || world.network().is_open(from, to) {
            break;
        }
        sleep(RETRANSMIT * backoff).await;
    }
    world.network().is_open(from, to)
}

/// The receiving end of a stream. Each message is delivered at its arrival time, and delays the
/// messages behind it.
fn in_order<T: Send + 'static>(messages: mpsc::Receiver<(Instant, T)>) -> BoxStream<'static, T> {
    let arrive = |(at, message)| async move {
        sleep_until(at).await;
        message
    };
    ReceiverStream::new(messages).then(arrive).boxed()
}

/// The reason why a request got no response.
enum NoResponse {
    /// The peer is down or refused the request, which therefore had no effect.
    Refused,
    /// The request may have arrived, or may still arrive.
    Unknown,
}

/// Whether a request may be delivered twice.
#[derive(Clone, Copy, PartialEq)]
enum Semantics {
    Idempotent,
    AtMostOnce,
}

type TransportError = Unreachable<TypeConfig>;

impl From<NoResponse> for TransportError {
    fn from(cause: NoResponse) -> Self {
        Unreachable::new(&AnyError::error(match cause {
            NoResponse::Refused => "connection refused",
            NoResponse::Unknown => "no response in time",
        }))
    }
}

/// The transport of replica `from`, for one of its boots.
pub struct SimTransport {
    pub world: World,
    pub from: u64,
    pub boot_id: u64,
}

impl SimTransport {
    /// Sends `request`, runs `handler` on the peer, and returns its response. `label` names the
    /// request in the trace.
    ///
    /// The network first decides whether the request is lost, delayed or duplicated. A task then
    /// carries each copy to the peer and the response back, while the caller waits for up to
    /// `time_limit`. If the caller's own replica has crashed, the call never returns.
    async fn call<Q, A, F>(
        &self,
        to: u64,
        label: &'static str,
        time_limit: Duration,
        request: &Q,
        semantics: Semantics,
        handler: impl Fn(Peer, Q) -> F + Send + Sync + 'static,
    ) -> Result<A, NoResponse>
    where
        Q: Wire,
        A: Wire,
        F: Future<Output = Result<A, NoResponse>> + Send,
    {
        let (world, from, boot_id) = (&self.world, self.from, self.boot_id);
        let is_idempotent = semantics == Idempotent;
        if !world.is_alive(from, boot_id) {
            // A replica sends its first requests while it is starting, before it counts as alive.
            // Give it time to finish starting. If it is still not alive then, it has crashed.
            sleep(REFUSAL_DELAY).await;
        }
        if !world.is_alive(from, boot_id) {
            return pending().await;
        }
        let bytes: Arc<[u8]> = wire::encode(request).into();
        let delivery = world.network().delivery();
        world.count(|totals| totals.messages += 1);
        let (reply, replied) = oneshot::channel::<Result<Vec<u8>, NoResponse>>();
        let (delay, duplicate_delay) = match delivery {
            Delivery::Lost => {
                world.count(|totals| totals.lost += 1);
                // For Raft's own requests, a loss is simulated as a connection reset, which the
                // sender notices early. A forwarded write waits for its timeout.
                let noticed_after = if is_idempotent {
                    RETRANSMIT
                } else {
                    time_limit
                };
                sleep(noticed_after).await;
                return Err(NoResponse::Unknown);
            }
            Delivery::After(delay, duplicate_delay) => (delay, duplicate_delay),
        };
        let handler = Arc::new(handler);
        let mut deliveries = vec![(delay, Some(reply))];
        if is_idempotent && let Some(duplicate_delay) = duplicate_delay {
            // A duplicate has no `reply` channel, so its response is discarded.
            deliveries.push((duplicate_delay, None));
        }
        for (delay, reply) in deliveries {
            let (world, bytes, handler) = (world.clone(), bytes.clone(), handler.clone());
            tokio::spawn(async move {
                // Three things delay the request: limited bandwidth (`transmit`), the distance
                // between the replicas (`latency`), and the random `delay`. The request is lost if
                // the link stays cut.
                transmit(&world, to, bytes.len() as u64).await;
                let latency = world.network().arrival(from, to) - Instant::now();
                travel(&world, from, to, delay + latency).await;
                if !gets_through(&world, from, to, is_idempotent).await {
                    return world.count(|totals| totals.lost += 1);
                }
                // The request has arrived. A peer that is down refuses the connection.
                let Some((peer, peer_boot_id)) = running_peer(&world, to) else {
                    world.count(|totals| totals.refused_connections += 1);
                    if let Some(reply) = reply {
                        _ = reply.send(Err(NoResponse::Refused));
                    }
                    return;
                };
                if reply.is_none() {
                    world.count(|totals| totals.duplicated += 1);
                }
                world.trace(format_args!("{from}>{to} {label} {}", bytes.len()));
                let Ok(request) = wire::decode::<Q>(&bytes) else {
                    return world.fail(format!("{label} cannot be decoded"));
                };
                let response = handler(peer, request).await;
                world.check_replicas();
                // The response is lost if the peer has crashed meanwhile. Otherwise it travels
                // back, and can be lost or delayed too.
                if !world.is_alive(to, peer_boot_id) {
                    return;
                }
                let delay = match world.network().delivery() {
                    Delivery::Lost => return world.count(|totals| totals.lost += 1),
                    Delivery::After(delay, _) => delay,
                };
                let response = response.map(|response| wire::encode(&response));
                let latency = world.network().arrival(to, from) - Instant::now();
                travel(&world, to, from, delay + latency).await;
                if gets_through(&world, to, from, is_idempotent).await
                    && let Some(reply) = reply
                {
                    _ = reply.send(response);
                }
            });
        }
        let Ok(Ok(response)) = timeout(time_limit, replied).await else {
            return Err(NoResponse::Unknown);
        };
        if !world.is_alive(from, boot_id) {
            return pending().await;
        }
        wire::decode(&response?).map_err(|_| NoResponse::Unknown)
    }

    /// Waits out the random delay of one message of a stream. Returns false if the link is then
    /// cut, which breaks the stream.
    async fn carry(world: &World, from: u64, to: u64) -> bool {
        let delivery = world.network().delivery();
        world.count(|totals| totals.messages += 1);
        let delay = match delivery {
            // TCP retransmits a lost packet, which delays the messages behind it.
            Delivery::Lost => RETRANSMIT,
            Delivery::After(delay, _) => delay,
        };
        travel(world, from, to, delay).await;
        if world.network().is_open(from, to) {
            return true;
        }
        sleep(RETRANSMIT).await;
        false
    }
}

/// Returns replica `id` and its boot ID, unless it is down.
fn running_peer(world: &World, id: u64) -> Option<(Peer, u64)> {
    let peer = world.network().peers.get(&id).cloned();
    let boot_id = world.boot_id(id);
    Some((peer?, boot_id?))
}

/// The error that breaks a stream of appends.
fn broken_stream() -> RPCError<TypeConfig> {
    TransportError::from(NoResponse::Unknown).into()
}

/// Converts the error of a peer whose Raft instance has stopped.
fn stopped<E>(_: E) -> NoResponse {
    NoResponse::Unknown
}

/// The last entry that a follower has stored if it acknowledges `request`.
fn last_log_id(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}

#[async_trait]
impl Transport for SimTransport {
    fn streams(&self) -> bool {
        self.world.network().streams
    }

    async fn append(
        &self,
        to: &Target,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        let (id, world) = (to.id, self.world.clone());
        let handle = move |peer: Peer, request: AppendEntriesRequest<TypeConfig>| {
            let world = world.clone();
            async move {
                let (vote, last) = (request.vote, last_log_id(&request));
                let response = peer.append(request).await.map_err(stopped)?;
                match &response {
                    AppendResponse::Success => world.record_append(id, vote, last),
                    AppendResponse::PartialSuccess(last) => {
                        world.record_append(id, vote, *last);
                    }
                    AppendResponse::Conflict | AppendResponse::HigherVote(_) => {}
                }
                Ok(response)
            }
        };
        let response = self.call(
            id,
            "append",
            option.hard_ttl(),
            &request,
            Idempotent,
            handle,
        );
        Ok(response.await.map_err(TransportError::from)?)
    }

    /// Opens a stream of appends. Two tasks carry its messages, and stamp each with its arrival
    /// time. `in_order` delivers each message at that time.
    ///
    /// ```text
    /// requests  -> first task  -> in_order -> peer
    /// result    <- in_order <- second task <- peer
    /// ```
    ///
    /// Either task breaks the stream by sending an error as a response.
    async fn appends(
        &self,
        to: &Target,
        mut requests: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        _: RPCOption,
    ) -> Result<Appended, RPCError<TypeConfig>> {
        let (world, from, boot_id, id) = (self.world.clone(), self.from, self.boot_id, to.id);
        if !world.is_alive(from, boot_id) {
            return pending().await;
        }
        let Some((peer, peer_boot_id)) = running_peer(&world, id) else {
            world.count(|totals| totals.refused_connections += 1);
            sleep(REFUSAL_DELAY).await;
            return Err(TransportError::from(NoResponse::Refused).into());
        };
        let (request_sender, request_receiver) = mpsc::channel(MAX_IN_FLIGHT);
        let (response_sender, response_receiver) = mpsc::channel(MAX_IN_FLIGHT);
        let (request_world, error_sender) = (world.clone(), response_sender.clone());
        // A response does not name the leader that it acknowledges. So the first task notes the
        // vote of each request, and the second task passes that vote to `record_append`.
        let latest_vote = Arc::new(parking_lot::Mutex::new(None::<Vote>));
        let latest_vote_writer = latest_vote.clone();
        // This task carries the requests to the peer.
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                let bytes = wire::encode(&request);
                transmit(&request_world, id, bytes.len() as u64).await;
                let carried = request_world.is_alive(from, boot_id)
                    && SimTransport::carry(&request_world, from, id).await
                    && request_world.is_alive(id, peer_boot_id);
                if !carried {
                    request_world.trace(format_args!("{from}>{id} appends break"));
                    let _ = error_sender
                        .send((Instant::now(), Err(broken_stream())))
                        .await;
                    return;
                }
                request_world.trace(format_args!("{from}>{id} appends {}", bytes.len()));
                let Ok(request) = wire::decode::<AppendEntriesRequest<TypeConfig>>(&bytes) else {
                    return request_world.fail("an append cannot be decoded".into());
                };
                *latest_vote_writer.lock() = Some(request.vote);
                let at = request_world.network().arrival(from, id);
                if request_sender.send((at, request)).await.is_err() {
                    request_world
                        .trace(format_args!("{from}>{id} appends: the receiver has closed"));
                    return;
                }
            }
        });
        // This task lets the peer handle the requests, and carries its responses back.
        tokio::spawn(async move {
            let mut responses = std::pin::pin!(peer.appends(in_order(request_receiver)));
            loop {
                let next = timeout(KEEPALIVE, responses.next()).await;
                if !world.is_alive(id, peer_boot_id) {
                    let _ = response_sender
                        .send((Instant::now(), Err(broken_stream())))
                        .await;
                    return;
                }
                let response = match next {
                    Ok(Some(response)) => response,
                    Ok(None) => break,
                    // The stream was idle for `KEEPALIVE`. Keep waiting, unless the leader has
                    // dropped the stream.
                    Err(_) if response_sender.is_closed() => return,
                    Err(_) => continue,
                };
                world.check_replicas();
                let Ok(response) = response else {
                    let _ = response_sender
                        .send((Instant::now(), Err(broken_stream())))
                        .await;
                    return;
                };
                if let (Ok(last), Some(vote)) = (&response, *latest_vote.lock()) {
                    world.record_append(id, vote, *last);
                }
                let bytes = wire::encode(&response);
                if !SimTransport::carry(&world, id, from).await || !world.is_alive(from, boot_id) {
                    world.trace(format_args!("{id}>{from} responses break"));
                    let _ = response_sender
                        .send((Instant::now(), Err(broken_stream())))
                        .await;
                    return;
                }
                let Ok(response) = wire::decode::<AppendResult<TypeConfig>>(&bytes) else {
                    return world.fail("a response cannot be decoded".into());
                };
                world.trace(format_args!("{id}>{from} response {response:?}"));
                let at = world.network().arrival(id, from);
                if response_sender.send((at, Ok(response))).await.is_err() {
                    world.trace(format_args!(
                        "{id}>{from} responses: the receiver has closed"
                    ));
                    return;
                }
            }
            world.trace(format_args!("{id}>{from} responses end"));
        });
        Ok(in_order(response_receiver))
    }

    async fn vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let (id, world) = (to.id, self.world.clone());
        let handle = move |peer: Peer, request: VoteRequest<TypeConfig>| {
            let world = world.clone();
            async move {
                let response = peer.vote(request).await.map_err(stopped)?;
                if response.vote_granted {
                    world.record_vote(id, response.vote);
                }
                Ok(response)
            }
        };
        let response = self.call(id, "vote", option.hard_ttl(), &request, Idempotent, handle);
        Ok(response.await.map_err(TransportError::from)?)
    }

    async fn pre_vote(
        &self,
        to: &Target,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let handle =
            |peer: Peer, request| async move { peer.pre_vote(request).await.map_err(stopped) };
        let response = self.call(
            to.id,
            "pre-vote",
            option.hard_ttl(),
            &request,
            Idempotent,
            handle,
        );
        Ok(response.await.map_err(TransportError::from)?)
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
        let frames: Vec<_> = snapshot.snapshot.frames().collect();
        let bytes = frames.iter().map(|frame| frame.len() as u64).sum();
        // The snapshot's data (`frames`) does not go through `call`. Wait as long as the link would
        // take to send the data, and give it to the handler directly. `call` sends only `head`.
        let sent = timeout(option.hard_ttl(), transmit(&self.world, to.id, bytes)).await;
        sent.map_err(|_| TransportError::from(NoResponse::Unknown))?;
        let world = self.world.clone();
        let handle = move |peer: Peer, head: SnapshotHead| {
            let (frames, world) = (frames.clone(), world.clone());
            async move {
                let mut assembly = Assembly::new();
                let pushed = frames.iter().try_for_each(|frame| assembly.push(frame));
                let image = pushed.and_then(|()| assembly.finish());
                let Ok(image) = image else {
                    world.fail("a snapshot cannot be decoded".into());
                    return Err(NoResponse::Unknown);
                };
                let snapshot = SnapshotOf::<TypeConfig, Image> {
                    meta: head.meta,
                    snapshot: image,
                };
                let response = peer.snapshot(head.vote, snapshot).await.map_err(stopped)?;
                world.count(|totals| totals.snapshot_installs += 1);
                Ok(response)
            }
        };
        let time_limit = option.hard_ttl().min(Duration::from_secs(5));
        let response = self.call(to.id, "snapshot", time_limit, &head, Idempotent, handle);
        Ok(response.await.map_err(TransportError::from)?)
    }

    async fn transfer_leader(
        &self,
        to: &Target,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let handle = |peer: Peer, request| async move {
            peer.transfer_leader(request).await.map_err(stopped)
        };
        let response = self.call(
            to.id,
            "transfer",
            option.hard_ttl(),
            &request,
            Idempotent,
            handle,
        );
        Ok(response.await.map_err(TransportError::from)?)
    }

    async fn propose(&self, to: &Target, batch: Batch) -> Result<Outcomes, ForwardError> {
        let handle = |peer: Peer, batch| async move {
            peer.propose(batch).await.map_err(|error| match error {
                ForwardError::NotDelivered | ForwardError::Full(_) => NoResponse::Refused,
                ForwardError::Unknown => NoResponse::Unknown,
            })
        };
        let response = self.call(
            to.id,
            "propose",
            FORWARD_TIMEOUT,
            &batch,
            AtMostOnce,
            handle,
        );
        // `NotDelivered` means that the write had no effect.
        response.await.map_err(|cause| match cause {
            NoResponse::Refused => ForwardError::NotDelivered,
            NoResponse::Unknown => ForwardError::Unknown,
        })
    }

    async fn read_index(&self, to: &Target) -> Result<Option<LogId>, ForwardError> {
        let empty_request: Option<LogId> = None;
        let handle = |peer: Peer, _: Option<LogId>| async move {
            peer.read_index().await.map_err(|_| NoResponse::Refused)
        };
        let response = self.call(
            to.id,
            "read-index",
            FORWARD_TIMEOUT,
            &empty_request,
            Idempotent,
            handle,
        );
        response.await.map_err(|_| ForwardError::NotDelivered)
    }
}

/// Summarizes a log entry for the trace.
pub fn describe(payload: &Payload) -> String {
    match payload {
        Payload::Blank => "blank".into(),
        Payload::Normal(command) => command.to_string(),
        Payload::Membership(membership) => {
            let voters: Vec<u64> = membership.voter_ids().collect();
            format!("voters {voters:?}")
        }
    }
}
