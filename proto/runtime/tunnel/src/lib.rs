//! Connects a server to a node, either directly or through a tunnel that the node has opened
//! (ADR 64).
//!
//! A node offers a tunnel to each server. The server accepts only if it cannot reach the node
//! directly. The tunnel is HTTP/2 in reverse, with the server as the client. For each `CONNECT`
//! request, the node opens a TCP connection to its own kubelet API. The request's stream then
//! carries the same mutual TLS as a direct connection.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod dialer;
#[cfg(feature = "test-hooks")]
pub mod fake;
mod multiplex;
pub mod node;
mod placeholder;
pub mod protocol;
mod spawn;
#[cfg(test)]
mod tests;
mod tunnels;

pub use dialer::{Connection, Dialer, Node, Stream};
pub use placeholder::placeholder;
pub use tunnels::Reservation;

use tokio::io::{AsyncRead, AsyncWrite};

/// A TCP connection, or a stream of a tunnel.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}
