//! Reads the servers' clock from a response's `Date` header. That clock decides when a node's
//! certificates expire, because the node's own clock may be wrong.

use anyhow::Context as _;
use caravel_api::clock::{Reading, distance};
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use std::time::{Duration, Instant, SystemTime};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait after this machine's clock has jumped. The servers' clocks may have been set at
/// the same moment, and the servers need this long to agree on the new time.
const SETTLE: Duration = Duration::from_secs(4);
/// A clock jump is ignored unless it exceeds the minimum lifetime of a service account token.
const MIN_JUMP: Duration = Duration::from_secs(caravel_auth::token::MIN_TTL);

/// A simultaneous reading of the server's clock, this machine's clock and the monotonic clock.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub server: SystemTime,
    /// Whether the server refused the node's certificate.
    pub unauthorized: bool,
    local: SystemTime,
    at: Instant,
}

impl Sample {
    pub async fn take(client: &kube::Client) -> anyhow::Result<Self> {
        let request = http::Request::get("/readyz").body(kube::client::Body::empty())?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, client.send(request)).await??;
        let date = response.headers().get(http::header::DATE);
        let date = date.context("the response has no date")?;
        Ok(Self {
            server: DateTimeParser::new().parse_timestamp(date)?.into(),
            unauthorized: response.status() == http::StatusCode::UNAUTHORIZED,
            local: caravel_host::clock::machine(),
            at: Instant::now(),
        })
    }

    /// Whether a clock has jumped since `earlier`, so that the pods' tokens would be renewed too
    /// late.
    ///
    /// The caller then reloads the daemon. A forward jump of only this machine's clock does not
    /// count: it merely renews the tokens early, and after a reload, new connections might reject
    /// the servers' certificates as expired.
    pub fn has_jumped_since(&self, earlier: &Self) -> bool {
        let elapsed = self.at - earlier.at;
        let server_has_jumped = distance(self.server, earlier.server + elapsed) > MIN_JUMP;
        let local_has_fallen_behind = self.local + MIN_JUMP < earlier.local + elapsed;
        server_has_jumped || local_has_fallen_behind
    }
}

/// Sleeps for `period`, or until shortly after this machine's clock jumps. `before` is an earlier
/// reading of that clock, and `before.now()` is the time that it would show now without a jump.
pub(super) async fn sleep_unless_clock_jumps(period: Duration, before: Reading) {
    let jumped = async {
        while distance(before.now(), caravel_host::clock::machine()) <= MIN_JUMP {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep(SETTLE).await;
    };
    let _ = tokio::time::timeout(period, jumped).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_that_delays_tokens_is_noticed_and_a_constant_offset_is_not() {
        let start = Instant::now();
        let sample = |elapsed, server, local| Sample {
            server: SystemTime::UNIX_EPOCH + Duration::from_secs(server),
            local: SystemTime::UNIX_EPOCH + Duration::from_secs(local),
            at: start + Duration::from_secs(elapsed),
            unauthorized: false,
        };
        // The first three columns are the monotonic, the server's and the local clock, in seconds.
        // In the earlier sample these were 0, 9000 and 0, so the local clock was 9000 s behind.
        for (elapsed, server, local, expected) in [
            (30, 9031, 30, false),
            (5000, 14_000, 5000, false),
            // Only the local clock has jumped, and forward.
            (30, 9030, 9030, false),
            // The local clock was set back.
            (5000, 14_000, 30, true),
            // The server's clock was set back, or forward.
            (30, 30, 30, true),
            (30, 18_000, 9030, true),
        ] {
            let found = sample(elapsed, server, local).has_jumped_since(&sample(0, 9000, 0));
            assert_eq!(found, expected, "{elapsed} {server} {local}");
        }
    }
}
