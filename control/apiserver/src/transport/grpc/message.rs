//! Reads and decompresses a call's messages before tonic does, so that they count against the same
//! memory limit as HTTP request bodies.
//!
//! The `Inbox` enforces that limit. It charges the bytes to a *holder*, which is the calling user,
//! namespace or client address. It fails with `OverShare` if the holder uses more than its share.
//!
//! [`read`] handles a call with one request, and [`read_stream`] a call with a stream of requests.
//! On the wire, each message has a prefix of five bytes:
//!
//! ```text
//! 01           00 00 00 2a          ...
//! compressed   length, big-endian   42 bytes of payload
//! ```

use super::status;
use crate::connection::body::{self, Body, BoxError, ReadError};
use crate::connection::holder::Holder;
use crate::connection::inbox::{Charge, Inbox};
use crate::connection::streams::Abort;
use crate::request::offload;
use bytes::{Bytes, BytesMut};
use caravel_host::shares::Permit;
use flate2::read::{GzDecoder, ZlibDecoder};
use http::{HeaderMap, Request};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use std::io::Read as _;
use tonic::Status;

/// The size limit for Health, reflection, and anonymous calls to the Objects service. Anonymous
/// calls cannot be rejected unread, because RBAC may allow them, and a refusal must be audited.
pub(super) const MAX_SMALL_BYTES: usize = 8 << 10;
/// The size limit for the Join service, through which nodes join the cluster. It fits two
/// certificate requests and a node's addresses.
pub(super) const MAX_JOIN_BYTES: usize = 32 << 10;
/// The size limit for other calls, which is gRPC's default.
pub(super) const MAX_LARGE_BYTES: usize = 4 << 20;
/// The value of `grpc-accept-encoding`.
pub(super) const ENCODINGS: &str = "identity,deflate,gzip";
/// The size of a message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The two values of the compression flag.
const UNCOMPRESSED: u8 = 0;
const COMPRESSED: u8 = 1;
/// DEFLATE expands a byte to at most this many bytes.
const MAX_EXPANSION: usize = 1032;
/// Decompressing is taken to be this many times as fast as decoding JSON.
const DECOMPRESSION_SPEEDUP: usize = 64;
/// The number of copies of a streamed message in memory: one in this module's buffer, one in
/// tonic's buffer, and the decoded message.
const COPIES: usize = 3;

#[derive(Clone, Copy)]
enum Compression {
    Gzip,
    Deflate,
}

impl Compression {
    /// Returns the request's compression and removes its header, if this module supports it. For
    /// any other compression the header stays, and tonic refuses the call.
    fn take(headers: &mut HeaderMap) -> Option<Self> {
        let compression = match headers.get("grpc-encoding")?.as_bytes() {
            b"gzip" => Self::Gzip,
            b"deflate" => Self::Deflate,
            _ => return None,
        };
        headers.remove("grpc-encoding");
        Some(compression)
    }

    /// Decompresses a message. Both the input and the result begin with gRPC's prefix. It fails as
    /// soon as the result exceeds `limit`.
    fn inflate(self, message: &[u8], limit: usize) -> Result<Bytes, ReadError> {
        let compressed = message.get(PREFIX_BYTES..).unwrap_or_default();
        // Reading one byte beyond the limit shows whether the message is too large.
        let most = limit as u64 + 1;
        // The length in the new prefix is filled in below.
        let mut plain = vec![UNCOMPRESSED, 0, 0, 0, 0];
        let read = match self {
            Self::Gzip => GzDecoder::new(compressed)
                .take(most)
                .read_to_end(&mut plain),
            Self::Deflate => ZlibDecoder::new(compressed)
                .take(most)
                .read_to_end(&mut plain),
        };
        let length = read.map_err(|error| ReadError::Interrupted(Box::new(Corrupt(error))))?;
        match u32::try_from(length) {
            Ok(length_field) if length <= limit => {
                plain[1..PREFIX_BYTES].copy_from_slice(&length_field.to_be_bytes());
                Ok(plain.into())
            }
            _ => Err(ReadError::TooLarge(limit)),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the message cannot be decompressed: {0}")]
struct Corrupt(std::io::Error);

#[derive(Debug, thiserror::Error)]
#[error("the last message is incomplete")]
struct Incomplete;

/// Decompresses a message if its flag says so. The decompressed message must fit `limit` too.
async fn decompress(
    message: Bytes,
    compression: Option<Compression>,
    holder: &Holder,
    limit: usize,
) -> Result<Bytes, ReadError> {
    let is_compressed = message.first() == Some(&COMPRESSED);
    let Some(compression) = compression.filter(|_| is_compressed) else {
        return Ok(message);
    };
    // `run_for` keeps costly work from blocking the async worker. It measures the cost in bytes of
    // JSON to decode.
    let max_output = limit.min(message.len() * MAX_EXPANSION);
    let cost = max_output / DECOMPRESSION_SPEEDUP;
    let inflate = || compression.inflate(&message, limit);
    offload::run_for(holder.clone(), cost, inflate).await
}

/// Reads a call's only message, of at most `limit` bytes, and replaces the request's body with the
/// buffered copy.
pub(super) async fn read<'a>(
    inbox: &'a Inbox,
    holder: Holder,
    limit: usize,
    request: &mut Request<Body>,
) -> Result<Charge<'a>, ReadError> {
    let charge = inbox.open(holder.clone(), request.headers());
    let mut charge = charge.map_err(|_| ReadError::OverShare)?;
    let message = body::read_within(
        request.body_mut(),
        PREFIX_BYTES + limit,
        announced_length,
        Some(&mut charge),
    )
    .await?;
    let received = message.len();
    let compression = Compression::take(request.headers_mut());
    let message = decompress(message, compression, &holder, limit).await?;
    if message.len() > received {
        // Decompression has grown the message, so the difference is charged too.
        let size_so_far = message.len();
        let final_size = size_so_far;
        let charged = charge.add(size_so_far - received, size_so_far, final_size);
        charged.await.map_err(|_| ReadError::OverShare)?;
    }
    *request.body_mut() = body::full(message);
    Ok(charge)
}

/// Makes the body of a call with a stream of requests yield one decompressed message at a time,
/// each of at most `limit` bytes.
pub(super) fn read_stream(
    inbox: &Inbox,
    holder: Holder,
    limit: usize,
    request: &mut Request<Body>,
) -> Result<(), ReadError> {
    let abort = request.extensions().get::<Abort>();
    let abort = abort.map(|abort| abort.0.clone()).unwrap_or_default();
    let permit = inbox.open_stream(holder.clone(), request.headers(), abort);
    let messages = Messages {
        permit: permit.map_err(|_| ReadError::OverShare)?,
        compression: Compression::take(request.headers_mut()),
        body: std::mem::take(request.body_mut()),
        buffer: BytesMut::new(),
        largest: 0,
        holder,
        limit,
    };
    let frames = futures::stream::try_unfold(messages, |mut messages| async move {
        match messages.next().await {
            Ok(message) => Ok(message.map(|message| (Frame::data(message), messages))),
            Err(error) => Err(BoxError::from(refusal(&error))),
        }
    });
    *request.body_mut() = StreamBody::new(frames).boxed_unsync();
    Ok(())
}

/// Splits a request body into its messages.
struct Messages {
    body: Body,
    buffer: BytesMut,
    compression: Option<Compression>,
    holder: Holder,
    limit: usize,
    /// Buffers do not shrink, so the permit covers the largest message so far.
    permit: Permit<Holder>,
    largest: usize,
}

impl Messages {
    async fn next(&mut self) -> Result<Option<Bytes>, ReadError> {
        loop {
            match announced_length(&self.buffer) {
                Some(length) if length > PREFIX_BYTES + self.limit => {
                    return Err(ReadError::TooLarge(self.limit));
                }
                // A whole message is in the buffer.
                Some(length) if length <= self.buffer.len() => {
                    let message = self.buffer.split_to(length).freeze();
                    let message =
                        decompress(message, self.compression, &self.holder, self.limit).await?;
                    self.grow_permit_to(message.len())?;
                    return Ok(Some(message));
                }
                // The prefix or the payload is incomplete, so read another frame below.
                _ => {}
            }
            let Some(frame) = self.body.frame().await else {
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                return Err(ReadError::Interrupted(Box::new(Incomplete)));
            };
            if let Some(data) = frame.map_err(ReadError::Interrupted)?.data_ref() {
                self.grow_permit_to(self.buffer.len() + data.len())?;
                self.buffer.extend_from_slice(data);
            }
        }
    }

    fn grow_permit_to(&mut self, size: usize) -> Result<(), ReadError> {
        if size > self.largest {
            let grown = self.permit.grow(COPIES * (size - self.largest));
            grown.map_err(|_| ReadError::OverShare)?;
            self.largest = size;
        }
        Ok(())
    }
}

/// The length of the message that begins with `start`, including its prefix. It is `None` until the
/// whole prefix has arrived.
fn announced_length(start: &[u8]) -> Option<usize> {
    let length = u32::from_be_bytes(*start.get(1..)?.first_chunk()?);
    Some(PREFIX_BYTES.saturating_add(length as usize))
}

pub(super) fn refusal(error: &ReadError) -> Status {
    match error {
        ReadError::TooLarge(limit) => status::of(&ReadError::TooLarge(*limit).into()),
        ReadError::OverShare => status::of(&ReadError::OverShare.into()),
        ReadError::Slow => status::of(&ReadError::Slow.into()),
        ReadError::Interrupted(cause) if cause.is::<Corrupt>() => {
            Status::invalid_argument(cause.to_string())
        }
        // tonic would take `CANCELLED` for the regular end of a stream.
        ReadError::Interrupted(cause) if cause.is::<Incomplete>() => {
            Status::internal(cause.to_string())
        }
        ReadError::Interrupted(_) => Status::cancelled(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::write::GzEncoder;
    use std::io::Write as _;
    use tonic::Code;

    fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&[flag][..], &length, payload].concat()
    }

    fn gzipped(payload: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(payload).unwrap();
        framed(COMPRESSED, &encoder.finish().unwrap())
    }

    /// A request whose body arrives in small frames, which do not line up with the messages.
    fn request(bytes: &[u8]) -> Request<Body> {
        let pieces = bytes.chunks(7).map(Bytes::copy_from_slice);
        let frames = Vec::from_iter(pieces.map(|piece| Ok::<_, BoxError>(Frame::data(piece))));
        let body = StreamBody::new(futures::stream::iter(frames)).boxed_unsync();
        let request = Request::builder().header("grpc-encoding", "gzip");
        request.body(body).unwrap()
    }

    #[tokio::test]
    async fn a_stream_that_ends_inside_a_message_fails() {
        let mut streamed = request(&framed(UNCOMPRESSED, b"standard input")[..9]);
        read_stream(
            &Inbox::default(),
            Holder::Server,
            MAX_SMALL_BYTES,
            &mut streamed,
        )
        .unwrap();
        let error = streamed.into_body().collect().await.err().unwrap();
        assert_eq!(Status::from_error(error).code(), Code::Internal);
    }

    #[tokio::test]
    async fn the_grpc_message_size_limit_applies_after_decompression() {
        let inbox = Inbox::default();
        for (sent, expected) in [
            (
                gzipped(&[7; MAX_SMALL_BYTES]),
                Ok(framed(UNCOMPRESSED, &[7; MAX_SMALL_BYTES])),
            ),
            (
                framed(UNCOMPRESSED, b"plain"),
                Ok(framed(UNCOMPRESSED, b"plain")),
            ),
            (
                gzipped(&[7; MAX_SMALL_BYTES + 1]),
                Err(Code::ResourceExhausted),
            ),
            (
                framed(UNCOMPRESSED, &[7; MAX_SMALL_BYTES + 1]),
                Err(Code::ResourceExhausted),
            ),
            (
                framed(COMPRESSED, b"this is not gzip"),
                Err(Code::InvalidArgument),
            ),
        ] {
            let mut unary = request(&sent);
            let outcome = read(&inbox, Holder::Server, MAX_SMALL_BYTES, &mut unary)
                .await
                .map(drop);
            let outcome = match outcome {
                Ok(()) => Ok(body::read(unary.into_body()).await.unwrap().to_vec()),
                Err(error) => Err(refusal(&error).code()),
            };
            assert_eq!(outcome, expected);

            let mut streamed = request(&sent.repeat(2));
            read_stream(&inbox, Holder::Server, MAX_SMALL_BYTES, &mut streamed).unwrap();
            let outcome = match streamed.into_body().collect().await {
                Ok(all) => Ok(all.to_bytes().to_vec()),
                Err(error) => Err(Status::from_error(error).code()),
            };
            assert_eq!(outcome, expected.map(|message| message.repeat(2)));
            assert_eq!(inbox.bytes(), 0);
        }
    }
}
