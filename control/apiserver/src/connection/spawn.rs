//! Starts the tasks that outlive a request: an upgraded connection, and a connection to a node or another backend.

use crate::connection::peer::Peer;
use crate::connection::streams::StreamSlot;
use caravel_auth::Authority;
use futures::future::OptionFuture;
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::time::Duration;

/// The time for a TLS handshake or a protocol upgrade.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// The cluster's CAs, and the client of the HTTP/1 connection that the current task serves. A
    /// tunnel outlives that task. The tunnel uses these two values to close itself if the client's
    /// certificate is no longer trusted after a CA rotation.
    pub(crate) static CLIENT: (Arc<Authority>, Peer);
}

/// Copies bytes both ways between a client's upgraded connection and a node's, until either is
/// closed. `slot` counts the tunnel against the server's limit on streams. The server can abort the
/// tunnel through the slot.
pub(crate) fn tunnel(
    client: hyper::upgrade::OnUpgrade,
    node: hyper::upgrade::OnUpgrade,
    slot: Option<StreamSlot>,
) {
    let revoked = CLIENT.try_with(|(authority, peer)| authority.revoked(peer.certificates.clone()));
    let revoked = OptionFuture::from(revoked.ok());
    caravel_host::spawn(async move {
        let both =
            tokio::time::timeout(HANDSHAKE_TIMEOUT, futures::future::try_join(client, node)).await;
        let (client, node) = match both {
            Ok(Ok(both)) => both,
            Ok(Err(error)) => return tracing::debug!(%error, "upgrade connection"),
            Err(_) => {
                return tracing::debug!("upgrade connection: not within {HANDSHAKE_TIMEOUT:?}");
            }
        };
        let aborted = OptionFuture::from(slot.as_ref().map(|slot| slot.abort.cancelled()));
        let (mut client, mut node) = (TokioIo::new(client), TokioIo::new(node));
        tokio::select! {
            copied = tokio::io::copy_bidirectional(&mut client, &mut node) => {
                if let Err(error) = copied {
                    tracing::debug!(%error, "tunnel ended");
                }
            }
            Some(()) = revoked => {}
            Some(()) = aborted => {}
        }
    });
}

/// Drives one connection to a node until it ends.
pub(crate) fn drive(work: impl Future<Output = ()> + Send + 'static) {
    caravel_host::spawn(work);
}
