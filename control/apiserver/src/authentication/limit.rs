//! Rate and concurrency limits of the sign-in endpoints.
//!
//! The web UI's OIDC sign-in has two endpoints: one lists the providers, and the other relays a
//! token request to a provider.
//!
//! Client addresses are hashed to a fixed number of buckets, so memory is constant. The rate limit
//! is the generic cell rate algorithm (GCRA). Each bucket stores a time. A request moves that time
//! forward by its *cost*, and is refused if the time would then be more than `BURST` in the future.
//! With a cost of 500 ms, a client gets 30 requests at once, and then 2 a second.

use caravel_api::ApiError;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The cost of listing the providers, which allows 20 requests a second.
pub(super) const LIST_COST: Duration = Duration::from_millis(50);
/// The cost of relaying a token request, which allows 2 requests a second.
pub(super) const RELAY_COST: Duration = Duration::from_millis(500);
/// How far into the future a bucket's time may move.
const BURST: Duration = Duration::from_secs(15);
const BUCKETS: u64 = 256;
/// The maximum number of token requests that are relayed concurrently.
const MAX_RELAYED: usize = 32;

pub(crate) struct Limits {
    hasher: RandomState,
    /// Each bucket's time: when its past requests will have been paid for.
    paid_until: Mutex<HashMap<u64, Instant>>,
    relayed: Semaphore,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            paid_until: Mutex::default(),
            relayed: Semaphore::new(MAX_RELAYED),
        }
    }
}

fn too_many() -> ApiError {
    ApiError::too_many_requests("too many sign-in requests, please try again later", 1)
}

impl Limits {
    /// Applies the rate limit to one request. `cost` is `LIST_COST` or `RELAY_COST`.
    pub(super) fn charge(&self, client: Option<IpAddr>, cost: Duration) -> Result<(), ApiError> {
        // IPv6 clients count by their /64, because one host may use that whole range.
        let client = client.map(|address| match address.to_canonical() {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() >> 64,
        });
        let (bucket, now) = (self.hasher.hash_one(client) % BUCKETS, Instant::now());
        let mut paid_until = self.paid_until.lock();
        let until = paid_until.get(&bucket).map_or(now, |until| now.max(*until)) + cost;
        if until > now + BURST {
            return Err(too_many());
        }
        paid_until.insert(bucket, until);
        Ok(())
    }

    /// Takes a permit to relay one token request, or fails if none is left.
    pub(super) fn enter(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        self.relayed.try_acquire().map_err(|_| too_many())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sign_in_requests_are_rate_limited_per_client_after_a_burst() {
        let limits = Limits::default();
        let admits = |client: u8| {
            limits
                .charge(Some([192, 0, 2, client].into()), RELAY_COST)
                .is_ok()
        };
        assert_eq!((0..100).filter(|_| admits(0)).count(), 30);
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!((0..100).filter(|_| admits(0)).count(), 4);
        // Other clients are not limited, unless they happen to share the bucket.
        assert!((1..20).any(admits));
    }
}
