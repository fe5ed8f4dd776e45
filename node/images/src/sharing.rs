//! The protocol by which nodes get images from each other, and the [`Peers`] trait for its
//! transport. See docs/adr/065-*.
//!
//! A *peer* is another node. An image is *shared* if a node got it without credentials, and so may
//! send it to any peer. A *ticket* names a layer in a request.
//!
//! `serve` is the sending side, and `pull::peers` the receiving one. A pull without a registry
//! sends these requests:
//!
//! ```text
//! Resolve    tag        -> the image ID and the manifest's digest
//! Document   digest     -> the manifest, then the configuration
//! Inventory  tickets    -> the tickets whose layers the peer can send
//! Layer      ticket     -> the layer
//! ```

mod serve;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};

use crate::formats::manifest::Platform;
use crate::formats::reference::Reference;
use crate::store::blobs::digest_of;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerRequest {
    /// Resolves a tag. The response is an `Offer`.
    Resolve { tag: String },
    /// Fetches an index, a manifest or a configuration of a shared image.
    Document { repository: String, digest: String },
    /// The response lists the tickets whose layers the peer can send.
    Inventory {
        repository: String,
        tickets: Vec<String>,
    },
    /// The response is the layer's tar stream, compressed with zstd.
    Layer { repository: String, ticket: String },
}

/// The image that a peer has under a tag.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub id: String,
    pub platform: Platform,
    /// The manifest's digest, or `None` if the image is not shared. Such an offer still counts when
    /// the receiver checks that all peers agree on the tag.
    pub manifest: Option<String>,
}

/// Returns the ticket by which `node` requests a layer. It proves that the node knows the layer's
/// diff ID (the digest of its uncompressed tar), which only the image's configuration reveals. The
/// ticket hides the diff ID from the peer, and is useless under another node's name.
pub(crate) fn ticket(node: &str, diff_id: &str) -> String {
    digest_of(format!("caravel layer ticket\n{node}\n{diff_id}").as_bytes())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub name: String,
    /// Whether the peer is trusted to resolve a tag to an image.
    pub may_resolve_tags: bool,
    /// Whether it failed in a recent pull. Such a peer is tried last, and only if the pull from the
    /// registry has failed.
    pub has_failed_recently: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    #[error("does not have it")]
    Absent,
    #[error("is busy with other uploads")]
    Busy,
    #[error("does not know this node")]
    Refused,
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    #[error("aborted its response: {0}")]
    Broken(String),
    #[error("sent damaged data: {0}")]
    Damaged(String),
    #[error("sent more than the limit of {0} bytes")]
    TooLong(u64),
    #[error("is too slow")]
    TooSlow,
}

impl PeerError {
    /// The metric label of an error that shows a faulty peer. It is `None` for an ordinary negative
    /// response.
    pub fn fault(&self) -> Option<&'static str> {
        match self {
            Self::Absent | Self::Busy | Self::Refused => None,
            Self::Unreachable(_) => Some("unreachable"),
            Self::Broken(_) => Some("broken"),
            Self::Damaged(_) => Some("damaged"),
            Self::TooLong(_) => Some("too_long"),
            Self::TooSlow => Some("too_slow"),
        }
    }
}

/// Where a layer was downloaded from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Peer(String),
    Registry(String),
}

pub type PeerBody = BoxStream<'static, Result<Vec<u8>, PeerError>>;

/// The other nodes, for one pull. The caller limits the duration and size of responses, and verifies them.
pub trait Peers: Send + Sync {
    /// The name that peers authenticate this node as.
    fn own_name(&self) -> &str;
    /// Selects a few peers that may have `image`. May block.
    fn candidates(&self, image: &Reference) -> Vec<Peer>;
    fn request<'a>(
        &'a self,
        peer: &'a str,
        request: &'a PeerRequest,
    ) -> BoxFuture<'a, Result<PeerBody, PeerError>>;
    /// Called for each error that is a [`PeerError::fault`].
    fn failed(&self, peer: &str, error: &PeerError);
    /// Called for each layer that was downloaded and verified.
    fn received(&self, origin: &Origin);
}
