//! Limits the number of connections, and the memory of their unfinished *heads*: TLS handshakes and
//! request headers.
//!
//! Each limit is a pool. When a pool is full, a connection of the client that uses the most is
//! closed. A client (a [`Holder`]) is identified by its address at first, and by its user once a
//! request has authenticated. Otherwise the pods of a node, which share one address, could close
//! each other's connections.
//!
//! [`Connections::admit`] gives each new connection a [`Slot`]. For each request, the server then
//! calls `read_head` while the headers arrive, `request_arrived` once they are complete, and
//! `used_by` once it knows the user.

use crate::connection::holder::Holder;
use caravel_host::memory;
use caravel_host::shares::{OverShare, Permit, Pool};
use parking_lot::Mutex;
use std::net::IpAddr;
use tokio_util::sync::CancellationToken;

/// The memory of an idle connection, in bytes.
const CONNECTION_BYTES: usize = 40 << 10;
/// The most open connections for each core. A machine with one core counts as having two.
const CONNECTIONS_PER_CORE: usize = 8_192;
/// The most bytes of unfinished handshakes and headers, on all connections together.
const MAX_HEAD_BYTES: usize = 32 << 20;
/// The limit of HTTP/1's read buffer.
pub(crate) const MAX_READ_BUFFER_BYTES: usize = 256 << 10;
/// A head of up to this size is not charged, which covers an ordinary handshake and request.
const UNCHARGED_HEAD_BYTES: usize = 8 << 10;

#[derive(Clone)]
pub(crate) struct Connections {
    open: Pool<Holder>,
    heads: Pool<Holder>,
}

/// One connection's part of the pools. The connection's socket owns the slot, so the slot outlives
/// an upgrade, such as to WebSocket.
pub(crate) struct Slot {
    pools: Connections,
    /// Closes the connection.
    close: CancellationToken,
    state: Mutex<State>,
}

struct State {
    holder: Holder,
    /// The connection's share of the pool `open`.
    open_permit: Option<Permit<Holder>>,
    /// The number of connections that this one counts as, which grows with its read buffer.
    weight: usize,
    /// Bytes read since the last request arrived, at times when no request was open.
    head_bytes: usize,
    /// The connection's share of the pool `heads`.
    head_permit: Option<Permit<Holder>>,
    is_upgraded: bool,
}

impl Connections {
    pub(crate) fn new(cores: usize) -> Self {
        let max_open = CONNECTIONS_PER_CORE * cores.max(2);
        Self {
            open: Pool::sized_by(move || {
                max_open.min(memory::CONNECTIONS.bytes() / CONNECTION_BYTES)
            }),
            heads: Pool::sized_by(|| MAX_HEAD_BYTES.min(memory::UNFINISHED_HEADERS.bytes())),
        }
    }

    /// Admits a new connection, which `close` closes. If the address is over its share of a full
    /// pool, `take_replacing` closes the oldest connections from that address.
    pub(crate) fn admit(
        &self,
        address: IpAddr,
        close: CancellationToken,
    ) -> Result<Slot, OverShare> {
        let holder = Holder::address(address);
        let permit = self.open.take_replacing(holder.clone(), 1, close.clone())?;
        Ok(Slot {
            pools: self.clone(),
            close,
            state: Mutex::new(State {
                holder,
                open_permit: Some(permit),
                weight: 1,
                head_bytes: 0,
                head_permit: None,
                is_upgraded: false,
            }),
        })
    }
}

impl Slot {
    /// Charges bytes that belong to no request yet.
    pub(crate) fn read_head(&self, bytes: usize) -> Result<(), OverShare> {
        let mut state = self.state.lock();
        // After an upgrade, the bytes belong to the new protocol and not to a request's head.
        if state.is_upgraded {
            return Ok(());
        }
        state.head_bytes += bytes;
        if state.head_bytes > UNCHARGED_HEAD_BYTES {
            // Release the old permit first, because the new one covers the whole head.
            state.head_permit = None;
            let (holder, close) = (state.holder.clone(), self.close.clone());
            state.head_permit = Some(self.pools.heads.take_replacing(
                holder,
                state.head_bytes,
                close,
            )?);
        }
        Ok(())
    }

    /// Releases the charge for the request's head, and raises the connection's weight if its read
    /// buffer must grow for the head or for `body` bytes. The buffer never shrinks again.
    pub(crate) fn request_arrived(&self, body: usize) {
        let mut state = self.state.lock();
        let buffer = std::mem::take(&mut state.head_bytes).max(body);
        state.head_permit = None;
        // For example, 200,000 bytes need a buffer of 256 KiB. That is the memory of 6 idle
        // connections, so the weight is 7.
        let weight = 1 + buffer.min(MAX_READ_BUFFER_BYTES).next_power_of_two() / CONNECTION_BYTES;
        if weight > state.weight {
            state.weight = weight;
            self.charge(&mut state);
        }
    }

    pub(crate) fn upgraded(&self) {
        self.state.lock().is_upgraded = true;
    }

    /// Charges the connection to its first authenticated user instead of its address.
    pub(crate) fn used_by(&self, user: &Holder) {
        let mut state = self.state.lock();
        let is_first = matches!(state.holder, Holder::Address(_));
        if !is_first || matches!(user, Holder::Address(_)) {
            return;
        }
        state.holder = user.clone();
        self.charge(&mut state);
    }

    /// Replaces the permit, after the holder or the weight has changed.
    fn charge(&self, state: &mut State) {
        state.open_permit = None;
        let (open, holder, close) = (&self.pools.open, state.holder.clone(), self.close.clone());
        // An address may stand for many clients, so its oldest connection is closed to make room
        // for a new one. For a user, the new connection is closed instead.
        let permit = if matches!(holder, Holder::Address(_)) {
            open.take_replacing(holder, state.weight, close)
        } else {
            open.take_cancelling(holder, state.weight, close)
        };
        match permit {
            Ok(permit) => state.open_permit = Some(permit),
            Err(OverShare) => self.close.cancel(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(pools: &Connections, user: Option<&str>) -> Slot {
        let node = IpAddr::from([192, 0, 2, 1]);
        let slot = pools.admit(node, CancellationToken::new()).unwrap();
        if let Some(user) = user {
            slot.used_by(&Holder::Namespace(user.into()));
        }
        slot
    }

    fn still_open(slots: &[Slot]) -> usize {
        slots
            .iter()
            .filter(|slot| !slot.close.is_cancelled())
            .count()
    }

    #[test]
    fn a_connection_flood_does_not_disconnect_other_users_at_the_same_address() {
        let total = 2 * CONNECTIONS_PER_CORE;
        for flooder in [None, Some("greedy")] {
            let pools = Connections::new(1);
            let before = connect(&pools, Some("other"));
            let flood = Vec::from_iter((0..total + 100).map(|_| connect(&pools, flooder)));
            let after = connect(&pools, Some("other"));
            // The flood keeps the whole pool, except for the other user's two connections.
            assert_eq!(still_open(&flood), total - 2);
            assert_eq!(still_open(&[before, after]), 2);
        }
    }

    /// When unfinished headers fill their pool, the oldest connections of the same address are
    /// closed.
    #[test]
    fn incomplete_headers_over_the_memory_limit_close_the_senders_oldest_connections() {
        let pools = Connections::new(1);
        let send = |bytes| {
            let slot = connect(&pools, None);
            slot.read_head(bytes).unwrap();
            slot
        };
        let ordinary = send(UNCHARGED_HEAD_BYTES);
        let flood = Vec::from_iter((0..1000).map(|_| send(256 << 10)));
        assert_eq!(still_open(&flood), MAX_HEAD_BYTES / (256 << 10));
        assert_eq!(still_open(&[ordinary, send(64 << 10)]), 2);
        for slot in &flood {
            slot.request_arrived(0);
        }
        assert_eq!(pools.heads.used(), 0);
    }

    #[test]
    fn a_connection_is_weighted_by_the_buffer_size_of_its_largest_request() {
        // Each case has the bytes of the first request's head and body, and the expected weight.
        for (head, body, weight) in [(3000, 20_000, 1), (200_000, 0, 7), (3000, usize::MAX, 7)] {
            let pools = Connections::new(1);
            let slot = connect(&pools, None);
            slot.read_head(head).unwrap();
            slot.request_arrived(body);
            slot.used_by(&Holder::Namespace("a".into()));
            slot.request_arrived(0);
            assert_eq!(pools.open.used(), weight, "{head} {body}");
        }
    }
}
