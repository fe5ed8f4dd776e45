//! Compares this server's clock with the other servers' clocks (docs/adr/058). If this server's
//! clock differs from the median, it is *overruled*: the process uses the median instead. For
//! example, if the other two servers show 09:00 and this machine shows 17:00, the process uses
//! 09:00, and shows a warning. The machine's clock is never changed.
//!
//! `clock::machine()` is the machine's own clock, and `clock::trusted()` is the time in use.

mod median;

use caravel_api::clock::{self, Reading};
use caravel_auth::signing_time;
use caravel_exporter::warnings::Warning;
use caravel_host::PerHost;
use caravel_peers::{CallFailure, GrpcTransport, roster};
use caravel_store::{Store, Target};
use futures::future::join_all;
use median::Clock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::time::{sleep, timeout};

const TICK: Duration = Duration::from_secs(1);
/// The interval between comparisons while this server's clock is right.
const PERIOD: Duration = Duration::from_secs(10);
/// If this server reaches no other server for this long, it trusts its own clock again. Otherwise
/// it could be stuck with a wrong time from the others: that time can make their certificates look
/// expired, and without a connection it would never be corrected.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(15);
const REMEDY: &str = "synchronize the clocks with NTP (systemd-timesyncd or chrony)";

/// Why the calls to a server fail.
enum Cause {
    /// A certificate has expired. The field is the warning's text.
    Expired(String),
    /// The error names no cause. A certificate may still have expired, so the call is soon retried.
    Unexplained,
}

/// Whether any other server's clock showed a plausible date at the last comparison. `PerHost` gives
/// each simulated host its own value.
static PEER_HAS_DATE: PerHost<AtomicBool> = PerHost::new(AtomicBool::default);

/// Whether any server's clock shows a plausible date, and not, say, 1970 for lack of a real-time
/// clock. If none does, the time in use is the latest one seen, which may be months old.
pub(crate) fn knows_date() -> bool {
    !signing_time::is_impossible(clock::machine()) || PEER_HAS_DATE.load(Ordering::Relaxed)
}

/// The times that another server has reported. A `Reading` keeps advancing after it is taken.
struct PeerTimes {
    machine: Reading,
    /// The latest time that the server has seen, with which it dates the certificates it signs.
    signing_time: Reading,
}

pub(crate) struct Clocks {
    store: Store,
    transport: Arc<GrpcTransport>,
    /// When any other server last responded.
    last_response: Instant,
    /// The servers whose port is open but whose last call failed, by ID.
    failing: BTreeMap<u64, Cause>,
    /// The current warnings, by their message. Each is shown until it is dropped.
    warnings: BTreeMap<String, Warning>,
}

impl Clocks {
    pub fn new(store: Store, transport: Arc<GrpcTransport>) -> Self {
        Self {
            store,
            transport,
            last_response: Instant::now(),
            failing: BTreeMap::new(),
            warnings: BTreeMap::new(),
        }
    }

    /// Compares the clocks every `PERIOD`, or every `TICK` while this server's clock is overruled
    /// or a failure is unexplained.
    pub async fn follow(mut self) -> std::convert::Infallible {
        loop {
            // The supervisor reports this task as stalled if the guard is held for too long.
            let stall_guard = caravel_supervisor::busy();
            self.compare(PERIOD).await;
            drop(stall_guard);
            let compared = Instant::now();
            sleep(TICK).await;
            while compared.elapsed() < PERIOD && !is_overruled() && !self.has_unexplained_failure()
            {
                sleep(TICK).await;
            }
        }
    }

    /// Compares the clocks once, leaving out the servers that do not respond within the timeout:
    ///
    /// 1. [`read`] fetches the times of every other server.
    /// 2. [`adopt`] makes their median the time in use.
    /// 3. `report` updates the warnings.
    pub async fn compare(&mut self, within: Duration) {
        let me = self.store.identity().node;
        let mut others = self.store.members().list();
        others.retain(|member| member.id != me);
        let targets = others.iter().map(|member| Target {
            id: member.id,
            address: member.address.clone(),
        });
        let requests = targets.map(|target| timeout(within, read(&self.transport, target)));
        let responses = join_all(requests).await;
        let mut peers = Vec::new();
        let mut failed_before = std::mem::take(&mut self.failing);
        let previous_response = self.last_response;
        for (member, response) in others.iter().zip(responses) {
            // The outer error is the timeout, and the inner one is the call's failure.
            match response {
                Ok(Ok(times)) => {
                    self.last_response = Instant::now();
                    if let Some(times) = times {
                        peers.push(Clock {
                            wall_clock: times.machine.now(),
                            signing_time: times.signing_time.now(),
                        });
                    }
                }
                // The port is open, but the call failed. If this failure does not reveal its cause,
                // keep the cause from the previous comparison.
                Ok(Err(failure)) if failure != CallFailure::NotConnected => {
                    let previous_cause = failed_before.remove(&member.id);
                    let cause = match expiry_warning(&self.name(member.id), failure) {
                        Some(message) => Cause::Expired(message),
                        None => previous_cause.unwrap_or(Cause::Unexplained),
                    };
                    self.failing.insert(member.id, cause);
                }
                // The server is unreachable or timed out, which says nothing about its clock.
                Ok(Err(_)) | Err(_) => {}
            }
        }
        // During a short loss of contact, the time in use stays as it is. After a long one, `peers`
        // is empty, so `adopt` falls back on this server's own clock.
        let has_response = self.last_response > previous_response;
        let is_isolated = previous_response.elapsed() > ISOLATION_TIMEOUT;
        if others.is_empty() || has_response || is_isolated {
            adopt(&peers, others.len() + 1);
        }
        let mut problems = Vec::new();
        for cause in self.failing.values() {
            if let Cause::Expired(message) = cause {
                problems.push(message.clone());
            }
        }
        problems.extend(own_problem(!peers.is_empty()).map(str::to_owned));
        self.report(problems);
    }

    fn has_unexplained_failure(&self) -> bool {
        self.failing
            .values()
            .any(|cause| matches!(cause, Cause::Unexplained))
    }

    fn name(&self, id: u64) -> String {
        let members = roster::living(&self.store.snapshot()).unwrap_or_default();
        let member = members.into_iter().find(|member| member.id == id);
        member.map_or_else(|| id.to_string(), |member| member.name)
    }

    fn report(&mut self, problems: Vec<String>) {
        self.warnings
            .retain(|message, _| problems.contains(message));
        for message in problems {
            self.warnings.entry(message).or_insert_with_key(|message| {
                tracing::warn!("{message}: {REMEDY}");
                Warning::problem(message, REMEDY)
            });
        }
    }
}

/// Fetches a server's times. Returns `None` if the server's release does not report them.
async fn read(transport: &GrpcTransport, target: Target) -> Result<Option<PeerTimes>, CallFailure> {
    let response = transport.observe(&target).await;
    let response = response.map_err(|status| CallFailure::of(&status))?;
    let reading = |ms: Option<u64>| {
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms?));
        time.map(Reading::new)
    };
    match (reading(response.clock_ms), reading(response.latest_ms)) {
        (Some(machine), Some(signing_time)) => Ok(Some(PeerTimes {
            machine,
            signing_time,
        })),
        _ => Ok(None),
    }
}

/// Makes the median of all clocks the time in use. `servers` is the number of members.
fn adopt(peers: &[Clock], servers: usize) {
    let own = Clock {
        wall_clock: clock::machine(),
        signing_time: signing_time::now(),
    };
    let time = median::choose_time(own, peers, clock::trusted());
    // From now on, `clock::trusted()` follows this time if the machine's clock is far from it.
    clock::set_expected(time);
    let has_date = |peer: &Clock| !signing_time::is_impossible(peer.wall_clock);
    PEER_HAS_DATE.store(peers.iter().any(has_date), Ordering::Relaxed);
    // A clock that was ahead may have pushed the signing time into the future. If a majority of the
    // servers confirms this time, set the signing time back to it.
    if median::is_confirmed(time, peers, servers) {
        signing_time::reset(time);
    }
}

fn is_overruled() -> bool {
    !clock::agree(clock::machine(), clock::trusted())
}

/// The warning's text, if this server's own clock is not set or is overruled.
fn own_problem(has_peers: bool) -> Option<&'static str> {
    if signing_time::is_impossible(clock::machine()) {
        Some(
            "the clock is not set, so this server uses the others' time, or else the latest that it knows of",
        )
    } else if has_peers && is_overruled() {
        Some("the clock differs from the other servers', so this server uses their time")
    } else {
        None
    }
}

/// The warning's text, if the TLS handshake with a server failed because of an expired certificate.
fn expiry_warning(name: &str, failure: CallFailure) -> Option<String> {
    let (what, theirs, ours) = match failure {
        CallFailure::OwnCertificateExpired => {
            ("refuses this server's certificate as", "ahead", "behind")
        }
        CallFailure::PeerCertificateExpired => {
            ("presents a certificate that has", "behind", "ahead")
        }
        CallFailure::NotConnected | CallFailure::Other => return None,
    };
    Some(format!(
        "server {name} {what} expired: its clock is months {theirs}, or this server's is {ours}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_certificate_is_reported_as_a_wrong_clock() {
        for (failure, expected) in [
            (
                CallFailure::PeerCertificateExpired,
                Some("its clock is months behind"),
            ),
            (
                CallFailure::OwnCertificateExpired,
                Some("its clock is months ahead"),
            ),
            (CallFailure::Other, None),
        ] {
            let found = expiry_warning("two", failure);
            assert_eq!(found.is_some(), expected.is_some(), "{failure:?}");
            if let (Some(message), Some(part)) = (found, expected) {
                assert!(message.contains(part), "{message}");
            }
        }
    }
}
