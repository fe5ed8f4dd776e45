//! Copies retired encryption keys between servers, so that each can decrypt every snapshot of the
//! cluster (ADR 75). A key for encryption at rest is *retired* once a rotation has replaced it, but
//! older snapshots still need it.

use crate::client::GrpcTransport;
use crate::connections::Lane;
use crate::discovery::others;
use caravel_rpc::peer::v1::retired_keys_response::Key;
use caravel_rpc::peer::v1::{RetiredKeysRequest, RetiredKeysResponse};
use caravel_store::keys::retired;
use caravel_store::{KeyError, Store, Target};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(10);
/// The most keys that are taken from one response. A response lists the newest keys first, and the
/// limit covers ten years of daily rotations.
const MAX_KEYS: usize = 4096;

/// Fetches the retired keys of each other member, and never returns. One successful fetch from each
/// member is enough, because a later rotation sends its new key to every server.
pub async fn follow(store: &Store, transport: &GrpcTransport) {
    let mut fetched = BTreeSet::new();
    loop {
        for member in others(store) {
            // The supervisor reports this loop as stalled if the guard is held for too long.
            let _stall_guard = caravel_supervisor::busy();
            if !fetched.contains(&member.id) && fetch(transport, &member, store.keys_dir()).await {
                fetched.insert(member.id);
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Adds a member's retired keys to the keys directory `dir`. Returns whether that succeeded.
pub async fn fetch(transport: &GrpcTransport, from: &Target, dir: &Path) -> bool {
    let result = try_fetch(transport, from, dir).await;
    match &result {
        Ok(keys @ 1..) => tracing::info!(server = from.id, keys, "copied retired encryption keys"),
        Err(status) if status.code() == Code::DataLoss => {
            tracing::warn!(
                server = from.id,
                "retired encryption keys are not copied: {}",
                status.message()
            );
        }
        // Nothing is new, or the server is down or runs an earlier release.
        _ => {}
    }
    result.is_ok()
}

async fn try_fetch(transport: &GrpcTransport, from: &Target, dir: &Path) -> Result<usize, Status> {
    let call = transport.call(
        from,
        Lane::Urgent,
        TIMEOUT,
        RetiredKeysRequest {},
        |mut client, request| async move { client.retired_keys(request).await },
    );
    let received = call.await?.keys.into_iter().take(MAX_KEYS);
    let keys: Option<retired::Keys> = received
        .map(|Key { id, key }| Some((id, key.try_into().ok()?)))
        .collect();
    let keys = keys.ok_or_else(|| Status::data_loss("a key must be 32 bytes long"))?;
    let dir = dir.to_owned();
    on_disk(move || retired::add(&dir, &keys)).await
}

/// Returns this server's keys for a peer, except the current key and the next key of a rotation.
pub(crate) async fn serve(store: &Store) -> Result<RetiredKeysResponse, Status> {
    let dir = store.keys_dir().to_owned();
    let all = on_disk(move || retired::all(&dir)).await?;
    let (ring, current) = store.keys();
    // `ring` has the keys in use. Two different keys can have the same ID, so a key is omitted only
    // if it also equals the one in `ring`.
    let keys = all
        .into_iter()
        .rev()
        .filter(|(id, key)| *id < current || ring.get(id) != Some(key))
        .map(|(id, key)| Key {
            id,
            key: key.to_vec(),
        });
    Ok(RetiredKeysResponse {
        keys: keys.collect(),
    })
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, KeyError> + Send + 'static,
) -> Result<T, Status> {
    let result = caravel_host::try_spawn_blocking(work).await;
    let result = result.map_err(|error| Status::internal(error.to_string()))?;
    result.map_err(|error| Status::data_loss(error.to_string()))
}
