//! A pool of open HTTP/1.1 connections, by address and TLS settings.
//!
//! A connection is put back as soon as its response begins, and can be taken again once that
//! response has been read to its end.

use super::tls::Tls;
use crate::connection::body::Body;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

const MAX_PER_ADDRESS: usize = 128;
const MAX_IDLE: Duration = Duration::from_secs(60);

/// The key of a connection: its `host:port`, its TLS settings, and an identifier of the front-proxy
/// CA bundle if the connection presents the front-proxy client certificate.
///
/// A connection must not be reused after that bundle changes, because an aggregated API server
/// verifies the client certificate again for every request.
pub(super) type Key = (String, Tls, Option<String>);
/// The connections of one key with their last use, the least recently used first.
type Connections = VecDeque<(SendRequest<Body>, Instant)>;

#[derive(Default)]
pub(crate) struct Pool(Mutex<HashMap<Key, Connections>>);

impl Pool {
    pub(super) fn take(&self, key: &Key) -> Option<SendRequest<Body>> {
        let mut pool = self.0.lock();
        let connections = pool.get_mut(key)?;
        let at = connections
            .iter()
            .rposition(|(sender, _)| sender.is_ready() && !sender.is_closed())?;
        connections.remove(at).map(|(sender, _)| sender)
    }

    pub(super) fn put(&self, key: Key, sender: SendRequest<Body>) {
        let mut pool = self.0.lock();
        let connections = pool.entry(key).or_default();
        if connections.len() >= MAX_PER_ADDRESS {
            connections.pop_front();
        }
        connections.push_back((sender, Instant::now()));
    }

    /// Drops closed and idle connections. A response that is still streaming is not interrupted.
    pub(crate) fn sweep(&self) {
        self.0.lock().retain(|_, connections| {
            connections.retain(|(sender, used)| !sender.is_closed() && used.elapsed() < MAX_IDLE);
            !connections.is_empty()
        });
    }
}
