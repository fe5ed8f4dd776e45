//! The response body of a list request. A large list is encoded piece by piece, as the client reads
//! the body.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_host::PerHost;
use futures::StreamExt as _;
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::format::Encoder;
use super::item::Item;
use crate::connection::body::{self, Body, BoxError};
use crate::connection::holder::Holder;
use crate::request::offload;

/// The approximate bytes of objects in one piece.
const PIECE_BYTES: usize = 64 << 10;
/// The limit on encoded pieces that all lists together keep in memory, in bytes.
///
/// A protobuf or gRPC response begins with the length of the list, so the items are encoded in
/// advance to measure them. A list keeps as much of that output as this limit allows, and encodes
/// the remaining items again when they are sent. No list waits for this memory or fails without it,
/// so the memory need not be shared fairly among users.
pub(super) const MAX_PRE_ENCODED_BYTES: usize = 32 << 20;
/// One permit for each byte of `MAX_PRE_ENCODED_BYTES`. `PerHost` gives each server in a simulation
/// its own semaphore.
static PRE_ENCODED_MEMORY: PerHost<Semaphore> =
    PerHost::new(|| Semaphore::new(MAX_PRE_ENCODED_BYTES));

enum Piece {
    /// Items that were encoded in advance, with the permits for their memory.
    Encoded {
        bytes: Vec<u8>,
        _memory: SemaphorePermit<'static>,
    },
    /// Items that are encoded when they are sent.
    Items(Vec<Item>),
}

/// Encodes a list into a single buffer.
pub(super) fn whole(encoder: &Encoder, items: &[Item]) -> Result<Body, ApiError> {
    let is_first = true;
    let encoded = encoder.items(items, is_first)?;
    let (head, tail) = encoder.head_and_tail(encoded.len())?;
    Ok(body::full([head, encoded, tail].concat()))
}

/// Builds a body that encodes a list as it is read. `holder` is the user, namespace or address that
/// this work is charged to.
///
/// The body sends the bytes before the items (`head`), one frame for each piece, and the bytes
/// after the items (`tail`).
pub(super) fn stream(encoder: Encoder, items: Vec<Item>, holder: Holder) -> Result<Body, ApiError> {
    let needs_length = encoder.format.needs_length();
    let (pieces, items_length) = if needs_length {
        measure_pieces(&encoder, items)?
    } else {
        // JSON and YAML have no length prefix, so nothing is encoded in advance.
        (batches(items).map(Piece::Items).collect(), 0)
    };
    let (head, tail) = encoder.head_and_tail(items_length)?;
    let body_length = head.len() + items_length + tail.len();

    let encoder = Arc::new(encoder);
    let head_chunk = futures::stream::iter([Ok(head)]);
    let item_chunks = futures::stream::iter(pieces.into_iter().enumerate())
        .then(move |(index, piece)| encode(encoder.clone(), holder.clone(), piece, index == 0));
    let tail_chunk = futures::stream::iter(if tail.is_empty() {
        None
    } else {
        Some(Ok(tail))
    });
    let chunks = head_chunk.chain(item_chunks).chain(tail_chunk);
    let frames = chunks.map(|chunk| chunk.map(|bytes| Frame::data(Bytes::from(bytes))));
    let body = StreamBody::new(frames).boxed_unsync();
    if !needs_length {
        return Ok(body);
    }
    let remaining_bytes = body_length as u64;
    Ok(Measured {
        body,
        remaining_bytes,
    }
    .boxed_unsync())
}

/// Splits the items into pieces, and returns these with their total encoded length.
fn measure_pieces(encoder: &Encoder, items: Vec<Item>) -> Result<(Vec<Piece>, usize), ApiError> {
    let mut pieces = Vec::new();
    let mut length = 0;
    for batch in batches(items) {
        // Items whose encoding the store has cached can be measured without encoding them.
        if let Some(cached_length) = encoder.cached_length(&batch) {
            length += cached_length;
            pieces.push(Piece::Items(batch));
            continue;
        }
        // Other items are encoded now. The result is kept only if the shared memory has room.
        let is_first = pieces.is_empty();
        let mut bytes = encoder.items(&batch, is_first)?;
        length += bytes.len();
        let permits = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        match PRE_ENCODED_MEMORY.try_acquire_many(permits) {
            Ok(memory) => {
                bytes.shrink_to_fit();
                pieces.push(Piece::Encoded {
                    bytes,
                    _memory: memory,
                });
            }
            Err(_) => pieces.push(Piece::Items(batch)),
        }
    }
    Ok((pieces, length))
}

/// Groups the items into batches of about `PIECE_BYTES`, one for each piece.
fn batches(items: Vec<Item>) -> impl Iterator<Item = Vec<Item>> {
    let mut remaining = items.into_iter();
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut size = 0;
        for item in remaining.by_ref() {
            size += item.json.len();
            batch.push(item);
            if size >= PIECE_BYTES {
                break;
            }
        }
        (!batch.is_empty()).then_some(batch)
    })
}

async fn encode(
    encoder: Arc<Encoder>,
    holder: Holder,
    piece: Piece,
    is_first: bool,
) -> Result<Vec<u8>, BoxError> {
    match piece {
        Piece::Encoded { bytes, .. } => Ok(bytes),
        Piece::Items(items) => {
            let work = || encoder.items(&items, is_first);
            Ok(offload::run_for(holder, encoder.cost(&items), work).await?)
        }
    }
}

/// A streamed body whose length is known.
struct Measured {
    body: Body,
    remaining_bytes: u64,
}

impl http_body::Body for Measured {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            let sent = frame.data_ref().map_or(0, Bytes::len);
            self.remaining_bytes = self.remaining_bytes.saturating_sub(sent as u64);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.remaining_bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes)
    }
}
