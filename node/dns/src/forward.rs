//! Forwards queries to the upstream nameservers in their configured order, with unhealthy ones
//! last.
//!
//! As in CoreDNS's `forward`, a failed query only makes a nameserver a *suspect*, which gets health
//! checks. A suspect is *down* only if its checks fail, because a timeout for one name does not
//! show that the nameserver itself is broken.

mod exchange;
mod nameservers;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::message::{Question, Reply, Transport};
use crate::metrics::Metrics;
use exchange::exchange;
pub(crate) use exchange::{read_frame, write_frame};
pub use nameservers::Nameservers;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_PAUSE: Duration = Duration::from_millis(500);
/// A nameserver is down after this many failed health checks.
const MAX_FAILS: u32 = 2;
/// Health checks stop for a nameserver that no query has needed for this long.
const FORGET_AFTER: Duration = Duration::from_secs(600);

pub(crate) struct Forwarder {
    suspects: Mutex<HashMap<SocketAddr, Suspect>>,
    /// Wakes the health checks when there is a new suspect.
    suspected: Notify,
    metrics: Arc<Metrics>,
}

struct Suspect {
    /// The number of failed health checks.
    fails: u32,
    last_needed: Instant,
}

impl Forwarder {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            suspects: Mutex::default(),
            suspected: Notify::new(),
            metrics,
        }
    }

    /// Forwards a query, and returns the first NOERROR or NXDOMAIN reply, or else the last reply,
    /// with the reply's size on the wire. As in libc, the next nameserver is tried if one refuses
    /// or fails.
    pub async fn forward(
        &self,
        question: &Question,
        nameservers: &[SocketAddr],
        transport: Transport,
    ) -> Option<(Reply, usize)> {
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let mut last_reply = None;
        // A nameserver is a last resort if it is down, or has timed out for this query.
        let mut queue = VecDeque::from(self.order(nameservers));
        while let Some((is_last_resort, address)) = queue.pop_front() {
            let start = Instant::now();
            // Even an error reply is better than waiting for a last resort.
            if start >= deadline || (is_last_resort && last_reply.is_some()) {
                break;
            }
            let attempt_deadline = deadline.min(start + ATTEMPT_TIMEOUT);
            let attempt = timeout_at(attempt_deadline, exchange(question, address, transport));
            let received = match attempt.await {
                Ok(result) => result.ok(),
                Err(_timeout) => {
                    // The query may merely have been lost, so queue the nameserver again.
                    let as_last_resort = true;
                    queue.push_back((as_last_resort, address));
                    None
                }
            };
            let Some((reply, size)) = received else {
                tracing::debug!(%address, name = %question.name, "no response from a nameserver");
                self.mark_suspect(address);
                continue;
            };
            self.metrics.forwarded(address, reply.code, start.elapsed());
            self.mark_healthy(address);
            if matches!(reply.code, ResponseCode::NoError | ResponseCode::NXDomain) {
                return Some((reply, size));
            }
            last_reply = Some((reply, size));
        }
        last_reply
    }

    /// Returns the nameservers in the order to try them, each with whether it is down.
    pub fn order(&self, nameservers: &[SocketAddr]) -> Vec<(bool, SocketAddr)> {
        let mut suspects = self.suspects.lock();
        let mut ordered = Vec::with_capacity(nameservers.len());
        for address in nameservers {
            let mut is_down = false;
            if let Some(suspect) = suspects.get_mut(address) {
                suspect.last_needed = Instant::now();
                is_down = suspect.fails >= MAX_FAILS;
            }
            ordered.push((is_down, *address));
        }
        ordered.sort_by_key(|(is_down, _)| *is_down);
        if ordered.first().is_some_and(|(is_down, _)| *is_down) {
            self.metrics.all_down.inc();
        }
        ordered
    }

    fn mark_suspect(&self, address: SocketAddr) {
        let last_needed = Instant::now();
        let mut suspects = self.suspects.lock();
        suspects.entry(address).or_insert(Suspect {
            fails: 0,
            last_needed,
        });
        self.suspected.notify_one();
    }

    fn mark_healthy(&self, address: SocketAddr) {
        let suspect = self.suspects.lock().remove(&address);
        if suspect.is_some_and(|suspect| suspect.fails >= MAX_FAILS) {
            tracing::info!(%address, "an upstream nameserver responds again");
        }
    }

    /// Checks each suspect until it responds. Never returns.
    pub async fn check_health(&self) {
        loop {
            let addresses: Vec<SocketAddr> = {
                let mut suspects = self.suspects.lock();
                suspects.retain(|_, suspect| suspect.last_needed.elapsed() < FORGET_AFTER);
                suspects.keys().copied().collect()
            };
            if addresses.is_empty() {
                self.suspected.notified().await;
                continue;
            }
            let checks = addresses.into_iter().map(|address| self.check(address));
            futures::future::join_all(checks).await;
            sleep(CHECK_PAUSE).await;
        }
    }

    /// Runs one health check. Any response counts as success, whatever its code.
    async fn check(&self, address: SocketAddr) {
        let root = Question::new(Name::root(), RecordType::NS);
        let result = timeout(CHECK_TIMEOUT, exchange(&root, address, Transport::Udp)).await;
        if result.is_ok_and(|response| response.is_ok()) {
            return self.mark_healthy(address);
        }
        self.metrics.check_failed(address);
        if let Some(suspect) = self.suspects.lock().get_mut(&address) {
            suspect.fails = suspect.fails.saturating_add(1);
            if suspect.fails == MAX_FAILS {
                tracing::warn!(%address, "an upstream nameserver does not respond");
            }
        }
    }
}
