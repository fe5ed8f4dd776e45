//! Pulls an image from other nodes (*peers*) alone, after every registry endpoint has failed. A
//! peer *shares* only the images that it pulled without credentials.
//!
//! If the image's digest is known, all data is verified against it. A bare tag cannot be verified,
//! so only trusted peers may resolve it: the nodes with the `image-source` label. Those that have
//! the tag must agree on its image.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_host::spawn_blocking;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::download::LayerSources;
use super::failure::Failure;
use super::peers::{PeerLimits, Swarm};
use crate::formats::manifest::{Descriptor, MAX_DOCUMENT_BYTES, Platform};
use crate::formats::platform::{self, Documents};
use crate::formats::reference::{Reference, is_digest};
use crate::pull::flights::Pulled;
use crate::sharing::{Offer, PeerError, PeerRequest, Peers};
use crate::store::ImageStore;
use crate::store::blobs::digest_of;
use crate::store::lease::Lease;
use crate::unpack::IndexEntry;

/// The error if no peer has the image. It follows the prefix `peers: `.
const NOT_SHARED_MESSAGE: &str =
    "none shares the image; a node shares only what it got with embedded-registry on";
/// The addition to `NOT_SHARED_MESSAGE` if some peers are not trusted to resolve tags.
const TAG_SOURCES_HINT: &str =
    "; only nodes with the label node-restriction.kubernetes.io/image-source are queried for a tag";

/// Pulls the image `name` from the peers. `registry_digest` is set if a registry resolved the tag
/// before that registry failed. `lease` protects the downloaded data from garbage collection.
pub(super) async fn pull(
    store: &ImageStore,
    peers: &Arc<dyn Peers>,
    name: &Reference,
    registry_digest: Option<String>,
    lease: &Lease,
) -> Result<Pulled, Failure> {
    let wanted = Reference {
        digest: name.digest.clone().or(registry_digest),
        ..name.clone()
    };
    // The `Swarm` is the set of peers that this pull can request data from.
    let swarm = Swarm::new(store, peers, &wanted, PeerLimits::WITHOUT_REGISTRY).await;
    // `top_digest` identifies the document that the name points to: a multi-platform index, or a
    // single manifest. `resolved_by` is the peer that resolved the tag, if no digest was known.
    let (top_digest, resolved_by) = match &wanted.digest {
        Some(digest) => (digest.clone(), None),
        None => {
            let (peer, digest) = swarm.resolve(name).await?;
            (digest, Some(peer))
        }
    };
    // Find the manifest for this machine's platform.
    let (manifest_digest, document) = platform::select(&swarm, &top_digest).await?;
    let config = swarm.config(&document.config.unwrap_or_default()).await?;
    let built_for: Platform = crate::formats::json::from_slice(&config).unwrap_or_default();
    if !platform::runs_here(&built_for) {
        return Err(Failure::Peers(wrong_platform_message(
            "the image is",
            &built_for,
        )));
    }
    let manifest_bytes = swarm.manifest(&manifest_digest).await?;
    let index = if top_digest == manifest_digest {
        None
    } else {
        Some(swarm.manifest(&top_digest).await?)
    };
    let manifest = store.put_documents(manifest_bytes, config, lease).await?;
    let source = LayerSources {
        store,
        registry: None,
        peers: Some(&**peers),
        name: name.name(),
        lease,
    };
    let origins = source.download_layers(&manifest, Some(&swarm)).await?;
    let mut references = vec![name.at(&top_digest)];
    if name.digest.is_none() {
        references.push(name.to_string());
    }
    let entry = IndexEntry {
        references,
        // No credentials are required, so any pod may use the image.
        proofs: Vec::new(),
        // A tag that a peer resolved must not replace a tag that this node already has.
        moves_existing_tags: resolved_by.is_none(),
        is_shared: true,
        // A tag that a peer resolved is not offered to other nodes.
        is_peer_tag: resolved_by.is_some(),
        is_pinned: false,
    };
    let image = store.commit(manifest, entry, lease).await?;
    store.store_index_for_peers(index).await;
    Ok(Pulled {
        image,
        origins,
        resolved_by,
    })
}

fn wrong_platform_message(subject: &str, platform: &Platform) -> String {
    format!(
        "{subject} for {:.20}/{:.20}, and this node is linux/{}",
        platform.os,
        platform.architecture,
        platform::architecture()
    )
}

/// Returns the image ID on which all offers for this machine's platform agree, or `None` if no node
/// shares the image. An offer says which image a peer has under a tag, and comes with the peer's
/// name.
fn agreed_id(offers: &[(&str, Offer)]) -> Result<Option<String>, String> {
    let (native, foreign): (Vec<_>, Vec<_>) = offers
        .iter()
        .partition(|(_, offer)| platform::runs_here(&offer.platform));
    // An offer has a manifest only if the peer shares the image.
    let is_shared = |offer: &Offer| offer.manifest.is_some();
    let Some((first, first_offer)) = native.iter().find(|(_, offer)| is_shared(offer)) else {
        // No peer shares a usable image. If one shares it for another platform, say so.
        return match foreign.iter().find(|(_, offer)| is_shared(offer)) {
            Some((peer, offer)) => Err(wrong_platform_message(
                &format!("node {peer} has it"),
                &offer.platform,
            )),
            None => Ok(None),
        };
    };
    // Even a peer that does not share its image can contradict the others.
    match native.iter().find(|(_, offer)| offer.id != first_offer.id) {
        None => Ok(Some(first_offer.id.clone())),
        Some((second, _)) => Err(format!(
            "nodes {first} and {second} have different images under this tag: use a digest or a new tag, or remove the wrong image"
        )),
    }
}

impl Swarm<'_> {
    /// Resolves a tag through the peers. Returns a peer's name and the digest of its manifest.
    async fn resolve(&self, name: &Reference) -> Result<(String, String), Failure> {
        let store = self.store.clone();
        let tag = name.to_string();
        let request = PeerRequest::Resolve { tag: tag.clone() };
        // A pull of a tag that this node already has means that the image is private and the pod
        // may not use it. Report it as missing, so as not to reveal that it is on this node.
        if spawn_blocking(move || store.get(&tag)).await?.is_some() {
            return Err(self.failure(NOT_SHARED_MESSAGE));
        }
        // Collect the offers of all trusted peers, and require that they agree on one image ID.
        let mut requests = Vec::new();
        for peer in self.candidates.iter().filter(|peer| peer.may_resolve_tags) {
            requests.push(self.offer(&peer.name, &request));
        }
        let offers = Vec::from_iter(join_all(requests).await.into_iter().flatten());
        let Some(id) = agreed_id(&offers).map_err(|problem| self.failure(&problem))? else {
            let has_untrusted_peers = self.candidates.iter().any(|peer| !peer.may_resolve_tags);
            let hint = if has_untrusted_peers {
                TAG_SOURCES_HINT
            } else {
                ""
            };
            return Err(self.failure(&format!("{NOT_SHARED_MESSAGE}{hint}")));
        };
        self.first_verified_offer(offers, &id).await
    }

    /// Returns the peer and the manifest digest of the first offer whose manifest belongs to the
    /// image `id`. One image can have several manifests, and each is tried once.
    async fn first_verified_offer(
        &self,
        offers: Vec<(&str, Offer)>,
        id: &str,
    ) -> Result<(String, String), Failure> {
        let mut tried = BTreeSet::new();
        for (peer, offer) in offers {
            let Some(offered_digest) = offer.manifest else {
                continue;
            };
            if offer.id != id {
                continue;
            }
            let is_untried = tried.insert(offered_digest.clone());
            if !is_untried {
                continue;
            }
            // Check the manifest, because a peer could offer the agreed ID together with the
            // manifest of another image.
            if let Ok((digest, document)) = platform::select(self, &offered_digest).await {
                if digest == offered_digest
                    && document.config.is_some_and(|config| config.digest == id)
                {
                    return Ok((peer.to_owned(), offered_digest));
                }
                let error = PeerError::Damaged("its manifest is that of another image".into());
                self.record_error(peer, error);
            }
        }
        Err(self.failure("none sent the image's manifest"))
    }

    async fn offer<'p>(&self, peer: &'p str, request: &PeerRequest) -> Option<(&'p str, Offer)> {
        let offer: Offer = self.fetch_json(peer, request).await?;
        let is_valid = is_digest(&offer.id) && offer.manifest.as_deref().is_none_or(is_digest);
        is_valid.then_some((peer, offer))
    }

    /// Requests a document, such as a manifest, from all peers, and returns the first valid one.
    async fn document(&self, digest: &str) -> Result<Vec<u8>, Failure> {
        // This fails if `digest` is malformed.
        self.store.inner.blobs.path(digest)?;
        let mut responses = FuturesUnordered::new();
        for peer in &self.candidates {
            responses.push(self.document_of(&peer.name, digest));
        }
        while let Some(response) = responses.next().await {
            if let Some(bytes) = response {
                return Ok(bytes);
            }
        }
        Err(self.failure(NOT_SHARED_MESSAGE))
    }

    async fn document_of(&self, peer: &str, digest: &str) -> Option<Vec<u8>> {
        let request = PeerRequest::Document {
            repository: self.repository.clone(),
            digest: digest.to_owned(),
        };
        let bytes = self.fetch(peer, &request, MAX_DOCUMENT_BYTES).await?;
        let (actual, bytes) = spawn_blocking(move || (digest_of(&bytes), bytes)).await;
        if actual != digest {
            let why = format!("document {digest} has the digest {actual}");
            self.record_error(peer, PeerError::Damaged(why));
            return None;
        }
        Some(bytes)
    }
}

impl Documents for Swarm<'_> {
    type Error = Failure;

    async fn manifest(&self, digest: &str) -> Result<Vec<u8>, Failure> {
        self.document(digest).await
    }

    async fn config(&self, blob: &Descriptor) -> Result<Vec<u8>, Failure> {
        self.document(&blob.digest).await
    }
}
