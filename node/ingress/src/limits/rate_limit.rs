//! The per-client rate and connection limits of one namespace's Ingresses. The algorithm is nginx's
//! leaky bucket with `nodelay`.
//!
//! A bucket is stored as the time at which it will be empty. Each request moves that time forward,
//! and a request is refused while that time is too far ahead. For example, at 5 requests per second
//! with a `burst_multiplier` of 2, each request adds 0.2 s, and the time may be 2 s ahead. So 11
//! requests pass at once, and then 5 in each second.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_ingress_rules::Limits;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The capacity of the maps `recent` and `older`. When `recent` is full, it replaces `older`. That
/// evicts the clients that have been inactive since the previous replacement. A client that is in
/// neither map starts with an empty bucket.
const MAX_CLIENTS: usize = 7000;

#[derive(Default)]
pub(crate) struct Limiter {
    /// Hashes an Ingress and a client's address to the key of the maps in `State`.
    keys: RandomState,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The times at which each client's per-second and per-minute buckets will be empty.
    recent: HashMap<u64, [Instant; 2]>,
    older: HashMap<u64, [Instant; 2]>,
    /// The open requests of each client. The proxy's own limit on open requests bounds this map.
    open: HashMap<u64, u32>,
}

/// A request that counts as open until this is dropped.
pub(crate) struct Open(Arc<Limiter>, u64);

#[derive(Debug)]
pub(crate) struct Exceeded;

impl Limiter {
    /// Counts a request against the limits of `ingress`. If there is a connection limit, returns a
    /// guard that the caller must keep while the request is open.
    pub fn admit(
        self: &Arc<Self>,
        ingress: &str,
        limits: &Limits,
        client: IpAddr,
        now: Instant,
    ) -> Result<Option<Open>, Exceeded> {
        if limits.exempt.iter().any(|range| range.contains(&client)) {
            return Ok(None);
        }
        // One IPv6 host may use a whole /64, so all of that prefix counts as one client.
        let key = match client {
            IpAddr::V4(ip) => self.keys.hash_one((ingress, ip)),
            IpAddr::V6(ip) => self.keys.hash_one((ingress, ip.to_bits() >> 64)),
        };
        let mut state = self.state.lock();
        state.count(key, limits, now)?;
        if limits.connections == 0 {
            return Ok(None);
        }
        let open = state.open.entry(key).or_default();
        if *open >= limits.connections {
            return Err(Exceeded);
        }
        *open += 1;
        Ok(Some(Open(self.clone(), key)))
    }
}

impl State {
    /// Adds a request to the client's buckets, unless it exceeds a rate. A rate of 0 is no limit.
    fn count(&mut self, key: u64, limits: &Limits, now: Instant) -> Result<(), Exceeded> {
        if self.recent.len() >= MAX_CLIENTS {
            self.older = std::mem::take(&mut self.recent);
        }
        let older = || self.older.get(&key).copied().unwrap_or([now; 2]);
        let stored = self.recent.entry(key).or_insert_with(older);
        // Work on a copy, so that a request that one bucket refuses does not fill the other.
        let mut buckets = *stored;
        let rates = [(limits.per_second, 1), (limits.per_minute, 60)];
        for (empty_at, (rate, seconds)) in buckets.iter_mut().zip(rates) {
            if rate == 0 {
                continue;
            }
            let period = Duration::from_secs(seconds);
            let interval = period / rate;
            if empty_at.saturating_duration_since(now) > period * limits.burst_multiplier {
                return Err(Exceeded);
            }
            *empty_at = now.max(*empty_at) + interval;
        }
        *stored = buckets;
        Ok(())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let Self(limiter, key) = &*self;
        let open = &mut limiter.state.lock().open;
        match open.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                open.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(per_second: u32, per_minute: u32, connections: u32) -> Limits {
        let exempt = vec!["10.0.0.0/8".parse().unwrap()];
        Limits {
            per_second,
            per_minute,
            connections,
            burst_multiplier: 2,
            exempt,
        }
    }

    #[test]
    fn a_client_gets_its_burst_and_then_its_rate() {
        // Columns: the limits, the client, and how many of 100 requests pass at 0, 1 and 30
        // seconds.
        for (limits, client, expected) in [
            (limits(5, 0, 0), "192.0.2.1", [11, 5, 11]),
            (limits(0, 10, 0), "192.0.2.1", [21, 0, 5]),
            (limits(5, 6, 0), "2001:db8::1", [11, 2, 3]),
            (limits(0, 0, 3), "192.0.2.1", [3, 3, 3]),
            (limits(1, 1, 1), "10.0.0.1", [100, 100, 100]),
        ] {
            let (limiter, start) = (Arc::<Limiter>::default(), Instant::now());
            let passed = [0, 1, 30].map(|seconds| {
                let now = start + Duration::from_secs(seconds);
                let admit = |_| {
                    limiter
                        .admit("a", &limits, client.parse().unwrap(), now)
                        .ok()
                };
                Vec::from_iter((0..100).filter_map(admit)).len()
            });
            assert_eq!(passed, expected, "{limits:?}");
            assert!(limiter.state.lock().open.is_empty());
        }
    }

    #[test]
    fn rate_limiter_memory_is_bounded_and_an_active_client_stays_throttled() {
        let (limiter, limits, now) = (Arc::<Limiter>::default(), limits(1, 0, 0), Instant::now());
        let admits = |ingress, ip: u32| {
            limiter
                .admit(ingress, &limits, IpAddr::V4(ip.into()), now)
                .is_ok()
        };
        while admits("a", 0) {}
        for other in 1..50_000 {
            assert!(admits("a", other) && !admits("a", 0));
        }
        assert!(admits("b", 0));
        let state = limiter.state.lock();
        assert!(state.recent.len() + state.older.len() <= 2 * MAX_CLIENTS);
    }
}
