//! Downloads layers from peers, which are other nodes. Peers are not trusted: a layer is unpacked
//! only after it has matched its *diff ID*, the digest of its uncompressed tar.
//!
//! Each candidate peer is first queried for its *inventory*: which of the image's layers it can
//! send. A peer that fails is not used again during the pull.

#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use caravel_host::spawn_blocking;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::failure::Failure;
use crate::formats::manifest::Descriptor;
use crate::formats::reference::Reference;
use crate::mutex::lock;
use crate::sharing::{Peer, PeerError, PeerRequest, Peers, ticket};
use crate::store::ImageStore;
use crate::store::lease::Lease;

/// The timeout for a whole response. It does not apply to layers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit for a JSON response, such as an inventory.
const MAX_JSON_BYTES: u64 = 64 << 10;
/// The delay before busy peers are tried again.
const BUSY_PAUSE: Duration = Duration::from_millis(500);

/// How slow peers may be. The limits are more generous if there is no registry to fall back on.
#[derive(Clone, Copy)]
pub(super) struct PeerLimits {
    /// The bytes that a peer must send in each period of `transfer::SPEED_PERIOD`.
    min_bytes: u64,
    /// How long a layer's download waits for a busy peer.
    busy_timeout: Duration,
    /// How long a layer's download waits for a peer's inventory.
    inventory_timeout: Duration,
    /// Whether peers that failed in earlier pulls are tried.
    retries_failed: bool,
}

impl PeerLimits {
    pub const WITH_REGISTRY: Self = Self {
        min_bytes: 4 << 20,
        busy_timeout: Duration::from_secs(5),
        inventory_timeout: Duration::from_secs(10),
        retries_failed: false,
    };
    pub const WITHOUT_REGISTRY: Self = Self {
        min_bytes: 128 << 10,
        busy_timeout: Duration::from_secs(120),
        inventory_timeout: RESPONSE_TIMEOUT,
        retries_failed: true,
    };
}

/// The peers of one pull.
pub(super) struct Swarm<'a> {
    pub store: &'a ImageStore,
    peers: &'a dyn Peers,
    pub repository: String,
    limits: PeerLimits,
    pub candidates: Vec<Peer>,
    /// The latest error of each peer, by name. A harmless error never replaces a serious one.
    failures: Mutex<BTreeMap<String, PeerError>>,
}

/// Which of an image's layers each candidate has. A candidate is queried at most once, and only if
/// a layer is missing.
pub(super) struct Inventories<'a> {
    swarm: &'a Swarm<'a>,
    request: PeerRequest,
    /// The inventory of each of `swarm.candidates`, in the same order.
    by_candidate: Vec<OnceCell<BTreeSet<String>>>,
}

impl<'a> Swarm<'a> {
    pub async fn new(
        store: &'a ImageStore,
        peers: &'a Arc<dyn Peers>,
        image: &Reference,
        limits: PeerLimits,
    ) -> Self {
        let peers_for_task = peers.clone();
        let name = image.clone();
        let mut candidates = spawn_blocking(move || peers_for_task.candidates(&name)).await;
        candidates.retain(|peer| limits.retries_failed || !peer.has_failed_recently);
        Self {
            store,
            peers: &**peers,
            repository: image.name(),
            limits,
            candidates,
            failures: Mutex::default(),
        }
    }

    /// `layers` has the descriptor and the diff ID of each of the image's layers. Requests name a
    /// layer by a *ticket*, a hash that proves knowledge of the diff ID without revealing it.
    pub fn inventories(&self, layers: &[(Descriptor, String)]) -> Inventories<'_> {
        let own = self.peers.own_name();
        Inventories {
            swarm: self,
            request: PeerRequest::Inventory {
                repository: self.repository.clone(),
                tickets: layers
                    .iter()
                    .map(|(_, diff_id)| ticket(own, diff_id))
                    .collect(),
            },
            by_candidate: self.candidates.iter().map(|_| OnceCell::new()).collect(),
        }
    }

    /// Records a peer's error. A *fault* is an error that counts against the peer, such as damaged
    /// data. Each peer's first fault is reported to [`Peers::failed`].
    pub fn record_error(&self, peer: &str, error: PeerError) {
        // A peer that merely lacks the requested data has not failed.
        if error == PeerError::Absent {
            return;
        }
        let is_fault = error.fault().is_some();
        let mut failures = lock(&self.failures);
        let had_fault = failures.get(peer).and_then(PeerError::fault).is_some();
        // Layers are downloaded concurrently, so a harmless error can arrive after a fault.
        if is_fault || !had_fault {
            failures.insert(peer.to_owned(), error.clone());
        }
        drop(failures);
        if is_fault && !had_fault {
            self.peers.failed(peer, &error);
        }
    }

    fn has_failed(&self, peer: &str) -> bool {
        lock(&self.failures)
            .get(peer)
            .is_some_and(|error| error.fault().is_some())
    }

    /// Returns an error that consists of `problem` and each peer's error.
    pub fn failure(&self, problem: &str) -> Failure {
        let mut text = problem.to_owned();
        for (peer, error) in lock(&self.failures).iter() {
            text += &format!(", node {peer} {error}");
        }
        Failure::Peers(text)
    }

    /// Fetches a whole response of at most `limit` bytes. On failure, records the error and returns
    /// `None`.
    pub async fn fetch(&self, peer: &str, request: &PeerRequest, limit: u64) -> Option<Vec<u8>> {
        if self.has_failed(peer) {
            return None;
        }
        let fetch = async {
            let mut body = self.peers.request(peer, request).await?;
            let mut bytes = Vec::new();
            while let Some(chunk) = body.next().await {
                bytes.extend(chunk?);
                if bytes.len() as u64 > limit {
                    return Err(PeerError::TooLong(limit));
                }
            }
            Ok(bytes)
        };
        let error = match tokio::time::timeout(RESPONSE_TIMEOUT, fetch).await {
            Ok(Ok(bytes)) => return Some(bytes),
            Ok(Err(error)) => error,
            Err(_timed_out) => PeerError::TooSlow,
        };
        self.record_error(peer, error);
        None
    }

    pub async fn fetch_json<T: DeserializeOwned>(
        &self,
        peer: &str,
        request: &PeerRequest,
    ) -> Option<T> {
        let parsed = serde_json::from_slice(&self.fetch(peer, request, MAX_JSON_BYTES).await?);
        let invalid =
            |_| self.record_error(peer, PeerError::Damaged("the response is invalid".into()));
        parsed.map_err(invalid).ok()
    }
}

impl Inventories<'_> {
    /// Downloads and unpacks the layer `diff_id`. Returns the peer that sent it, or `None` if no
    /// peer did. `lease` protects the layer from garbage collection.
    ///
    /// Each round tries the peers that have the layer, one at a time. If some were only busy, they
    /// are tried again in another round, until `busy_timeout` has passed.
    pub async fn download_layer(
        &self,
        blob: &Descriptor,
        diff_id: &str,
        lease: &Lease,
    ) -> Result<Option<String>, Failure> {
        let swarm = self.swarm;
        let layer_ticket = ticket(swarm.peers.own_name(), diff_id);
        let request = PeerRequest::Layer {
            repository: swarm.repository.clone(),
            ticket: layer_ticket.clone(),
        };
        let deadline = Instant::now() + swarm.limits.busy_timeout;
        let mut tried = BTreeSet::new();
        loop {
            let mut busy = Vec::new();
            while let Some(peer) = self.next_peer_with_layer(&layer_ticket, &tried).await {
                tried.insert(peer);
                // The `?` returns a failure that is not the peer's fault, such as a full disk.
                let peer_result =
                    transfer::download_layer(swarm, peer, &request, (blob, diff_id), lease).await?;
                match peer_result {
                    Ok(()) => return Ok(Some(peer.to_owned())),
                    Err(error) => {
                        if error == PeerError::Busy {
                            busy.push(peer);
                        }
                        swarm.record_error(peer, error);
                    }
                }
            }
            if busy.is_empty() || Instant::now() >= deadline {
                return Ok(None);
            }
            tried.retain(|peer| !busy.contains(peer));
            tokio::time::sleep(BUSY_PAUSE).await;
        }
    }

    /// Returns the first peer to respond that it has the layer, which favours near and idle peers.
    /// Peers that failed in a recent pull are queried last.
    async fn next_peer_with_layer(&self, ticket: &str, tried: &BTreeSet<&str>) -> Option<&str> {
        let swarm = self.swarm;
        for has_failed_recently in [false, true] {
            let mut responses = FuturesUnordered::new();
            for (peer, inventory) in swarm.candidates.iter().zip(&self.by_candidate) {
                let name = peer.name.as_str();
                if peer.has_failed_recently == has_failed_recently && !tried.contains(name) {
                    responses.push(self.peer_if_it_has_layer(name, inventory, ticket));
                }
            }
            while let Some(response) = responses.next().await {
                if let Some(peer) = response.filter(|peer| !swarm.has_failed(peer)) {
                    return Some(peer);
                }
            }
        }
        None
    }

    /// Returns `peer` if its inventory lists `ticket`. The first call fetches the inventory into
    /// `inventory`. A peer that fails or is too slow gets an empty inventory.
    async fn peer_if_it_has_layer<'p>(
        &self,
        peer: &'p str,
        inventory: &OnceCell<BTreeSet<String>>,
        ticket: &str,
    ) -> Option<&'p str> {
        let fetch = async {
            let response = self.swarm.fetch_json(peer, &self.request);
            match tokio::time::timeout(self.swarm.limits.inventory_timeout, response).await {
                Ok(tickets) => tickets.unwrap_or_default(),
                Err(_timed_out) => {
                    self.swarm.record_error(peer, PeerError::TooSlow);
                    BTreeSet::new()
                }
            }
        };
        let tickets = inventory.get_or_init(|| fetch).await;
        tickets.contains(ticket).then_some(peer)
    }

    /// Returns the error for a layer that no peer has sent.
    pub fn missing(&self, diff_id: &str) -> Failure {
        self.swarm
            .failure(&format!("none sent the layer {diff_id}"))
    }
}
