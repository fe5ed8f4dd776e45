//! Limits the memory of request bodies, over HTTP and gRPC.
//!
//! All requests take their memory from one pool. Each counts against a [`Holder`]: a user, the
//! namespace of a service account, or the address of an anonymous client. When the pool is full,
//! the holder that uses the most has its new requests refused, or its running ones cancelled.
//!
//! A body is charged as its bytes arrive, so a client that only announces a large body takes
//! nothing from others.

use crate::connection::holder::Holder;
use crate::connection::keyed::Keyed;
use caravel_host::memory;
use caravel_host::shares::{OverShare, Permit, Pool};
use http::HeaderMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The maximum size of the pool in bytes. A server with little memory has a smaller pool.
const MAX_POOL_BYTES: usize = 192 << 20;
/// A body of up to this many bytes never waits for other bodies to finish.
const SMALL_BODY_BYTES: usize = 64 << 10;
/// The memory of a request's task and context, without its headers.
const REQUEST_OVERHEAD_BYTES: usize = 8 << 10;
/// The bytes that HTTP/2 buffers for a body while that body waits.
const HTTP2_WINDOW_BYTES: usize = 256 << 10;

fn pool_bytes() -> usize {
    MAX_POOL_BYTES.min(memory::REQUEST_BODIES.bytes())
}

/// Limits how many large bodies one holder sends at once. Otherwise their first parts could fill
/// the pool, and none would finish. A large body waits until it gets a *reservation* of its
/// announced size within this limit. Reservations take no memory from the pool.
/// With a pool of 192 MiB, for example, a holder can send 42 bodies of 3 MiB at once.
fn max_reserved_bytes() -> usize {
    pool_bytes() / 3 * 2
}

pub(crate) struct Inbox {
    pool: Pool<Holder>,
    /// Each holder's semaphore, with one permit for each byte that the holder may reserve.
    reservable: Keyed<Holder, Semaphore>,
}

/// The memory charged for one request. Dropping it releases the memory.
pub(crate) struct Charge<'a> {
    inbox: &'a Inbox,
    holder: Holder,
    permit: Permit<Holder>,
    reservation: Option<OwnedSemaphorePermit>,
}

impl Default for Inbox {
    fn default() -> Self {
        Self {
            pool: Pool::sized_by(pool_bytes),
            reservable: Keyed::default(),
        }
    }
}

impl Inbox {
    pub(crate) fn bytes(&self) -> u64 {
        self.pool.used() as u64
    }

    /// Charges the head of a new request. [`Charge::add`] then charges its body.
    pub(crate) fn open(
        &self,
        holder: Holder,
        headers: &HeaderMap,
    ) -> Result<Charge<'_>, OverShare> {
        Ok(Charge {
            inbox: self,
            permit: self.pool.take(holder.clone(), head_size(headers))?,
            holder,
            reservation: None,
        })
    }

    /// Charges a request whose body outlives its handler. `abort` is cancelled if the pool is full
    /// and must make room for a holder that uses less memory.
    pub(crate) fn open_stream(
        &self,
        holder: Holder,
        headers: &HeaderMap,
        abort: CancellationToken,
    ) -> Result<Permit<Holder>, OverShare> {
        self.pool.take_cancelling(holder, head_size(headers), abort)
    }
}

fn head_size(headers: &HeaderMap) -> usize {
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    REQUEST_OVERHEAD_BYTES + sizes.sum::<usize>()
}

impl Charge<'_> {
    /// Charges `added` newly received bytes, and waits for a reservation if the body needs one.
    /// `received` is the body's size so far, and `announced` is its expected total size.
    pub(crate) async fn add(
        &mut self,
        added: usize,
        received: usize,
        announced: usize,
    ) -> Result<(), OverShare> {
        self.permit.grow(added)?;
        if received <= SMALL_BODY_BYTES || self.reservation.is_some() {
            return Ok(());
        }
        let reservable = self
            .inbox
            .reservable
            .get(&self.holder, || Semaphore::new(max_reserved_bytes()));
        let size = u32::try_from(announced).map_err(|_| OverShare)?;
        if let Ok(reservation) = Arc::clone(&reservable).try_acquire_many_owned(size) {
            self.reservation = Some(reservation);
            return Ok(());
        }
        // The body must wait. Meanwhile HTTP/2 buffers more of it, so those bytes are charged too.
        let buffered = announced.saturating_sub(received).min(HTTP2_WINDOW_BYTES);
        self.permit.grow(buffered)?;
        self.reservation = reservable.acquire_many_owned(size).await.ok();
        self.permit.shrink(buffered);
        Ok(())
    }

    /// Completes when the pool is full and a holder that uses less memory needs some.
    pub(crate) fn revoked(&self) -> WaitForCancellationFutureOwned {
        self.permit.revoked()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const BODY: usize = 3 << 20;

    fn open<'a>(inbox: &'a Inbox, name: &str) -> Result<Charge<'a>, OverShare> {
        inbox.open(Holder::User(name.into()), &HeaderMap::new())
    }

    /// Charges a body of which `received` bytes have arrived. Returns `None` if it has to wait or
    /// is refused.
    fn receive<'a>(inbox: &'a Inbox, name: &str, received: usize) -> Option<Charge<'a>> {
        let mut charge = open(inbox, name).ok()?;
        let result = charge.add(received, received, BODY).now_or_never();
        let is_accepted = matches!(result, Some(Ok(())));
        is_accepted.then_some(charge)
    }

    /// Starts bodies and never finishes them, until one has to wait or is refused.
    fn flood<'a>(inbox: &'a Inbox, name: &str, received: usize) -> Vec<Charge<'a>> {
        std::iter::from_fn(|| receive(inbox, name, received)).collect()
    }

    #[test]
    fn unfinished_bodies_block_only_their_own_sender() {
        for received in [0, SMALL_BODY_BYTES, SMALL_BODY_BYTES + 1, BODY - 1] {
            let inbox = Inbox::default();
            let greedy = flood(&inbox, "greedy", received);
            let accomplice = flood(&inbox, "accomplice", received);
            // The first user starts at least as many bodies as its reservations allow.
            assert!(greedy.len() >= max_reserved_bytes() / BODY);
            assert!(inbox.pool.used() <= MAX_POOL_BYTES);
            // A third user can still send whole bodies.
            let others = [(); 8].map(|()| receive(&inbox, "other", BODY));
            assert!(others.iter().all(Option::is_some), "{received}");
            drop((greedy, accomplice, others));
            assert_eq!(inbox.pool.used(), 0);
        }
    }

    #[test]
    fn a_lone_senders_burst_waits_instead_of_being_refused() {
        let inbox = Inbox::default();
        let first = flood(&inbox, "lone", BODY);
        let mut charge = open(&inbox, "lone").unwrap();
        let received = 2 * SMALL_BODY_BYTES;
        let mut waiting = Box::pin(charge.add(received, received, BODY));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        drop(first);
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
    }
}
