//! The request and the framing of the node feed: the stream in which a server sends a node the
//! Services, EndpointSlices and Nodes that it needs to route traffic. The node keeps these objects
//! in a table.
//!
//! The stream is a sequence of [`Batch`]es, each of which takes the table to a later revision. A
//! batch is any number of chunk frames, which hold compressed operations on objects, followed by
//! one commit frame.
//!
//! A frame is a type byte, a 32-bit length and a payload. All integers are big-endian.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{AsyncBufRead, AsyncBufReadExt as _};
use tokio::time::timeout;

use crate::error::FeedError;

pub const PATH: &str = "/caravel/v1/node-feed";
/// The query parameter with the revision of the last batch that the node has.
pub const SINCE: &str = "since";
pub const MEDIA_TYPE: &str = "application/vnd.caravel.node-feed";
/// An idle stream gets an empty batch this often.
pub const HEARTBEAT: Duration = Duration::from_secs(10);

/// A node reconnects after this long without a byte.
pub(crate) const READ_TIMEOUT: Duration = HEARTBEAT.saturating_mul(3);
/// The limit on a chunk, both compressed and decompressed.
pub(crate) const MAX_CHUNK_BYTES: usize = 8 << 20;
const MAX_BATCH_BYTES: usize = 1 << 30;
const HEADER_BYTES: usize = 5;
/// A commit has a revision and a checksum.
const COMMIT_PAYLOAD_BYTES: usize = size_of::<u64>() + size_of::<u128>();

/// The type of a frame whose payload is operations, compressed with Zstandard.
const CHUNK_FRAME: u8 = 1;
/// The type of a commit frame whose batch changes the previous table. The payload of a commit is
/// the revision and the checksum of the new table.
pub(crate) const COMMIT_UPDATE: u8 = 2;
/// The type of a commit frame whose batch replaces the table, and so names every object.
pub(crate) const COMMIT_REPLACE: u8 = 3;

fn encode(frame_type: u8, payload: &[u8]) -> Bytes {
    let mut frame = Vec::with_capacity(HEADER_BYTES + payload.len());
    frame.put_u8(frame_type);
    frame.put_u32(payload.len() as u32);
    frame.put_slice(payload);
    frame.into()
}

pub(crate) fn chunk(operations: &[u8]) -> Bytes {
    let compressed = zstd::bulk::compress(operations, zstd::DEFAULT_COMPRESSION_LEVEL);
    encode(
        CHUNK_FRAME,
        &compressed.expect("the buffer fits any output"),
    )
}

pub(crate) fn commit(frame_type: u8, revision: u64, checksum: u128) -> Bytes {
    let payload = [&revision.to_be_bytes()[..], &checksum.to_be_bytes()];
    encode(frame_type, &payload.concat())
}

/// The changes from one revision of the table to a later one, still compressed.
pub struct Batch {
    /// The batch includes every change up to this revision of the store.
    pub revision: u64,
    pub(crate) checksum: u128,
    pub(crate) replaces_table: bool,
    pub(crate) chunks: Vec<Vec<u8>>,
}

impl Batch {
    /// The compressed size in bytes.
    pub fn size(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum()
    }

    /// Whether the batch changes nothing, and so is only a heartbeat.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty() && !self.replaces_table
    }

    /// Reads the next batch. It is not cancel-safe: the frames that were already read are lost.
    pub async fn read(body: &mut (dyn AsyncBufRead + Send + Unpin)) -> Result<Self, FeedError> {
        let mut chunks = Vec::new();
        let mut memory_used = 0;
        loop {
            let header = read_exact(body, HEADER_BYTES).await?;
            let (frame_type, mut length_bytes) = (header[0], &header[1..]);
            let length = length_bytes.get_u32() as usize;
            // Count each chunk's `Vec` too, so that endless empty chunks also reach the limit.
            memory_used += length + size_of::<Vec<u8>>();
            match frame_type {
                CHUNK_FRAME if length <= MAX_CHUNK_BYTES && memory_used <= MAX_BATCH_BYTES => {
                    chunks.push(read_exact(body, length).await?);
                }
                COMMIT_UPDATE | COMMIT_REPLACE if length == COMMIT_PAYLOAD_BYTES => {
                    let mut payload = Bytes::from(read_exact(body, length).await?);
                    return Ok(Self {
                        revision: payload.get_u64(),
                        checksum: payload.get_u128(),
                        replaces_table: frame_type == COMMIT_REPLACE,
                        chunks,
                    });
                }
                _ => return Err(FeedError::Malformed),
            }
        }
    }
}

/// The timeout applies to each read, so that a slow link can finish a large frame.
async fn read_exact(
    body: &mut (dyn AsyncBufRead + Send + Unpin),
    length: usize,
) -> Result<Vec<u8>, FeedError> {
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let available = timeout(READ_TIMEOUT, body.fill_buf()).await??;
        if available.is_empty() {
            return Err(FeedError::Closed);
        }
        let taken = available.len().min(length - bytes.len());
        bytes.extend_from_slice(&available[..taken]);
        body.consume_unpin(taken);
    }
    Ok(bytes)
}
