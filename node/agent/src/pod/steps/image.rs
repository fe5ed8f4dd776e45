//! Ensures that a container's image is on the node and that its pod may use it. Emits the same
//! Events as the kubelet (pkg/kubelet/images).
//!
//! A private image for which the pod has no credentials counts as absent, so the pod cannot even learn that the node has it.
//!
//! An image is *verified* for a pod once the node has established that the pod may use the image.
//! *Peers* are other nodes that share their images.

use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_host::spawn_blocking;
use caravel_image_peers::ImagePeers;
use caravel_images::{Credential, Image, Images, Origin, PeerUse, Pulled, Reference, StoreError};
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::events::{Events, Kind};
use caravel_pod::messages::FAILED_TO_PULL;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio::time::Instant;

use super::verified_images::VerifiedImages;
use crate::objects::credentials::Credentials;
use crate::pod::plan::PullPolicy;

/// Why a container's image is unavailable. `reason` becomes the container's waiting reason.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ImageError {
    /// The container's image, or the image of a volume that the container mounts.
    pub image: String,
    pub reason: &'static str,
    pub message: String,
}

/// Records the events about one container's image.
struct ImageEvents<'a> {
    events: &'a Events,
    pod: &'a Pod,
    container: &'a str,
    image: &'a str,
}

impl ImageEvents<'_> {
    fn record(&self, kind: Kind, reason: &str, message: String) {
        self.events
            .container(self.pod, self.container, kind, reason, message);
    }

    /// Records the two warnings of a failure, and returns the error.
    fn fail(&self, event_reason: &str, reason: &'static str, message: String) -> ImageError {
        self.record(Kind::Warning, event_reason, message.clone());
        self.record(Kind::Warning, "Failed", format!("Error: {reason}"));
        ImageError {
            image: self.image.to_owned(),
            reason,
            message,
        }
    }
}

#[derive(Clone)]
pub(crate) struct ImagePuller {
    images: Arc<dyn Images>,
    verified: Arc<VerifiedImages>,
    /// True once the image archives that were present at the node's start have been imported.
    imported: watch::Receiver<bool>,
    peers: Option<Arc<ImagePeers>>,
    credentials: Credentials,
    connectivity: Connectivity,
    events: Events,
}

impl ImagePuller {
    pub fn new(
        images: Arc<dyn Images>,
        imported: watch::Receiver<bool>,
        peers: Option<Arc<ImagePeers>>,
        credentials: Credentials,
        connectivity: Connectivity,
        events: Events,
    ) -> Self {
        Self {
            images,
            verified: Arc::default(),
            imported,
            peers,
            credentials,
            connectivity,
            events,
        }
    }

    /// After a restart of the daemon, marks the images of the pod's existing containers as
    /// verified.
    pub fn adopt(&self, pod: &Pod, containers: &[caravel_runtime::Container]) {
        self.verified.adopt(
            pod,
            containers.iter().map(caravel_runtime::Container::labels),
        );
    }

    pub fn forget(&self, uid: &str) {
        self.verified.forget(uid);
    }

    /// Returns a blocking lookup of the image that [`Self::ensure`] has verified.
    pub fn lookup(
        &self,
        pod: &Pod,
        name: &str,
    ) -> impl FnOnce() -> Result<Option<Image>, StoreError> + Send + use<> {
        self.verified.lookup(&self.images, pod, name)
    }

    pub async fn ensure(
        &self,
        pod: &Pod,
        container: &str,
        image: &str,
        policy: PullPolicy,
    ) -> Result<(), ImageError> {
        let events = ImageEvents {
            events: &self.events,
            pod,
            container,
            image,
        };
        let inspect_failed = |error| {
            events.fail(
                "InspectFailed",
                "ImageInspectError",
                format!("Failed to inspect image \"{image}\": {error}"),
            )
        };
        let use_present = |found: Image| {
            self.verified.insert(pod, image, &found);
            events.record(
                Kind::Normal,
                "Pulled",
                format!(
                    "Container image \"{image}\" already present on machine and can be accessed by the pod"
                ),
            );
            Ok(())
        };
        let name = Reference::parse(image).map_err(|error| {
            events.fail(
                "InspectFailed",
                "InvalidImageName",
                format!("Failed to apply default image tag \"{image}\": {error}"),
            )
        })?;

        // First look for a local image that needs no credentials.
        let mut found = self.find(image, &[]).await;
        if let Ok(None) = found {
            // The image may be in an archive that is still being imported. The wait fails only when the node is stopping.
            let _ = self.imported.clone().wait_for(|done| *done).await;
            found = self.find(image, &[]).await;
        }
        // A node that cannot reach its API servers can rarely reach the image registry either. So
        // while the node is offline, even the policy `Always` uses the local image.
        let may_reuse = !matches!(policy, PullPolicy::Always) || self.connectivity.is_offline();
        if may_reuse && let Some(found) = found.map_err(inspect_failed)? {
            return use_present(found);
        }
        // A container's restart must not depend on the API server, or on a pull secret that has
        // since been deleted. So credentials are checked again only if the tag now refers to
        // another image.
        let store = self.images.clone();
        let tag = image.to_owned();
        let lookup = self.lookup(pod, image);
        let lookups = spawn_blocking(move || Ok::<_, StoreError>((lookup()?, store.get(&tag)?)));
        let (verified, current) = lookups.await.unwrap_or_default();
        let verified = verified.filter(|_| may_reuse);
        if let (Some(verified), Some(current)) = (&verified, current)
            && verified.id == current.id
        {
            return use_present(current);
        }
        let credentials = Box::pin(self.credentials.of_pod(pod, &name)).await;
        if may_reuse
            && let Some(found) = self
                .find(image, &credentials)
                .await
                .map_err(inspect_failed)?
                .or(verified)
        {
            return use_present(found);
        }
        if matches!(policy, PullPolicy::Never) {
            let message =
                format!("Container image \"{image}\" is not present with pull policy of Never");
            return Err(events.fail("ErrImageNeverPull", "ErrImageNeverPull", message));
        }
        self.pull(&events, &credentials, policy).await
    }

    /// Pulls the image that `events` is about, and marks the image as verified for the pod.
    async fn pull(
        &self,
        events: &ImageEvents<'_>,
        credentials: &[Credential],
        policy: PullPolicy,
    ) -> Result<(), ImageError> {
        let (pod, container, image) = (events.pod, events.container, events.image);
        events.record(
            Kind::Normal,
            "Pulling",
            format!("Pulling image \"{image}\""),
        );
        let begun = Instant::now();
        let pulled = self
            .images
            .pull_for(
                pod.metadata.namespace(),
                image,
                credentials,
                self.peer_use(pod, container, image, policy),
            )
            .await
            .map_err(|error| ImageError {
                message: error.message.clone(),
                ..events.fail(
                    "Failed",
                    error.reason.as_str(),
                    format!("{FAILED_TO_PULL} image \"{image}\": {error}"),
                )
            })?;
        self.verified.insert(pod, image, &pulled.image);
        let took = begun.elapsed().as_millis();
        let size = pulled.image.size;
        let origins = self.enabled_peers().map(|_| origins(&pulled));
        let origins = origins.unwrap_or_default();
        events.record(
            Kind::Normal,
            "Pulled",
            format!(
                "Successfully pulled image \"{image}\" in {took}ms ({took}ms including waiting). Image size: {size} bytes.{origins}"
            ),
        );
        Ok(())
    }

    /// Decides what peer nodes may supply. With `Always`, the registry must resolve the tag and authorize the pod, so peers supply only
    /// layers.
    fn peer_use(&self, pod: &Pod, container: &str, image: &str, policy: PullPolicy) -> PeerUse {
        let Some(peers) = self.enabled_peers() else {
            return PeerUse::Nothing;
        };
        let events = self.events.clone();
        let pod = pod.clone();
        let container = container.to_owned();
        let image = image.to_owned();
        let session = peers.session(move |problem| {
            let message = format!("Pulling image \"{image}\": {problem}");
            events.container(&pod, &container, Kind::Warning, "ImagePeerFailed", message);
        });
        match policy {
            PullPolicy::Always => PeerUse::Layers(session),
            _ => PeerUse::Images(session),
        }
    }

    /// Looks up a local image. A private image is found only with credentials that have pulled it.
    async fn find(
        &self,
        image: &str,
        credentials: &[Credential],
    ) -> Result<Option<Image>, StoreError> {
        let store = self.images.clone();
        let name = image.to_owned();
        let credentials = credentials.to_vec();
        spawn_blocking(move || store.get_for(&name, &credentials)).await
    }

    fn enabled_peers(&self) -> Option<&Arc<ImagePeers>> {
        self.peers.as_ref().filter(|peers| peers.is_on())
    }
}

/// The end of the `Pulled` Event's message, which names the nodes and registries that supplied the image.
fn origins(pulled: &Pulled) -> String {
    let mut text = String::new();
    if let Some(peer) = &pulled.resolved_by {
        text += &format!(" Tag resolved by node {peer}.");
    }
    let origins = Vec::from_iter(pulled.origins.iter().map(|origin| match origin {
        Origin::Peer(name) => format!("node {name}"),
        Origin::Registry(host) => format!("registry {host}"),
    }));
    if !origins.is_empty() {
        text += &format!(" Layers from {}.", origins.join(", "));
    }
    text
}
