//! The response body of a list request. A large list is encoded piece by piece, as the client reads
//! the body.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_host::PerHost;
use futures::{StreamExt as _, stream};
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
        _kept: SemaphorePermit<'static>,
    },
    /// Items that are encoded when they are sent.
    Items(Vec<Item>),
}

/// Encodes a list into a single buffer.
pub(super) fn whole(encoder: &Encoder, items: &[Item]) -> Result<Body, ApiError> {
    // `true` says that these items begin the list.
    let items = encoder.items(items, true)?;
    let (head, tail) = encoder.envelope(items.len())?;
    Ok(body::full([head, items, tail].concat()))
}

/// Builds a body that encodes a list as it is read. `holder` is the user, namespace or address that
/// this work is charged to.
pub(super) fn stream(encoder: Encoder, items: Vec<Item>, holder: Holder) -> Result<Body, ApiError> {
    let needs_length = encoder.format.needs_length();
    let mut length = 0;
    let mut pieces = Vec::new();
    for batch in batches(items) {
        if !needs_length {
            pieces.push(Piece::Items(batch));
            continue;
        }
        if let Some(cached) = encoder.cached_length(&batch) {
            length += cached;
            pieces.push(Piece::Items(batch));
            continue;
        }
        let mut bytes = encoder.items(&batch, pieces.is_empty())?;
        length += bytes.len();
        let size = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        pieces.push(match PRE_ENCODED_MEMORY.try_acquire_many(size) {
            Ok(kept) => {
                bytes.shrink_to_fit();
                Piece::Encoded { bytes, _kept: kept }
            }
            Err(_) => Piece::Items(batch),
        });
    }
    let (head, tail) = encoder.envelope(length)?;
    let left = (head.len() + length + tail.len()) as u64;
    let encoder = Arc::new(encoder);
    let items = stream::iter(pieces.into_iter().enumerate())
        .then(move |(index, piece)| encode(encoder.clone(), holder.clone(), piece, index == 0));
    let tail = Some(tail).filter(|tail| !tail.is_empty());
    let frames = stream::iter([Ok(head)])
        .chain(items)
        .chain(stream::iter(tail.map(Ok)));
    let frames = frames.map(|bytes| bytes.map(|bytes| Frame::data(Bytes::from(bytes))));
    let body = StreamBody::new(frames).boxed_unsync();
    Ok(if needs_length {
        Measured { body, left }.boxed_unsync()
    } else {
        body
    })
}

fn batches(items: Vec<Item>) -> impl Iterator<Item = Vec<Item>> {
    let mut items = items.into_iter();
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut size = 0;
        while size < PIECE_BYTES
            && let Some(item) = items.next()
        {
            size += item.json.len();
            batch.push(item);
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
    /// The bytes that remain to be sent.
    left: u64,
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
            self.left = self.left.saturating_sub(sent as u64);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
