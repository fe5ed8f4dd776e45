//! Replaces the `:authority` header of every request on a gRPC connection with `localhost`.
//!
//! Go's gRPC clients put the Unix socket's path into that header, plain or percent-encoded. Go's
//! servers accept such a value, but the `h2` crate resets the stream.
//!
//! `AuthorityRewriter` wraps the socket, and passes everything that it reads through a `Rewriter`.
//! That copies all HTTP/2 frames unchanged, except those with headers. A request's *header block*
//! is HPACK-compressed, and may span a HEADERS frame and several CONTINUATION frames. The block is
//! collected, decoded, and written again as one HEADERS frame.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, BytesMut};
use loona_hpack::Decoder;
use loona_hpack::encoder::encode_integer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tonic::transport::server::Connected;

const PREFACE_BYTES: usize = 24;
/// A frame's header has the length, the type, the flags and the stream ID, in that order.
const FRAME_HEADER_BYTES: usize = 9;
const LENGTH_BYTES: usize = 3;
const TYPE_OFFSET: usize = 3;
const FLAGS_OFFSET: usize = 4;
const STREAM_ID_OFFSET: usize = 5;
/// The size of the stream dependency and the weight in a frame with the flag `PRIORITY`.
const PRIORITY_BYTES: usize = 5;
/// HTTP/2's default size of the HPACK dynamic table.
const HPACK_TABLE_BYTES: usize = 4096;
/// HPACK encodes a string's length as an integer with a prefix of this many bits.
const HPACK_LENGTH_PREFIX_BITS: u8 = 7;
/// HTTP/2's default frame size, which the server does not raise. It also limits one request's
/// headers.
const MAX_FRAME: usize = 16_384;
// Frame types.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
// Frame flags.
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Rewrites the bytes that the client sends, frame by frame, without I/O.
struct Rewriter {
    input: BytesMut,
    output: BytesMut,
    past_preface: bool,
    decoder: Decoder<'static>,
    /// The header block so far.
    block: Vec<u8>,
    /// The flags of the block's first frame.
    first_flags: u8,
}

impl Rewriter {
    fn new() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(HPACK_TABLE_BYTES);
        Self {
            input: BytesMut::new(),
            output: BytesMut::new(),
            past_preface: false,
            decoder,
            block: Vec::new(),
            first_flags: 0,
        }
    }

    /// Consumes `bytes`, and appends the complete frames to `output`. Returns `None` on a protocol
    /// error.
    fn feed(&mut self, bytes: &[u8]) -> Option<()> {
        self.input.put(bytes);
        if !self.past_preface && self.input.len() >= PREFACE_BYTES {
            self.output.put(self.input.split_to(PREFACE_BYTES));
            self.past_preface = true;
        }
        while self.past_preface && self.input.len() >= FRAME_HEADER_BYTES {
            let length = usize::try_from((&self.input[..]).get_uint(LENGTH_BYTES)).ok()?;
            if length > MAX_FRAME {
                return None;
            }
            if self.input.len() < FRAME_HEADER_BYTES + length {
                break;
            }
            let frame = self.input.split_to(FRAME_HEADER_BYTES + length);
            match frame[TYPE_OFFSET] {
                HEADERS | CONTINUATION => self.rewrite_headers(&frame)?,
                _ => self.output.put(frame),
            }
        }
        Some(())
    }

    /// Adds a frame's fragment to the header block. After the block's last frame, appends the
    /// rewritten frame to `output`. Returns `None` if the block is malformed or too large.
    fn rewrite_headers(&mut self, frame: &[u8]) -> Option<()> {
        let flags = frame[FLAGS_OFFSET];
        let mut fragment = &frame[FRAME_HEADER_BYTES..];
        if frame[TYPE_OFFSET] == HEADERS {
            self.block = Vec::new();
            self.first_flags = flags;
            fragment = without_padding_and_priority(fragment, flags)?;
        }
        self.block.extend(fragment);
        if self.block.len() > MAX_FRAME {
            return None;
        }
        if flags & END_HEADERS == 0 {
            return Some(());
        }
        let new_block = self.reencode_block()?;
        let new_flags = END_HEADERS | (self.first_flags & END_STREAM);
        let stream_id = &frame[STREAM_ID_OFFSET..FRAME_HEADER_BYTES];
        self.output.put_uint(new_block.len() as u64, LENGTH_BYTES);
        self.output.put_slice(&[HEADERS, new_flags]);
        self.output.put(stream_id);
        self.output.put(&new_block[..]);
        Some(())
    }

    /// Returns the header block with `:authority` replaced, or `None` if it is malformed or too
    /// large. The headers become HPACK literals without indexing, so the server needs no dynamic
    /// table. Each is a zero byte, and then the name and the value with their lengths.
    fn reencode_block(&mut self) -> Option<Vec<u8>> {
        let mut new_block = Vec::new();
        let decoded = self.decoder.decode_with_cb(&self.block, |name, value| {
            if new_block.len() <= MAX_FRAME {
                let is_authority = *name == *b":authority";
                new_block.push(0);
                for text in [&*name, if is_authority { b"localhost" } else { &*value }] {
                    new_block.extend(encode_integer(text.len(), HPACK_LENGTH_PREFIX_BITS));
                    new_block.extend(text);
                }
            }
        });
        if decoded.is_err() || new_block.len() > MAX_FRAME {
            return None;
        }
        Some(new_block)
    }
}

/// Returns the header block fragment in a HEADERS frame's payload, or `None` if it is too short.
fn without_padding_and_priority(mut payload: &[u8], flags: u8) -> Option<&[u8]> {
    if flags & PADDED != 0 {
        // The first byte is the number of padding bytes at the end.
        let (padding, rest) = payload.split_first()?;
        let end = rest.len().checked_sub(usize::from(*padding))?;
        payload = &rest[..end];
    }
    if flags & PRIORITY != 0 {
        payload = payload.get(PRIORITY_BYTES..)?;
    }
    Some(payload)
}

/// Wraps the server's end of a gRPC connection.
pub struct AuthorityRewriter(UnixStream, Rewriter);

impl AuthorityRewriter {
    pub fn new(stream: UnixStream) -> Self {
        Self(stream, Rewriter::new())
    }
}

impl Connected for AuthorityRewriter {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for AuthorityRewriter {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self(stream, rewriter) = self.get_mut();
        while rewriter.output.is_empty() {
            let mut bytes = [0; 4096];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut read))?;
            if read.filled().is_empty() {
                break;
            }
            (rewriter.feed(read.filled())).ok_or(io::ErrorKind::InvalidData)?;
        }
        let count = rewriter.output.len().min(buffer.remaining());
        buffer.put_slice(&rewriter.output.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for AuthorityRewriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, body: &[u8]) -> Vec<u8> {
        [&[0, 0, body.len() as u8, kind, flags, 0, 0, 0, 1], body].concat()
    }

    #[test]
    fn the_authority_is_replaced_however_the_input_is_split() {
        let headers = [(&b":authority"[..], &b"/a/b.sock"[..]), (b"x", b"y")];
        let block = loona_hpack::Encoder::new().encode(headers);
        // The block is split over a HEADERS frame with two bytes of padding, and a CONTINUATION.
        let padded = [&[2], &block[..3], &[0, 0]].concat();
        let data = frame(0, END_STREAM, b"data");
        let input = [
            vec![b'P'; PREFACE_BYTES],
            frame(HEADERS, PADDED, &padded),
            frame(CONTINUATION, END_HEADERS, &block[3..]),
            data.clone(),
        ];
        let plain = b"\0\x0a:authority\x09localhost\0\x01x\x01y";
        let expected = [
            vec![b'P'; PREFACE_BYTES],
            frame(HEADERS, END_HEADERS, plain),
            data,
        ];
        for size in 1..30 {
            let mut rewriter = Rewriter::new();
            for piece in input.concat().chunks(size) {
                rewriter.feed(piece).unwrap();
            }
            assert_eq!(rewriter.output, expected.concat());
        }
    }

    #[test]
    fn a_malformed_frame_is_a_protocol_error() {
        for bad in [
            // The frame is longer than `MAX_FRAME`.
            vec![0xff; FRAME_HEADER_BYTES],
            // The padding is longer than the frame.
            frame(HEADERS, PADDED, &[9]),
            // The block is not valid HPACK.
            frame(HEADERS, END_HEADERS, &[0xff]),
        ] {
            let input = [vec![b'P'; PREFACE_BYTES], bad].concat();
            assert_eq!(Rewriter::new().feed(&input), None);
        }
    }
}
