//! The server side of the streaming protocols for exec, attach and port-forward: WebSocket
//! (`v5.channel.k8s.io` and older) and SPDY/3.1, which may also be tunnelled inside a WebSocket.
//!
//! [`negotiate`] picks the protocol from the request's headers, and [`Accepted::response`] builds
//! the 101 response. The upgraded connection then becomes a [`RemoteCommand`], or is passed to
//! [`run_port_forward`]. This crate knows nothing about what runs behind the streams.
//!
//! Upstream: `k8s.io/apimachinery/pkg/util/{httpstream,remotecommand}`, `k8s.io/kubelet/pkg/cri/streaming`,
//! `moby/spdystream`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod command;
mod half_close;
mod negotiate;
mod port_forward;
#[cfg(test)]
mod session_tests;
mod spawn;
pub mod spdy;
mod status;
mod tunnel;
mod websocket;

pub use command::{Process, RemoteCommand, Size, run_command};
pub use negotiate::{Accepted, Purpose, Refused, Transport, negotiate};
pub use port_forward::{Dial, Dialled, run_port_forward};
pub use status::Outcome;

/// Why a streaming session failed.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("the connection was not upgraded: {0}")]
    Upgrade(#[from] hyper::Error),
    #[error("the client did not open its streams within {0:?}")]
    NoStreams(std::time::Duration),
    #[error("the client violated the protocol: {0}")]
    Protocol(String),
    #[error("connection: {0}")]
    Io(#[from] std::io::Error),
    #[error("the client disconnected")]
    Gone,
}

/// The streams that an exec or attach request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl StreamOptions {
    /// Drops stderr if there is a terminal, because a terminal merges stderr into stdout.
    pub fn normalised(self) -> StreamOptions {
        StreamOptions {
            stderr: self.stderr && !self.tty,
            ..self
        }
    }
    /// Whether at least one stream is requested, as upstream requires.
    pub fn is_valid(self) -> bool {
        self.stdin || self.stdout || self.stderr
    }
}
