//! Fair sharing of the Ingress proxy's connections and memory (`docs/project/pools.md`).
//!
//! There are three pools of a fixed size: client connections, memory for clients, and memory for
//! backends. Each connection has an [`Account`] with its part of them. When a pool is full, the
//! [`Holder`] (a client address or a namespace) that uses the most is refused or disconnected.
//!
//! ```text
//! 192.0.2.1 leaves responses unread, and fills the pool of client memory.
//! 192.0.2.1 sends another request:  it gets a 429.
//! 192.0.2.2 sends a request:        a connection of 192.0.2.1 is closed to make room.
//! ```
//!
//! The pools are separate, so that idle connections cannot take the memory that their own requests
//! need.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use caravel_host::shares::{OverShare, Permit, Pool};
use http::{HeaderMap, Uri};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::server::timeouts::StallLimit;

/// The most client connections. A TLS connection that has not released its buffers takes about 36
/// KiB.
const MAX_CLIENT_CONNECTIONS: usize = 10_240;
/// The memory for requests, and for the data that their clients or backends have not read yet.
const CLIENT_BYTES: usize = 160 << 20;
const BACKEND_BYTES: usize = 128 << 20;
/// The memory charged for a connection to a pod with its initial buffers, or for a stream on such a
/// connection.
pub(crate) const BACKEND_COST: usize = 20 << 10;
/// The size limit of a connection's read buffer, and so of a message's *head* (its first line and
/// headers).
pub(crate) const MAX_BUFFER_BYTES: usize = 64 << 10;
/// The initial size of each of a connection's buffers. Only growth beyond this size is charged.
pub(crate) const INITIAL_BUFFER_BYTES: usize = 8 << 10;
/// The most concurrent streams on a client's HTTP/2 connection.
pub(crate) const MAX_STREAMS: usize = 128;
/// The flow control window of an HTTP/2 stream, from a client or a pod.
pub(crate) const STREAM_WINDOW: usize = 256 << 10;
/// A connection keeps up to this much of its released charges, so that its next requests need not
/// lock the pool.
const MAX_RESERVE_BYTES: usize = 64 << 10;
/// The overhead of one header in a map, and in the copy that is kept for a retry.
const HEADER_COST: usize = 192;

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the proxy is full, and this client or namespace holds the most")]
pub(crate) struct Full;

impl From<OverShare> for Full {
    fn from(_: OverShare) -> Self {
        Self
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    Address(IpAddr),
    Namespace(Arc<str>),
}

/// The two pools for connections from clients.
pub(crate) struct ClientLimits {
    connections: Pool<Holder>,
    memory: Arc<Memory>,
}

/// A pool of bytes. Optimizations that cost memory, such as idle connections and wide HTTP/2
/// windows, are allowed only while at most half of the pool is used.
struct Memory {
    pool: Pool<Holder>,
    /// Half of the pool's size, in bytes.
    half: usize,
    /// Whether at most half was used after the last change. It can be read without a lock.
    has_spare: AtomicBool,
}

/// The pool of memory for connections to pods.
#[derive(Clone)]
pub(crate) struct BackendLimits(Arc<Memory>);

/// One connection's part of the pools. The bytes that it has taken are the sum of three things:
///
/// - its [`Charge`]s, which callers take before they use memory;
/// - an estimate of its I/O buffers, which the `note_*` methods and `set_blocked` keep current;
/// - its *reserve*: bytes of dropped charges that it keeps for its next charges.
///
/// A connection to a pod also holds a fixed [`BACKEND_COST`].
pub(crate) struct Account {
    /// Cancelled when the connection must close, which stops every task that serves it.
    pub close_token: CancellationToken,
    /// How long the peer may stop reading before the connection is closed.
    pub stall_limit: StallLimit,
    memory: Arc<Memory>,
    holder: Holder,
    memory_permit: Permit<Holder>,
    /// The permit from the pool of client connections. Only a client's connection has one, and only
    /// such a connection keeps a reserve.
    connection_permit: Option<Permit<Holder>>,
    buffers: Mutex<Buffers>,
}

/// An upper estimate of the memory in the buffers of hyper and rustls, which do not expose their
/// buffer sizes.
#[derive(Default)]
struct Buffers {
    /// The bytes read since the last head or frame was parsed. `most_unparsed` is the highest value
    /// so far, which matters because a read buffer never shrinks.
    unparsed: usize,
    most_unparsed: usize,
    is_upgraded: bool,
    /// Whether writes are blocked because the peer does not read.
    is_blocked: bool,
    /// The total size of the heads sent over HTTP/2, which flow control does not limit.
    http2_head_bytes: usize,
    /// The largest head sent. The buffer in which heads are encoded never shrinks either.
    largest_head: usize,
    /// The bytes that are currently taken from the pool for these buffers.
    taken: usize,
    /// The bytes of dropped charges that are kept for the next charges. They are not in `taken`.
    reserve: usize,
}

/// Bytes of an account, returned on drop.
pub(crate) struct Charge(Arc<Account>, usize);

impl Default for ClientLimits {
    fn default() -> Self {
        Self::new(MAX_CLIENT_CONNECTIONS, CLIENT_BYTES)
    }
}

impl ClientLimits {
    pub fn new(connections: usize, bytes: usize) -> Self {
        Self {
            connections: Pool::new(connections),
            memory: Memory::new(bytes),
        }
    }

    pub fn admit(&self, address: IpAddr) -> Result<Arc<Account>, Full> {
        // One IPv6 host may use a whole /64.
        const SLASH_64_MASK: u128 = u128::MAX << 64;
        let holder = Holder::Address(match address {
            IpAddr::V6(address) => IpAddr::V6((address.to_bits() & SLASH_64_MASK).into()),
            IpAddr::V4(_) => address,
        });
        let close_token = CancellationToken::new();
        let connection_permit =
            self.connections
                .take_cancelling(holder.clone(), 1, close_token.clone())?;
        self.memory
            .open_account(holder, 0, close_token, Some(connection_permit))
    }
}

impl Default for BackendLimits {
    fn default() -> Self {
        Self::new(BACKEND_BYTES)
    }
}

impl BackendLimits {
    pub fn new(bytes: usize) -> Self {
        Self(Memory::new(bytes))
    }

    pub fn admit(&self, namespace: &str) -> Result<Arc<Account>, Full> {
        self.0.open_account(
            Holder::Namespace(namespace.into()),
            BACKEND_COST,
            CancellationToken::new(),
            None,
        )
    }
}

impl Memory {
    fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            pool: Pool::new(bytes),
            half: bytes / 2,
            has_spare: true.into(),
        })
    }

    fn open_account(
        self: &Arc<Self>,
        holder: Holder,
        initial_bytes: usize,
        close_token: CancellationToken,
        connection_permit: Option<Permit<Holder>>,
    ) -> Result<Arc<Account>, Full> {
        let memory_permit =
            self.pool
                .take_cancelling(holder.clone(), initial_bytes, close_token.clone())?;
        self.update_has_spare();
        Ok(Arc::new(Account {
            close_token,
            stall_limit: StallLimit::default(),
            memory: self.clone(),
            holder,
            memory_permit,
            connection_permit,
            buffers: Mutex::default(),
        }))
    }

    fn update_has_spare(&self) {
        self.has_spare.store(self.pool.used() <= self.half, Relaxed);
    }
}

impl Account {
    /// Opens an account of `namespace` for one request from a trusted proxy, such as a load
    /// balancer. That proxy's address cannot be the holder, because it stands for the clients of
    /// all tenants. If the pool revokes the new account to make room, this connection closes.
    pub fn for_namespace(&self, namespace: &str) -> Result<Arc<Self>, Full> {
        self.memory.open_account(
            Holder::Namespace(namespace.into()),
            0,
            self.close_token.clone(),
            None,
        )
    }

    /// Takes `bytes` from the reserve, and from the pool if the reserve is too small.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, Full> {
        let mut buffers = self.buffers.lock();
        if bytes > buffers.reserve {
            self.grow(bytes - buffers.reserve)?;
        }
        buffers.reserve = buffers.reserve.saturating_sub(bytes);
        Ok(Charge(self.clone(), bytes))
    }

    /// Like [`Account::charge`], but only if half of the pool stays free, and the holder ends up
    /// with at most an eighth of the pool.
    pub fn charge_spare(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        let Memory { pool, half, .. } = &*self.memory;
        let eighth = half / 4;
        let fits = pool.used() + bytes <= *half && pool.held_by(&self.holder) + bytes <= eighth;
        if !fits {
            return None;
        }
        self.charge(bytes).ok()
    }

    /// Whether half of the pool is free.
    pub fn has_spare(&self) -> bool {
        self.memory.has_spare.load(Relaxed)
    }

    pub fn release_reserve(&self) {
        self.shrink(std::mem::take(&mut self.buffers.lock().reserve));
    }

    fn grow(&self, bytes: usize) -> Result<(), Full> {
        self.memory_permit.grow(bytes)?;
        self.memory.update_has_spare();
        Ok(())
    }

    fn shrink(&self, bytes: usize) {
        if bytes > 0 {
            self.memory_permit.shrink(bytes);
            self.memory.update_has_spare();
        }
    }

    pub fn note_received(&self, bytes: usize) {
        self.update(|buffers| {
            if !buffers.is_upgraded {
                buffers.unparsed = buffers.unparsed.saturating_add(bytes);
                buffers.most_unparsed = buffers.most_unparsed.max(buffers.unparsed);
            }
        });
    }

    /// Records that a head or frame was parsed, which has emptied the read buffer.
    pub fn note_parsed(&self) {
        self.buffers.lock().unparsed = 0;
    }

    /// Stops counting received bytes, because a tunnel's buffers have a fixed size.
    pub fn note_upgraded(&self) {
        self.buffers.lock().is_upgraded = true;
    }

    pub fn is_upgraded(&self) -> bool {
        self.buffers.lock().is_upgraded
    }

    pub fn set_blocked(&self, is_blocked: bool) {
        self.update(|buffers| buffers.is_blocked = is_blocked);
    }

    pub fn note_sent_head(&self, bytes: usize, is_http2: bool) {
        self.update(|buffers| {
            if is_http2 {
                buffers.http2_head_bytes = buffers.http2_head_bytes.saturating_add(bytes);
            }
            buffers.largest_head = buffers.largest_head.max(bytes);
        });
    }

    /// Applies `change`, and takes or returns bytes to match the buffers' new size. The memory is
    /// already in use, so if the pool refuses more bytes, the connection is closed.
    fn update(&self, change: impl FnOnce(&mut Buffers)) {
        let mut buffers = self.buffers.lock();
        change(&mut buffers);
        let needed = buffers.growth();
        let held = buffers.taken;
        buffers.taken = needed;
        if needed < held {
            self.shrink(held - needed);
        } else if needed > held && self.grow(needed - held).is_err() {
            self.close_token.cancel();
        }
    }
}

impl Buffers {
    /// Estimates by how many bytes the buffers have grown beyond their initial size.
    fn growth(&self) -> usize {
        // hyper doubles a read buffer when it is full, so 20 KiB of unparsed bytes count as a
        // buffer of 40 KiB, which is a growth of 32 KiB.
        let read_buffer = 2 * self.most_unparsed.min(MAX_BUFFER_BYTES / 2);
        let permanent = read_buffer.saturating_sub(INITIAL_BUFFER_BYTES)
            + self.largest_head.saturating_sub(INITIAL_BUFFER_BYTES);
        if self.is_blocked {
            // The peer does not read, so add a full write buffer, and the HTTP/2 heads that may be
            // queued: all heads sent, but no more than one per stream.
            permanent
                + MAX_BUFFER_BYTES
                + self.http2_head_bytes.min(MAX_STREAMS * self.largest_head)
        } else {
            permanent
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let Self(account, bytes) = &*self;
        let mut buffers = account.buffers.lock();
        let free = buffers.reserve + *bytes;
        // A client's connection keeps some of the bytes as its reserve, unless memory is scarce.
        buffers.reserve = if account.has_spare() && account.connection_permit.is_some() {
            free.min(MAX_RESERVE_BYTES)
        } else {
            0
        };
        account.shrink(free - buffers.reserve);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // Dropping the permit would return the bytes too, but would not update `has_spare`.
        self.shrink(usize::MAX);
    }
}

pub(crate) fn size_of_target(uri: &Uri) -> usize {
    uri.path_and_query()
        .map_or(0, |target| target.as_str().len())
}

pub(crate) fn size_of_headers(headers: &HeaderMap) -> usize {
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    sizes.sum::<usize>() + headers.len() * HEADER_COST
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Wide HTTP/2 windows are paid for with `charge_spare`.
    #[test]
    fn connection_reserves_and_large_http2_windows_use_at_most_half_of_the_memory_pool() {
        let clients = ClientLimits::new(100, 10 * MAX_RESERVE_BYTES);
        let accounts =
            Vec::from_iter((0..50).map(|host| clients.admit([192, 0, 2, host].into()).unwrap()));
        // The pool has room for ten reserves. A reserve is kept only while at most half of the pool
        // is used, so only five of the 50 accounts keep theirs.
        for account in &accounts {
            drop(account.charge(MAX_RESERVE_BYTES).unwrap());
        }
        assert_eq!(clients.memory.pool.used(), 5 * MAX_RESERVE_BYTES);
        assert!(accounts[49].charge_spare(1).is_none());
        for account in &accounts {
            account.release_reserve();
        }
        assert_eq!(clients.memory.pool.used(), 0);
        // A second charge would give client 0 more than an eighth of the pool.
        let charges = [0, 0, 1].map(|client| accounts[client].charge_spare(MAX_RESERVE_BYTES));
        assert_eq!(charges.map(|charge| charge.is_some()), [true, false, true]);
    }

    #[test]
    fn large_headers_and_blocked_writes_disconnect_only_the_client_using_the_most_memory() {
        let floods: [fn(&Account); 3] = [
            |account| account.note_sent_head(MAX_BUFFER_BYTES, false),
            |account| account.note_received(MAX_BUFFER_BYTES),
            |account| {
                account.set_blocked(true);
                account.note_sent_head(1000, true);
            },
        ];
        for flood in floods {
            let clients = ClientLimits::new(100, 10 * MAX_BUFFER_BYTES);
            let connect = |address: String| {
                let account = clients.admit(address.parse().unwrap()).unwrap();
                flood(&account);
                account
            };
            // The 50 connections are in one /64, and so have one holder. Each costs about a tenth
            // of the pool.
            let greedy = Vec::from_iter((0..50).map(|host| connect(format!("fd00::{host}"))));
            let other = connect("fd01::1".into());
            assert!(!other.close_token.is_cancelled());
            let open = greedy
                .iter()
                .filter(|account| !account.close_token.is_cancelled())
                .count();
            assert!((8..=11).contains(&open), "{open}");
            drop((greedy, other));
            assert_eq!(
                (clients.memory.pool.used(), clients.connections.used()),
                (0, 0)
            );
        }
    }
}
