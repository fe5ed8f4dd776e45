//! Rate-limits wrong guesses of a join secret that the administrator picked. There is one limit for
//! each source address, and a total limit for the whole server.
//!
//! Only failures count, so any number of machines can join at once. An attacker can exhaust the
//! total limit and so delay legitimate joins. The limits are therefore not applied if the secret is
//! too long to guess.
//!
//! Each limit is a leaky bucket, stored as its *expiry*: the time at which it will be empty again.
//! Every failure moves the expiry one interval later.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

/// The length from which a secret cannot be guessed online. `openssl rand -hex 16` prints this many
/// characters.
const MIN_STRONG_LENGTH: usize = 32;

/// Whether guesses of this secret must be limited. In a secret of the form `ID:SECRET`, the ID does
/// not count toward the length, because logs show the ID.
pub(crate) fn is_weak(secret: &str) -> bool {
    secret.rsplit(':').next().unwrap_or_default().len() < MIN_STRONG_LENGTH
}

/// Allows `burst` failures at once, and then one in each `interval`.
struct Limit {
    burst: u32,
    interval: Duration,
}

const PER_ADDRESS: Limit = Limit {
    burst: 10,
    interval: Duration::from_secs(60),
};
const TOTAL: Limit = Limit {
    burst: 100,
    interval: Duration::from_secs(6),
};

impl Limit {
    /// Whether the bucket with this `expiry` has room for one more failure.
    fn allows(&self, expiry: Instant, now: Instant) -> bool {
        expiry <= now + self.interval * (self.burst - 1)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many wrong secrets were tried, so this one was not checked")]
pub(crate) struct TooManyFailures;

#[derive(Default)]
struct Expiries {
    total: Option<Instant>,
    /// The expiry for each address. The map stays small, because only a failure adds an address,
    /// and [`TOTAL`] limits the failures.
    by_address: HashMap<Option<IpAddr>, Instant>,
}

#[derive(Default)]
pub(crate) struct Attempts(Mutex<Expiries>);

impl Attempts {
    /// Runs `attempt` unless a limit is reached, and counts a result of `None` as a failure.
    /// Attempts run one at a time, so that concurrent attempts cannot exceed a limit.
    pub fn run<T>(
        &self,
        from: Option<IpAddr>,
        now: Instant,
        attempt: impl FnOnce() -> Option<T>,
    ) -> Result<Option<T>, TooManyFailures> {
        let from = from.map(|from| from.to_canonical());
        let mut expiries = self.0.lock();
        expiries.by_address.retain(|_, expiry| *expiry > now);
        let of_address = expiries.by_address.get(&from).copied().unwrap_or(now);
        let total = expiries.total.unwrap_or(now).max(now);
        if !PER_ADDRESS.allows(of_address, now) || !TOTAL.allows(total, now) {
            return Err(TooManyFailures);
        }
        let outcome = attempt();
        if outcome.is_none() {
            expiries
                .by_address
                .insert(from, of_address + PER_ADDRESS.interval);
            expiries.total = Some(total + TOTAL.interval);
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_secret_is_exempt() {
        let long = "0123456789abcdef".repeat(2);
        for (secret, expected) in [
            (long[1..].to_owned(), true),
            (long.clone(), false),
            (format!("id:{long}"), false),
            (format!("{long}:short"), true),
        ] {
            assert_eq!(is_weak(&secret), expected, "{secret}");
        }
    }

    #[test]
    #[rustfmt::skip] // a table
    fn attempts_with_a_wrong_secret_are_rate_limited_per_address_and_in_total() {
        let attempts = Attempts::default();
        let start = Instant::now();
        // Each row makes 200 attempts from each of its hosts, `seconds` after the start. `checked`
        // is the number of attempts that the limits let through.
        for (name, hosts, seconds, is_right, checked) in [
            ("successes are not limited", 1..2_u8, 0, true, 200),
            ("failures from one address", 1..2, 0, false, 10),
            ("the right secret from that address is not checked", 1..2, 0, true, 0),
            ("another address is not affected", 2..3, 0, true, 200),
            ("the first address gets one more attempt per minute", 1..2, 60, false, 1),
            ("failures from many addresses reach the total limit", 10..50, 3600, false, 100),
            ("the total limit also blocks a new address", 50..51, 3600, true, 0),
            ("the total limit allows one more attempt after six seconds", 50..60, 3606, false, 1),
        ] {
            let now = start + Duration::from_secs(seconds);
            let addresses = hosts.flat_map(|host| [IpAddr::from([192, 0, 2, host]); 200]);
            let results =
                addresses.map(|from| attempts.run(Some(from), now, || is_right.then_some(())));
            assert_eq!(results.filter(Result::is_ok).count(), checked, "{name}");
        }
    }
}
