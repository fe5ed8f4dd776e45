//! The embedded registry, through which nodes get images from each other. A *peer* is another node
//! of the cluster. This crate selects the peers, connects to them, and limits this node's own
//! uploads.
//!
//! The transfer protocol and the verification of images are in `caravel_images`. See
//! docs/operate/images.md and docs/adr/065-*.

mod candidates;
mod client;
mod metrics;
mod setting;
mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use caravel_host::fair::FairSemaphore;
use caravel_images::{
    ImageStore, Origin, Peer, PeerBody, PeerError, PeerRequest, Peers, Reference,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{ObjectRef, Store};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::time::Instant;

pub use client::PATH;
pub use metrics::METRICS;
pub use setting::SettingSync;

/// How long a peer that has failed is avoided.
const AVOID_FOR: Duration = Duration::from_secs(300);
/// The limit on concurrent lookups in the image store for requests from peers.
const MAX_CONCURRENT_LOOKUPS: usize = 2;

pub struct ImagePeers {
    /// This node's name.
    name: String,
    nodes: Store<Node>,
    credentials: caravel_client::Config,
    /// Whether this node's own configuration enables the embedded registry, even if the control
    /// plane's configuration does not.
    is_always_on: bool,
    is_on: AtomicBool,
    /// When each peer last failed.
    failures: Mutex<BTreeMap<String, Instant>>,
    pub images: ImageStore,
    pub uploads: uploads::Uploads,
    pub lookups: FairSemaphore<String>,
}

impl ImagePeers {
    pub fn new(
        name: &str,
        credentials: &caravel_client::Config,
        is_always_on: bool,
        images: &ImageStore,
        nodes: &Store<Node>,
    ) -> Arc<Self> {
        let was_on = caravel_host::blocking(|| images.is_sharing());
        Arc::new(Self {
            name: name.to_owned(),
            nodes: nodes.clone(),
            credentials: credentials.clone(),
            is_always_on,
            is_on: AtomicBool::new(is_always_on || was_on),
            failures: Mutex::default(),
            images: images.clone(),
            uploads: uploads::Uploads::default(),
            lookups: FairSemaphore::new(MAX_CONCURRENT_LOOKUPS),
        })
    }

    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Applies the control plane's cluster-wide setting of `embedded-registry`. Blocks.
    fn apply_cluster_setting(&self, is_on_for_all: bool) {
        let is_on = is_on_for_all || self.is_always_on;
        store_setting(&self.images, is_on);
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    /// Whether the Node exists. A certificate stays valid after its Node is deleted, so the Node is
    /// checked for every request and every chunk of a response.
    pub fn is_member(&self, node: &str) -> bool {
        self.nodes.get(&ObjectRef::new(node)).is_some()
    }

    /// Returns the [`Peers`] that one image pull uses. `warn` gets a message for each peer that
    /// misbehaves.
    pub fn session(
        self: &Arc<Self>,
        warn: impl Fn(String) + Send + Sync + 'static,
    ) -> Arc<dyn Peers> {
        Arc::new(Session {
            peers: self.clone(),
            warn,
        })
    }
}

/// Records in the image store whether new images are prepared for peers. A failure is only logged,
/// since a node must run even on a full disk. Blocks.
pub fn store_setting(images: &ImageStore, is_on: bool) {
    if let Err(error) = images.set_sharing(is_on) {
        tracing::warn!(%error, "the change of embedded-registry does not apply to new images");
    }
}

/// The [`Peers`] of one image pull.
struct Session<F> {
    peers: Arc<ImagePeers>,
    warn: F,
}

impl<F: Fn(String) + Send + Sync> Peers for Session<F> {
    fn own_name(&self) -> &str {
        &self.peers.name
    }

    fn candidates(&self, image: &Reference) -> Vec<Peer> {
        let mut nodes = self.peers.nodes.state();
        nodes.shuffle(&mut caravel_host::random::rng());
        let failed = {
            let mut failures = self.peers.failures.lock();
            failures.retain(|_, at| at.elapsed() < AVOID_FOR);
            failures.keys().cloned().collect()
        };
        candidates::select(&nodes, &self.peers.name, image, &failed)
    }

    fn request<'a>(
        &'a self,
        peer: &'a str,
        request: &'a PeerRequest,
    ) -> BoxFuture<'a, Result<PeerBody, PeerError>> {
        let send = async move {
            let node = self.peers.nodes.get(&ObjectRef::new(peer));
            let addresses = candidates::addresses(&*node.ok_or(PeerError::Absent)?);
            let client = client::Client::new(&self.peers.credentials);
            let client = client.map_err(|error| PeerError::Unreachable(error.to_string()))?;
            client.send(peer, &addresses, request).await
        };
        send.boxed()
    }

    fn failed(&self, peer: &str, error: &PeerError) {
        tracing::warn!(peer, %error, "image peer failed");
        let reason = error.fault().unwrap_or_default();
        METRICS.failures.with_label_values(&[reason]).inc();
        let mut failures = self.peers.failures.lock();
        failures.insert(peer.to_owned(), Instant::now());
        // `warn` normally records an event on the pod that needs the image. A peer that is only
        // unreachable is not worth such an event.
        if !matches!(error, PeerError::Unreachable(_)) {
            (self.warn)(format!("node {peer} {error}"));
        }
    }

    /// Counts a downloaded layer by its source.
    fn received(&self, origin: &Origin) {
        let source = match origin {
            Origin::Peer(_) => "peer",
            Origin::Registry(_) => "registry",
        };
        METRICS.layers.with_label_values(&[source]).inc();
    }
}
