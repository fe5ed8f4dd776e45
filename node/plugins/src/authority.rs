//! Replaces the `:authority` header of every request on a gRPC connection with `localhost`.
//!
//! Go's gRPC clients put the Unix socket's path into that header, plain or percent-encoded. Go's
//! servers accept such a value, but the `h2` crate resets the stream.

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
/// A frame's header has the length (bytes 0 to 2), the type (3), the flags (4) and the stream ID.
const FRAME_HEADER_BYTES: usize = 9;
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
    /// The header block so far, and the flags of its first frame.
    block: (Vec<u8>, u8),
}

impl Rewriter {
    fn new() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(4096);
        Self {
            input: BytesMut::new(),
            output: BytesMut::new(),
            past_preface: false,
            decoder,
            block: (Vec::new(), 0),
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
            let length = usize::try_from((&self.input[..3]).get_uint(3)).ok();
            let length = length.filter(|length| *length <= MAX_FRAME)?;
            if self.input.len() < FRAME_HEADER_BYTES + length {
                break;
            }
            let frame = self.input.split_to(FRAME_HEADER_BYTES + length);
            match frame[3] {
                HEADERS | CONTINUATION => self.rewrite_headers(&frame)?,
                _ => self.output.put(frame),
            }
        }
        Some(())
    }

    fn rewrite_headers(&mut self, frame: &[u8]) -> Option<()> {
        let (flags, mut fragment) = (frame[4], &frame[FRAME_HEADER_BYTES..]);
        if frame[3] == HEADERS {
            self.block = (Vec::new(), flags);
            if flags & PADDED != 0 {
                let (padding, rest) = fragment.split_first()?;
                fragment = &rest[..rest.len().checked_sub(usize::from(*padding))?];
            }
            if flags & PRIORITY != 0 {
                // Skip the stream dependency and the weight.
                fragment = fragment.get(5..)?;
            }
        }
        self.block.0.extend(fragment);
        (self.block.0.len() <= MAX_FRAME).then_some(())?;
        if flags & END_HEADERS == 0 {
            return Some(());
        }
        // Encode the headers as HPACK literals without indexing, so that the server needs no
        // dynamic table.
        let mut block = Vec::new();
        let decoded = self.decoder.decode_with_cb(&self.block.0, |name, value| {
            if block.len() <= MAX_FRAME {
                let is_authority = *name == *b":authority";
                block.push(0);
                for text in [&*name, if is_authority { b"localhost" } else { &*value }] {
                    block.extend(encode_integer(text.len(), 7));
                    block.extend(text);
                }
            }
        });
        (decoded.is_ok() && block.len() <= MAX_FRAME).then_some(())?;
        self.output.put_uint(block.len() as u64, 3);
        self.output
            .put_slice(&[HEADERS, END_HEADERS | self.block.1 & END_STREAM]);
        self.output.put(&frame[5..FRAME_HEADER_BYTES]);
        self.output.put(&block[..]);
        Some(())
    }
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
            vec![0xff; FRAME_HEADER_BYTES],
            frame(HEADERS, PADDED, &[9]),
            frame(HEADERS, END_HEADERS, &[0xff]),
        ] {
            let input = [vec![b'P'; PREFACE_BYTES], bad].concat();
            assert_eq!(Rewriter::new().feed(&input), None);
        }
    }
}
