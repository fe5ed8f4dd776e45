//! Reads the servers' clock from a response's `Date`. It decides when a node's certificates expire; the node's own may be wrong.

use anyhow::Context as _;
use caravel_api::clock::{Reading, distance};
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use std::time::{Duration, Instant, SystemTime};

const DEADLINE: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_secs(1);
/// Servers that were set together with this machine take this long to agree on the new time.
const SETTLE: Duration = Duration::from_secs(4);
/// The shortest life of a service account token.
const STEP: Duration = Duration::from_secs(caravel_auth::token::MIN_TTL);

#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub server: SystemTime,
    /// The server refused the node's certificate.
    pub unauthorized: bool,
    local: SystemTime,
    at: Instant,
}

impl Sample {
    pub async fn take(client: &kube::Client) -> anyhow::Result<Self> {
        let request = http::Request::get("/readyz").body(kube::client::Body::empty())?;
        let response = tokio::time::timeout(DEADLINE, client.send(request)).await??;
        let date = response.headers().get(http::header::DATE);
        let date = date.context("the response has no date")?;
        Ok(Self {
            server: DateTimeParser::new().parse_timestamp(date)?.into(),
            unauthorized: response.status() == http::StatusCode::UNAUTHORIZED,
            local: SystemTime::now(),
            at: Instant::now(),
        })
    }

    /// Whether a clock was set since `earlier`, so that the pods' tokens would be renewed too late.
    ///
    /// Not if only this machine's went ahead: that renews them early, and new connections might then refuse the servers.
    pub fn stepped(&self, earlier: &Self) -> bool {
        let elapsed = self.at - earlier.at;
        distance(self.server, earlier.server + elapsed) > STEP
            || self.local + STEP < earlier.local + elapsed
    }
}

/// Sleeps for `period`, or until shortly after this machine's clock differs from `before`.
pub(super) async fn sleep_unless_set(period: Duration, before: Reading) {
    let set = async {
        while distance(before.now(), SystemTime::now()) <= STEP {
            tokio::time::sleep(TICK).await;
        }
        tokio::time::sleep(SETTLE).await;
    };
    let _ = tokio::time::timeout(period, set).await;
}

/// The remedy, if an error says that a server's certificate was refused. Clients pass on only the text of rustls's errors.
pub(super) fn tls_remedy(error: &str) -> Option<&'static str> {
    let (_, cause) = error.split_once("invalid peer certificate: ")?;
    if cause.starts_with("certificate expired") || cause.starts_with("certificate not valid yet") {
        return Some("this machine's clock or the server's is wrong: synchronize both with NTP");
    }
    let is_foreign = cause.starts_with("UnknownIssuer") || cause.starts_with("BadSignature");
    is_foreign.then_some("the server has another CA than this node: to join its cluster, delete tls in node-data-dir and restart with a new token")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_delays_tokens_is_noticed_and_a_constant_offset_is_not() {
        let start = Instant::now();
        let sample = |elapsed, server, local| Sample {
            server: SystemTime::UNIX_EPOCH + Duration::from_secs(server),
            local: SystemTime::UNIX_EPOCH + Duration::from_secs(local),
            at: start + Duration::from_secs(elapsed),
            unauthorized: false,
        };
        for (elapsed, server, local, stepped) in [
            (30, 9031, 30, false),
            (5000, 14_000, 5000, false),
            (30, 9030, 9030, false),
            (5000, 14_000, 30, true),
            (30, 30, 30, true),
            (30, 18_000, 9030, true),
        ] {
            let found = sample(elapsed, server, local).stepped(&sample(0, 9000, 0));
            assert_eq!(found, stepped, "{elapsed} {server} {local}");
        }
    }
}
