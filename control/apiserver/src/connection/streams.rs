//! Limits the number of long-running requests, such as watches and exec sessions. API Priority and
//! Fairness does not limit such requests.
//!
//! Each such request takes a slot in a pool, and is charged to a *holder*: a user, the namespace of
//! a service account, or the address of an anonymous client. When a pool is full, the holder with
//! the most slots gets no more, and its requests are aborted to make room for others.

use crate::connection::holder::Holder;
use crate::connection::retry_after::too_many_requests;
use caravel_api::ApiError;
use caravel_host::memory;
use caravel_host::shares::{Permit, Pool};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The token that aborts a node's request if the node's credentials are revoked. The server tracks
/// the request until the last clone is dropped.
pub(crate) type Revocable = Arc<CancellationToken>;

/// The most watches for each core. A machine with one core counts as having two.
const WATCHES_PER_CORE: usize = 32_768;
const SESSIONS_PER_CORE: usize = 2_048;
/// The memory of an idle watch in bytes, without the client's connection.
const WATCH_BYTES: usize = 12 << 10;
/// The memory of an idle session in bytes, without the client's connection.
const SESSION_BYTES: usize = 64 << 10;
/// The memory of a parsed selector, for each byte of its text.
const SELECTOR_BYTES_PER_QUERY_BYTE: usize = 32;
const RETRY_AFTER_SECONDS: u32 = 1;

/// A request extension whose token aborts the request's HTTP/2 stream or HTTP/1 connection.
/// Requests that the server makes to itself lack this extension, and are not limited.
#[derive(Clone)]
pub(crate) struct Abort(pub CancellationToken);

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// A watch, with the length of its query string. A long query counts as several watches,
    /// because its parsed selectors stay in memory.
    Watch(usize),
    /// A log, exec, attach, port-forward or proxy request, which holds a second connection to a
    /// node. gRPC calls also count as sessions, except for the calls that read or write objects.
    Session,
}

pub(crate) struct Streams {
    watches: Pool<Holder>,
    sessions: Pool<Holder>,
}

/// A slot in a pool, which is held until the last clone is dropped. The slot is also stored as a
/// request extension, so that an upgraded connection can keep the slot after the response.
#[derive(Clone)]
pub(crate) struct StreamSlot {
    pub holder: Holder,
    /// Cancelled when the slot is revoked.
    pub abort: CancellationToken,
    _revocable: Option<Revocable>,
    _permit: Arc<Permit<Holder>>,
}

impl Streams {
    pub(crate) fn new(cores: usize) -> Self {
        let pool = |per_core: usize, budget: memory::Budget, bytes_per_slot: usize| {
            Pool::sized_by(move || (per_core * cores.max(2)).min(budget.bytes() / bytes_per_slot))
        };
        Self {
            watches: pool(WATCHES_PER_CORE, memory::WATCHES, WATCH_BYTES),
            sessions: pool(SESSIONS_PER_CORE, memory::SESSIONS, SESSION_BYTES),
        }
    }

    /// Takes a slot for a request. Returns `None` if the request is not limited (see [`Abort`]).
    pub(crate) fn open(
        &self,
        kind: Kind,
        holder: Holder,
        request: &http::Extensions,
    ) -> Result<Option<StreamSlot>, ApiError> {
        let Some(Abort(abort)) = request.get() else {
            return Ok(None);
        };
        let (pool, weight) = match kind {
            Kind::Watch(query_length) => (
                &self.watches,
                1 + query_length * SELECTOR_BYTES_PER_QUERY_BYTE / WATCH_BYTES,
            ),
            Kind::Session => (&self.sessions, 1),
        };
        // Many clients may share an address. So an address that has too many slots loses its oldest
        // requests, instead of having new ones refused.
        let permit = if matches!(holder, Holder::Address(_)) {
            pool.take_replacing(holder.clone(), weight, abort.clone())
        } else {
            pool.take_cancelling(holder.clone(), weight, abort.clone())
        };
        Ok(Some(StreamSlot {
            holder,
            abort: abort.clone(),
            _revocable: request.get().cloned(),
            _permit: Arc::new(permit.map_err(|_| too_many_requests(RETRY_AFTER_SECONDS))?),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If one namespace has filled a pool, a request from another namespace takes one of its slots.
    #[test]
    fn a_stream_pool_filled_by_one_namespace_evicts_a_stream_to_admit_another_namespace() {
        // Each case has a kind of request, and how many of them fill the pool. A watch with a query
        // of 6000 bytes counts as 16.
        for (kind, total) in [
            (Kind::Watch(300), 2 * WATCHES_PER_CORE),
            (Kind::Watch(6000), 2 * WATCHES_PER_CORE / 16),
            (Kind::Session, 2 * SESSIONS_PER_CORE),
        ] {
            let streams = Streams::new(1);
            let open = |namespace: &str| {
                let mut request = http::Extensions::new();
                request.insert(Abort(CancellationToken::new()));
                streams.open(kind, Holder::Namespace(namespace.into()), &request)
            };
            let mut greedy = Vec::new();
            while let Ok(Some(slot)) = open("greedy") {
                greedy.push(slot);
            }
            assert_eq!(greedy.len(), total);
            assert!(open("other").is_ok());
            let aborted = greedy.iter().filter(|slot| slot.abort.is_cancelled());
            assert_eq!(aborted.count(), 1);
        }
    }
}
