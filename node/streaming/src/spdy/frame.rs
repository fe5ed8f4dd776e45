//! Encodes and decodes SPDY/3.1 frames. A frame has a header of eight bytes, and then a body:
//!
//! ```text
//!           bytes 0 to 3                                byte 4   bytes 5 to 7
//! data      a zero bit, stream ID (31 bits)             flags    length of the body
//! control   a one bit, version (15), type (16 bits)     flags    length of the body
//! ```
//!
//! For example, `80 03 00 06 00 00 00 04` starts a PING (version 3, type 6) with four bytes of
//! body.

use bytes::{Buf, Bytes, BytesMut};

use super::headers::{Deflate, Headers, Inflate};

/// The size limit of a frame. A larger one closes the connection.
const MAX_FRAME: usize = 1024 * 1024;
/// The flag that marks a sender's last frame on a stream.
const FIN: u8 = 1;
const HEADER_BYTES: usize = 8;
const VERSION: u16 = 3;
/// The highest bit of a frame's first two bytes, which marks a control frame.
const CONTROL_BIT: u16 = 0x8000;
/// Stream IDs have 31 bits.
const LOW_31_BITS: u32 = 0x7fff_ffff;
/// The fields of SYN_STREAM that are not used: the associated stream ID, the priority and the
/// credential slot.
const UNUSED_SYN_STREAM_BYTES: usize = 6;

// The types of control frames.
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// SYN_STREAM, which opens a stream.
    Open {
        id: u32,
        fin: bool,
        headers: Headers,
    },
    /// SYN_REPLY, which accepts a stream.
    Reply {
        id: u32,
    },
    /// RST_STREAM, which aborts a stream.
    Reset {
        id: u32,
        status: u32,
    },
    /// PING, with its ID.
    Ping(u32),
    /// GOAWAY, which announces the end of the connection.
    GoAway,
    Data {
        id: u32,
        fin: bool,
        bytes: Bytes,
    },
    /// A control frame that is ignored, such as SETTINGS, WINDOW_UPDATE or HEADERS. The
    /// number is the frame's type.
    Other(u16),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("not SPDY version 3")]
    Version,
    #[error("a frame of {0} bytes")]
    TooLarge(usize),
    #[error("a truncated control frame")]
    Truncated,
    #[error("a broken header block")]
    Headers,
    #[error("a header block that is too large")]
    HeadersTooLarge,
}

#[derive(Default)]
pub struct Decoder {
    inflate: Inflate,
}

impl Decoder {
    /// Removes and decodes the first frame of `buffer`, or returns `None` if it is incomplete.
    pub fn take(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(head) = buffer.first_chunk::<HEADER_BYTES>().copied() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([0, head[5], head[6], head[7]]) as usize;
        if length > MAX_FRAME {
            return Err(FrameError::TooLarge(length));
        }
        if buffer.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        buffer.advance(HEADER_BYTES);
        let body = buffer.split_to(length).freeze();
        let fin = head[4] & FIN != 0;
        let bit_and_version = u16::from_be_bytes([head[0], head[1]]);
        let is_data = bit_and_version & CONTROL_BIT == 0;
        if is_data {
            let id = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
            return Ok(Some(Frame::Data {
                id,
                fin,
                bytes: body,
            }));
        }
        if bit_and_version != (CONTROL_BIT | VERSION) {
            return Err(FrameError::Version);
        }
        let kind = u16::from_be_bytes([head[2], head[3]]);
        self.decode_control(kind, fin, body).map(Some)
    }

    fn decode_control(
        &mut self,
        kind: u16,
        fin: bool,
        mut body: Bytes,
    ) -> Result<Frame, FrameError> {
        let min_length = match kind {
            SYN_STREAM => 10,
            RST_STREAM => 8,
            SYN_REPLY | PING => 4,
            _ => 0,
        };
        if body.len() < min_length {
            return Err(FrameError::Truncated);
        }
        let mut read_u31 = || body.get_u32() & LOW_31_BITS;
        Ok(match kind {
            SYN_STREAM => {
                let id = read_u31();
                body.advance(UNUSED_SYN_STREAM_BYTES);
                Frame::Open {
                    id,
                    fin,
                    headers: self.inflate.decode(&body)?,
                }
            }
            SYN_REPLY => {
                let id = read_u31();
                // The headers are not needed, but must still be decompressed, because all header
                // blocks of a connection share one compression state.
                self.inflate.decode(&body)?;
                Frame::Reply { id }
            }
            RST_STREAM => Frame::Reset {
                id: read_u31(),
                status: read_u31(),
            },
            PING => Frame::Ping(body.get_u32()),
            GOAWAY => Frame::GoAway,
            // Skip the stream ID, and decompress the headers for the same reason as above.
            HEADERS if body.len() >= 4 => {
                body.advance(4);
                self.inflate.decode(&body)?;
                Frame::Other(kind)
            }
            _ => Frame::Other(kind),
        })
    }
}

#[derive(Default)]
pub struct Encoder {
    deflate: Deflate,
}

impl Encoder {
    pub fn encode(&mut self, frame: &Frame) -> Result<Vec<u8>, FrameError> {
        Ok(match frame {
            Frame::Data { id, fin, bytes } => {
                assemble((id & LOW_31_BITS).to_be_bytes(), flags_of(*fin), bytes)
            }
            Frame::Open { id, fin, headers } => {
                let mut body = id.to_be_bytes().to_vec();
                body.extend_from_slice(&[0; UNUSED_SYN_STREAM_BYTES]);
                body.extend(self.deflate.encode(headers)?);
                control(SYN_STREAM, flags_of(*fin), &body)
            }
            Frame::Reply { id } => {
                let mut body = id.to_be_bytes().to_vec();
                body.extend(self.deflate.encode(&Headers::new())?);
                control(SYN_REPLY, 0, &body)
            }
            Frame::Reset { id, status } => control(
                RST_STREAM,
                0,
                &[id.to_be_bytes(), status.to_be_bytes()].concat(),
            ),
            Frame::Ping(id) => control(PING, 0, &id.to_be_bytes()),
            // The last accepted stream ID and the status are both zero.
            Frame::GoAway => control(GOAWAY, 0, &[0; 8]),
            Frame::Other(kind) => control(*kind, 0, &[]),
        })
    }
}

fn flags_of(fin: bool) -> u8 {
    if fin { FIN } else { 0 }
}

fn control(kind: u16, flags: u8, body: &[u8]) -> Vec<u8> {
    let [a, b] = (CONTROL_BIT | VERSION).to_be_bytes();
    let [c, d] = kind.to_be_bytes();
    assemble([a, b, c, d], flags, body)
}

/// Builds a frame of either sort, whose first four bytes are `start`.
fn assemble(start: [u8; 4], flags: u8, body: &[u8]) -> Vec<u8> {
    let flags_and_length = (u32::from(flags) << 24) | body.len() as u32;
    let mut out = Vec::with_capacity(HEADER_BYTES + body.len());
    out.extend_from_slice(&start);
    out.extend_from_slice(&flags_and_length.to_be_bytes());
    out.extend_from_slice(body);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_survive_a_round_trip() {
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        let frames = [
            Frame::Open {
                id: 1,
                fin: false,
                headers: [("streamtype".to_owned(), "data".to_owned())].into(),
            },
            Frame::Reply { id: 1 },
            Frame::Data {
                id: 1,
                fin: true,
                bytes: Bytes::from_static(b"hello"),
            },
            Frame::Reset { id: 3, status: 5 },
            Frame::Ping(7),
            Frame::GoAway,
        ];
        let mut wire = BytesMut::new();
        for frame in &frames {
            wire.extend_from_slice(&encoder.encode(frame).unwrap());
        }
        // Hold back the end of the last frame, which must be decoded only once it is complete.
        let last = wire.split_off(wire.len() - 3);
        let mut got = Vec::new();
        while let Some(frame) = decoder.take(&mut wire).unwrap() {
            got.push(frame);
        }
        wire.unsplit(last);
        got.extend(decoder.take(&mut wire).unwrap());
        assert_eq!(got, frames);
        // This is a control frame of version 2.
        assert_eq!(
            decoder.take(&mut BytesMut::from(&b"\x80\x02\0\x01\0\0\0\0"[..])),
            Err(FrameError::Version)
        );
        // This data frame announces a body of almost 16 MiB.
        assert_eq!(
            decoder.take(&mut BytesMut::from(&b"\0\0\0\x01\0\xff\0\0"[..])),
            Err(FrameError::TooLarge(0xff_0000))
        );
    }
}
