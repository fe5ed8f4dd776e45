//! Downloads one layer from one peer (another node), with a limit on its size and a minimum speed.
//! A failed transfer is discarded, not resumed. A *diff ID* is the digest of a layer's uncompressed
//! tar.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use caravel_host::spawn_blocking;
use futures::StreamExt;
use tempfile::NamedTempFile;
use tokio::time::{Instant, timeout_at};

use super::Swarm;
use crate::formats::compression::{Window, decompressed};
use crate::formats::manifest::Descriptor;
use crate::pull::failure::Failure;
use crate::sharing::{PeerError, PeerRequest};
use crate::store::blobs::Hashing;
use crate::store::lease::Lease;

/// How many bytes are buffered for one write.
const WRITE_BATCH_BYTES: usize = 512 << 10;
/// A peer is too slow if it sends fewer than `swarm.limits.min_bytes` in this period.
const SPEED_PERIOD: Duration = Duration::from_secs(30);

/// The most bytes that a peer may send. The manifest has only the size of the registry's blob, and
/// a peer's stream can be larger, because peers compress at a fast, weak level.
fn max_compressed(blob: &Descriptor) -> u64 {
    blob.size.saturating_mul(4).saturating_add(1 << 20)
}

/// The most bytes that the layer may decompress to. gzip compresses by at most 1032 to 1.
fn max_uncompressed(blob: &Descriptor) -> u64 {
    blob.size.saturating_mul(1032).saturating_add(1 << 30)
}

/// Downloads, verifies and unpacks the layer. `swarm` has the image store and the peers of this
/// pull. The inner error is the peer's fault. The outer error is the fault of this machine or of
/// the image.
pub(super) async fn download_layer(
    swarm: &Swarm<'_>,
    peer: &str,
    request: &PeerRequest,
    (blob, diff_id): (&Descriptor, &str),
    lease: &Lease,
) -> Result<Result<(), PeerError>, Failure> {
    let store = swarm.store;
    let limit = store.inner.settings.limits.bytes;
    let directory = store.inner.blobs.download_directory().to_owned();
    let disk_error = |source| Failure::Disk {
        path: store.inner.blobs.download_directory().to_owned(),
        source,
    };
    // The name ends with the diff ID, so the pull's `lease` protects the file from garbage
    // collection.
    let suffix = format!("-{}", diff_id.trim_start_matches("sha256:"));
    let create = move || NamedTempFile::with_suffix_in(suffix, directory);
    let file = spawn_blocking(create).await.map_err(disk_error)?;
    let path = file.path().to_owned();

    let max = max_compressed(blob).min(limit);
    let received = receive(swarm, peer, request, file.as_file(), max).await;
    let mut outcome = received.map_err(disk_error)?;
    if outcome.is_ok() {
        let permit = store.inner.unpacks.acquire(&store.namespace).await;
        let max = max_uncompressed(blob).min(limit);
        let path = path.clone();
        let diff_id = diff_id.to_owned();
        let verify_with_permit = move || {
            let _permit = permit;
            verify(&path, &diff_id, max)
        };
        outcome = spawn_blocking(verify_with_permit)
            .await
            .map_err(disk_error)?;
    }
    if outcome.is_ok() {
        let blob = blob.digest.clone();
        store.unpack(path, blob, diff_id.to_owned(), lease).await?;
    }
    spawn_blocking(move || drop(file)).await;
    Ok(outcome)
}

async fn receive(
    swarm: &Swarm<'_>,
    peer: &str,
    request: &PeerRequest,
    file: &File,
    max: u64,
) -> io::Result<Result<(), PeerError>> {
    let mut deadline = Instant::now() + SPEED_PERIOD;
    let response = timeout_at(deadline, swarm.peers.request(peer, request)).await;
    let mut body = match response.unwrap_or(Err(PeerError::TooSlow)) {
        Ok(body) => body,
        Err(error) => return Ok(Err(error)),
    };
    let mut batch = Vec::new();
    let mut received = 0;
    let mut next_target = swarm.limits.min_bytes;
    loop {
        let Ok(next) = timeout_at(deadline, body.next()).await else {
            return Ok(Err(PeerError::TooSlow));
        };
        let chunk = match next {
            Some(Ok(chunk)) => chunk,
            Some(Err(error)) => return Ok(Err(error)),
            None => return append(file, batch).await.map(Ok),
        };
        received += chunk.len() as u64;
        if received > max {
            return Ok(Err(PeerError::TooLong(max)));
        }
        batch.extend(chunk);
        if batch.len() >= WRITE_BATCH_BYTES {
            // A slow disk is not the peer's fault, so the time of the write extends the deadline.
            let began = Instant::now();
            append(file, std::mem::take(&mut batch)).await?;
            deadline += began.elapsed();
        }
        if received >= next_target {
            next_target = received + swarm.limits.min_bytes;
            deadline = Instant::now() + SPEED_PERIOD;
        }
    }
}

async fn append(file: &File, bytes: Vec<u8>) -> io::Result<()> {
    let mut file = file.try_clone()?;
    spawn_blocking(move || {
        crate::store::space::ensure_free(&file).and_then(|()| file.write_all(&bytes))
    })
    .await
}

/// Checks the download against its diff ID. The check decompresses in the same way as unpacking, so
/// a later failure to unpack is not the peer's fault.
fn verify(path: &Path, diff_id: &str, max: u64) -> io::Result<Result<(), PeerError>> {
    let content = decompressed(File::open(path)?, Window::Usual)?;
    let mut tar = Hashing::new(content.take(max.saturating_add(1)));
    // The message omits the diff ID, because errors become Events. Any node that learns the diff ID
    // of a private layer can download that layer from its peers.
    let damaged = |why: &str| Err(PeerError::Damaged(format!("a layer {why}")));
    Ok(match io::copy(&mut tar, &mut io::sink()) {
        Err(error) => damaged(&format!("cannot be decompressed: {error}")),
        Ok(length) if length > max => Err(PeerError::TooLong(max)),
        Ok(_) => match tar.digest() == diff_id {
            true => Ok(()),
            false => damaged("does not match its digest"),
        },
    })
}
