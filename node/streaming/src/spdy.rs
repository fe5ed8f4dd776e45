//! The server side of SPDY/3.1, as far as Kubernetes clients use it: multiplexed streams over one
//! connection. Like `moby/spdystream`, the only client in use, it implements no flow control.

pub(crate) mod command;
mod connection;
mod frame;
mod headers;

pub use connection::{Connection, Stream, StreamWriter};
pub use frame::{Decoder, Encoder, Frame, FrameError};
