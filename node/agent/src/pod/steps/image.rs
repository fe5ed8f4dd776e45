//! Ensures that a container's image is on the node and that its pod may use it. Emits the same
//! Events as the kubelet (pkg/kubelet/images).
//!
//! A private image for which the pod has no credentials counts as absent, so the pod cannot even
//! learn that the node has it.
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
    fn fail(
        &self,
        event_reason: &str,
        waiting_reason: &'static str,
        message: String,
    ) -> ImageError {
        self.record(Kind::Warning, event_reason, message.clone());
        self.record(Kind::Warning, "Failed", format!("Error: {waiting_reason}"));
        ImageError {
            image: self.image.to_owned(),
            reason: waiting_reason,
            message,
        }
    }

    fn fail_inspection(&self, error: &StoreError) -> ImageError {
        let message = format!("Failed to inspect image \"{}\": {error}", self.image);
        self.fail("InspectFailed", "ImageInspectError", message)
    }
}

#[derive(Clone)]
pub(crate) struct ImagePuller {
    images: Arc<dyn Images>,
    verified_images: Arc<VerifiedImages>,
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
            verified_images: Arc::default(),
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
        self.verified_images.adopt(
            pod,
            containers.iter().map(caravel_runtime::Container::labels),
        );
    }

    pub fn forget(&self, uid: &str) {
        self.verified_images.forget(uid);
    }

    /// Returns a blocking lookup of the image that [`Self::ensure`] has verified.
    pub fn lookup(
        &self,
        pod: &Pod,
        name: &str,
    ) -> impl FnOnce() -> Result<Option<Image>, StoreError> + Send + use<> {
        self.verified_images.lookup(&self.images, pod, name)
    }

    /// Finds or pulls the image, and marks it as verified for the pod. It tries, in order:
    ///
    /// 1. A local image that needs no credentials.
    /// 2. The image that is already verified for the pod, if the tag still refers to it.
    /// 3. A local image that the pod's credentials give access to, or else the verified image.
    /// 4. A pull, unless the policy is `Never`.
    ///
    /// The policy `Always` goes straight to the pull, unless the node is offline.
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
        let reference = Reference::parse(image).map_err(|error| {
            events.fail(
                "InspectFailed",
                "InvalidImageName",
                format!("Failed to apply default image tag \"{image}\": {error}"),
            )
        })?;

        // 1. Look for a local image that needs no credentials.
        let public_lookup = self.find_public(image).await;
        // A node that cannot reach its API servers can rarely reach the image registry either. So
        // while the node is offline, even the policy `Always` uses the local image.
        let may_use_local = !matches!(policy, PullPolicy::Always) || self.connectivity.is_offline();
        if may_use_local {
            let public = public_lookup.map_err(|error| events.fail_inspection(&error))?;
            if let Some(local) = public {
                self.use_local(&events, &local);
                return Ok(());
            }
        }
        // 2. Reuse the verified image. A container's restart must not depend on the API server, or
        // on a pull secret that has since been deleted. So credentials are checked again only if
        // the tag now refers to another image.
        let (verified, tagged) = self.find_verified_and_tagged(pod, image).await;
        if may_use_local
            && let (Some(verified), Some(tagged)) = (&verified, tagged)
            && verified.id == tagged.id
        {
            self.use_local(&events, &tagged);
            return Ok(());
        }
        // 3. Look for a local image with the pod's credentials. If they give no access to the image
        // that the tag now refers to, the pod keeps the image that was verified for it earlier.
        let credentials = Box::pin(self.credentials.of_pod(pod, &reference)).await;
        if may_use_local {
            let private_lookup = self.find(image, &credentials).await;
            let private = private_lookup.map_err(|error| events.fail_inspection(&error))?;
            if let Some(local) = private.or(verified) {
                self.use_local(&events, &local);
                return Ok(());
            }
        }
        // 4. Pull the image.
        if matches!(policy, PullPolicy::Never) {
            let message =
                format!("Container image \"{image}\" is not present with pull policy of Never");
            return Err(events.fail("ErrImageNeverPull", "ErrImageNeverPull", message));
        }
        self.pull(&events, &credentials, policy).await
    }

    /// Looks up a local image that needs no credentials.
    async fn find_public(&self, image: &str) -> Result<Option<Image>, StoreError> {
        if let Some(found) = self.find(image, &[]).await? {
            return Ok(Some(found));
        }
        // The image may be in an archive that is still being imported. The wait fails only when the
        // node is stopping.
        let _ = self.imported.clone().wait_for(|done| *done).await;
        self.find(image, &[]).await
    }

    /// Returns the image that is verified for the pod, and the image that the tag refers to now.
    /// If the store fails, both are `None`.
    async fn find_verified_and_tagged(
        &self,
        pod: &Pod,
        image: &str,
    ) -> (Option<Image>, Option<Image>) {
        let store = self.images.clone();
        let tag = image.to_owned();
        let find_verified = self.lookup(pod, image);
        let lookups = spawn_blocking(move || {
            let verified = find_verified()?;
            let tagged = store.get(&tag)?;
            Ok::<_, StoreError>((verified, tagged))
        });
        lookups.await.unwrap_or_default()
    }

    /// Marks `local` as verified for the pod that `events` is about, and records an Event.
    fn use_local(&self, events: &ImageEvents<'_>, local: &Image) {
        let image = events.image;
        self.verified_images.insert(events.pod, image, local);
        let message = format!(
            "Container image \"{image}\" already present on machine and can be accessed by the pod"
        );
        events.record(Kind::Normal, "Pulled", message);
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
        let peer_use = self.peer_use(pod, container, image, policy);
        let pull = self
            .images
            .pull_for(pod.metadata.namespace(), image, credentials, peer_use);
        let pulled = pull.await.map_err(|error| {
            let event_message = format!("{FAILED_TO_PULL} image \"{image}\": {error}");
            let mut failure = events.fail("Failed", error.reason.as_str(), event_message);
            // The container's status has only the cause, without the Event's prefix.
            failure.message.clone_from(&error.message);
            failure
        })?;
        self.verified_images.insert(pod, image, &pulled.image);
        let took = begun.elapsed().as_millis();
        let size = pulled.image.size;
        let origins = match self.enabled_peers() {
            Some(_) => describe_origins(&pulled),
            None => String::new(),
        };
        events.record(
            Kind::Normal,
            "Pulled",
            format!(
                "Successfully pulled image \"{image}\" in {took}ms ({took}ms including waiting). Image size: {size} bytes.{origins}"
            ),
        );
        Ok(())
    }

    /// Decides what peer nodes may supply. With `Always`, the registry must resolve the tag and
    /// authorize the pod, so peers supply only layers.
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

/// The end of the `Pulled` Event's message, which names the nodes and registries that supplied
/// the image.
fn describe_origins(pulled: &Pulled) -> String {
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
