//! Serves this node's container images to the other nodes, its *peers*. The caller must present the
//! client certificate of an existing Node. Tokens and administrators are rejected.
//!
//! An *upload* is a response that sends image data to a peer. Each runs in a task, which exits when
//! everything is sent, when the peer disconnects or stops reading, or when the peer's Node is
//! deleted.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use caravel_host::spawn_blocking;
use caravel_image_peers::{ImagePeers, METRICS};
use caravel_images::PeerRequest;
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::Frame;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::auth::identity::Caller;
use crate::connection::pool::{Holder, Slot};
use crate::message::{Body, RequestBody, text};

/// This is enough to ask which of 500 layers this node has.
const MAX_REQUEST_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK: u64 = 64 << 10;
/// A peer that takes longer to read one chunk is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

type Reader = Box<dyn Read + Send>;

/// Serves one request. `slot` is the connection's place in the server's connection limit, and
/// `certificate` is the identity in the client certificate.
pub(crate) async fn serve(
    peers: Option<&Arc<ImagePeers>>,
    slot: &Slot,
    certificate: Option<Caller>,
    request: Request<RequestBody>,
) -> Response<Body> {
    let Some(peers) = peers.filter(|peers| peers.is_on()) else {
        return text(StatusCode::NOT_FOUND, "embedded-registry is off");
    };
    let response = respond(peers, slot, certificate, request).await;
    let response = response.unwrap_or_else(|(status, message)| text(status, message));
    let status = response.status();
    METRICS.requests.with_label_values(&[status.as_str()]).inc();
    response
}

fn node_name(caller: &Caller) -> Option<&str> {
    let is_node = caller.groups.iter().any(|group| group == "system:nodes");
    caller.name.strip_prefix("system:node:").filter(|_| is_node)
}

async fn respond(
    peers: &Arc<ImagePeers>,
    slot: &Slot,
    certificate: Option<Caller>,
    request: Request<RequestBody>,
) -> Result<Response<Body>, (StatusCode, &'static str)> {
    let caller = certificate.unwrap_or_default();
    let peer = node_name(&caller).filter(|name| peers.is_member(name));
    let peer = peer.ok_or((StatusCode::FORBIDDEN, "only the cluster's nodes get images"))?;
    // Count the connection against the peer's share of the connection limit.
    slot.charge_to(Holder::User(caller.name.clone()));
    let request = read(request).await;
    let request = request.ok_or((StatusCode::BAD_REQUEST, "invalid image request"))?;
    let mut upload_permit = None;
    if matches!(request, PeerRequest::Layer { .. }) {
        let admitted = peers.uploads.admit(peer);
        upload_permit = Some(admitted.ok_or((StatusCode::TOO_MANY_REQUESTS, "too many uploads"))?);
    }

    let lookup_permit = peers.lookups.acquire(&peer.to_owned()).await;
    let images = peers.images.clone();
    let name = peer.to_owned();
    let lookup = move || {
        let _lookup_permit = lookup_permit;
        images.respond(&name, &request)
    };
    let found = spawn_blocking(lookup).await.map_err(|error| {
        tracing::warn!(peer, %error, "image not sent to a peer");
        (StatusCode::INTERNAL_SERVER_ERROR, "the image store failed")
    })?;
    let content = found.ok_or((StatusCode::NOT_FOUND, "not found"))?;

    let (sender, receiver) = mpsc::channel(2);
    let peers = peers.clone();
    let peer = peer.to_owned();
    let disconnect = slot.disconnect.clone();
    // Send from a separate task. hyper does not poll the body while the peer is not reading, so the
    // body itself could not notice a stall.
    caravel_host::spawn(async move {
        let sent = send(content, &sender, || peers.is_member(&peer)).await;
        drop(upload_permit);
        if let Err(error) = sent {
            tracing::debug!(peer, %error, "upload to a peer ended early");
            disconnect.cancel();
        }
    });
    let frames = ReceiverStream::new(receiver).map(|chunk| Ok(Frame::data(chunk)));
    Ok(Response::new(StreamBody::new(frames).boxed_unsync()))
}

async fn read(request: Request<RequestBody>) -> Option<PeerRequest> {
    let body = Limited::new(request.into_body(), MAX_REQUEST_BYTES).collect();
    let Ok(Ok(body)) = tokio::time::timeout(BODY_TIMEOUT, body).await else {
        return None;
    };
    serde_json::from_slice(&body.to_bytes()).ok()
}

/// Streams `content` to the peer, without holding a thread while it waits for the peer.
async fn send(
    mut content: Reader,
    sender: &mpsc::Sender<Bytes>,
    is_cluster_node: impl Fn() -> bool,
) -> io::Result<()> {
    while is_cluster_node() {
        let next = move || {
            let mut chunk = Vec::with_capacity(CHUNK as usize);
            content.by_ref().take(CHUNK).read_to_end(&mut chunk)?;
            io::Result::Ok((content, chunk))
        };
        let chunk;
        (content, chunk) = spawn_blocking(next).await?;
        let length = chunk.len() as u64;
        if length == 0 {
            return Ok(());
        }
        let sent = sender.send_timeout(chunk.into(), STALL_TIMEOUT).await;
        sent.map_err(io::Error::other)?;
        METRICS.bytes.with_label_values(&["sent"]).inc_by(length);
    }
    Err(io::Error::other("its Node was deleted"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_image_upload_is_aborted_if_the_peer_stops_reading_or_is_deleted() {
        for (chunks_before_deletion, expected) in [(u32::MAX, "timed out"), (1, "deleted")] {
            let (sender, _receiver) = mpsc::channel(2);
            let checks = std::cell::Cell::new(0);
            let is_cluster_node = || {
                checks.set(checks.get() + 1);
                checks.get() <= chunks_before_deletion
            };
            let sent = send(Box::new(io::repeat(0)), &sender, is_cluster_node).await;
            assert!(sent.unwrap_err().to_string().contains(expected));
        }
    }
}
