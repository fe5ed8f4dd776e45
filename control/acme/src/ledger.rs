//! The *ledger* of a namespace: its recent ACME orders, back-offs and proved hosts, from which its
//! rate limits are computed. This module does no I/O.
//!
//! The *tenant* is whoever can write to the namespace. A namespace has *proved* a host once the CA
//! has validated that host for one of the namespace's own orders. A *duplicate* is a certificate
//! for exactly the same hosts as an earlier one.
//!
//! All namespaces share one ACME account, so the ledger keeps each namespace within a share of the
//! CA's limits. A *back-off* follows a failure, and the tenant can reset it by changing the hosts
//! or the annotation `caravel.io/acme-retry`. A *limit* counts orders in a time window, and cannot
//! be reset. For example, with at most 2 orders in three hours:
//!
//! ```text
//! 10:00  the first order fails     back-off until 10:01
//! 10:01  the second order fails    back-off until 10:05, limit until 13:00
//! ```
//!
//! The ledger is stored where the tenant cannot write (ADR 61). An order is recorded as failed
//! before it is placed, so that it still counts if the leader changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use caravel_api::time::after;
use caravel_ingress_rules::MAX_SECRETS_OF_NAMESPACE;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::context::digest;
use crate::failure::Failure;
use crate::secret::Leaf;
use crate::wanted::{MAX_HOSTS_OF_NAMESPACE, WantedCertificate};

pub const MINUTE: i64 = 60;
pub const HOUR: i64 = 3600;
pub const DAY: i64 = 24 * HOUR;
/// The window of Let's Encrypt's limit on orders. Like all `i64` durations here, it is in seconds.
const ORDER_WINDOW: i64 = 3 * HOUR;
/// The window of Let's Encrypt's limits on certificates.
const WEEK: i64 = 7 * DAY;
/// The most failed validations of one host in an hour. Let's Encrypt allows five, so one is left
/// for another namespace.
const MAX_FAILED_VALIDATIONS: usize = 4;
/// The most certificates for one set of hosts in a week, as Let's Encrypt allows.
const MAX_DUPLICATES: usize = 5;
/// How many of these certificates can be ordered without a pause.
const QUICK_DUPLICATES: usize = 3;
/// The pause before each further duplicate. In this time, the CA's limit refills by one
/// certificate.
const DUPLICATE_PAUSE: i64 = 34 * HOUR;
/// How long a namespace keeps its proof of a host that it no longer requests. With a longer time,
/// the namespace could take back a host that has moved to another namespace.
const PROOF_RETENTION: i64 = HOUR;
/// The message that is recorded before an attempt. It remains if the attempt never finishes.
const INTERRUPTED: &str = "the order was interrupted";
pub const MAX_RETRY_AFTER: Duration = Duration::from_secs(WEEK.unsigned_abs());

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Ledger {
    /// The directory URL of the CA that the orders and certificates belong to.
    pub directory: String,
    /// The hosts that the namespace has proved and still requests. No other namespace gets a
    /// certificate for them.
    pub hosts: BTreeSet<String>,
    /// When the namespace stopped requesting a proved host, by the host's digest. Other namespaces
    /// may take such a host.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    released: BTreeMap<String, Timestamp>,
    /// The last certificate of each of the tenant's Secrets, by the Secret's name.
    pub issued: BTreeMap<String, Issued>,
    /// The back-off of each Secret, by its name.
    pub backoffs: BTreeMap<String, Backoff>,
    /// The recent orders, oldest first.
    orders: Vec<Order>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Issued {
    pub at: Timestamp,
    /// A digest of the hosts.
    pub hosts: String,
    /// The certificate's identifier for renewal information (RFC 9773).
    pub id: Option<String>,
    /// The time of renewal that the CA suggests.
    pub renew_at: Option<Timestamp>,
    /// When to request the CA's suggestion again.
    pub check_at: Timestamp,
    /// Consecutive transient failures of the request for renewal information.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_failures: Option<u32>,
    /// The middle of the certificate's lifetime. It is stored here because the tenant could forge
    /// the certificate in the Secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub half_life: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Backoff {
    /// A digest of the hosts and the retry annotation. The back-off ends when this digest changes.
    pub request: String,
    pub failures: u32,
    pub until: Timestamp,
    pub message: String,
}

impl Backoff {
    /// Whether `message` describes a failure or a delay. This is false while the first attempt is
    /// running.
    pub fn has_failed(&self) -> bool {
        self.message != INTERRUPTED
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Order {
    at: Timestamp,
    /// A digest of the hosts.
    hosts: String,
    /// Digests of the domains under which this order counts as a new certificate.
    domains: BTreeSet<String>,
    /// Digests of the hosts that failed validation.
    failed: BTreeSet<String>,
    /// The end of the delay that the CA requested with `Retry-After`.
    retry_at: Option<Timestamp>,
    /// Whether the order got one of the last [`MAX_DUPLICATES`] certificates for its hosts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    issued: bool,
}

/// The last two labels of `host`, which approximate the registered domain that the CA limits. All
/// hosts below a suffix such as `co.uk` count as one domain, which is stricter than the CA.
fn domain(host: &str) -> &str {
    let dot = host.rmatch_indices('.').nth(1);
    dot.map_or(host, |(index, _)| &host[index + 1..])
}

fn request_digest(wanted: &WantedCertificate) -> String {
    digest([&wanted.hosts_digest(), &wanted.retry])
}

impl Ledger {
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
            && self.released.is_empty()
            && self.issued.is_empty()
            && self.backoffs.is_empty()
            && self.orders.is_empty()
    }

    /// Releases the proved hosts that are no longer requested. A released host that is requested
    /// again within [`PROOF_RETENTION`] counts as proved again, unless another namespace has taken
    /// it.
    pub fn update_proved_hosts(
        &mut self,
        requested: &BTreeSet<&str>,
        is_taken: impl Fn(&str) -> bool,
        now: Timestamp,
    ) {
        self.released
            .retain(|_, at| after(*at, PROOF_RETENTION) > now && *at <= after(now, DAY));
        for host in requested {
            let key = digest([host]);
            if self.released.contains_key(&key) && !is_taken(host) {
                self.released.remove(&key);
                self.hosts.insert((*host).to_owned());
            }
        }
        self.hosts.retain(|host| {
            let is_requested = requested.contains(host.as_str());
            if !is_requested && self.released.len() < MAX_HOSTS_OF_NAMESPACE {
                self.released.insert(digest([host]), now);
            }
            is_requested
        });
    }

    /// Drops the entries that no limit needs any more, and those written by a clock that was far
    /// ahead. `leaf` reads a Secret's certificate. If another CA has been configured, only the
    /// proved and released hosts are kept.
    pub fn prune(
        &mut self,
        wanted: &[WantedCertificate],
        leaf: impl Fn(&str) -> Option<Leaf>,
        config: &Config,
        now: Timestamp,
    ) {
        if self.directory != config.directory.as_str() {
            *self = Self {
                directory: config.directory.to_string(),
                hosts: std::mem::take(&mut self.hosts),
                released: std::mem::take(&mut self.released),
                ..Self::default()
            };
        }
        let secrets = BTreeMap::from_iter(wanted.iter().map(|wanted| (&wanted.secret, wanted)));
        let tomorrow = after(now, DAY);
        let mut unwanted = 0;
        self.issued.retain(|secret, issued| {
            if secrets.contains_key(secret) {
                return issued.at <= tomorrow;
            }
            // The entry of a Secret that is no longer wanted is kept while that Secret still holds
            // the unexpired certificate.
            let is_stored =
                leaf(secret).is_some_and(|stored| stored.id == issued.id && stored.not_after > now);
            unwanted += usize::from(is_stored);
            is_stored && unwanted <= MAX_SECRETS_OF_NAMESPACE
        });
        self.backoffs.retain(|secret, backoff| {
            let is_same = |wanted: &&WantedCertificate| request_digest(wanted) == backoff.request;
            secrets.get(secret).is_some_and(is_same) && backoff.until <= after(tomorrow, WEEK)
        });
        self.orders.retain(|order| {
            let window = if order.domains.is_empty() && !order.issued {
                ORDER_WINDOW
            } else {
                WEEK
            };
            order.at <= tomorrow && (after(order.at, window) > now || order.retry_at > Some(now))
        });
    }

    /// Whether the Secret's last certificate had the same hosts. CAs do not count such a renewal as
    /// a new certificate.
    fn is_renewal(&self, wanted: &WantedCertificate) -> bool {
        let issued = self.issued.get(&wanted.secret);
        issued.is_some_and(|issued| issued.hosts == wanted.hosts_digest())
    }

    /// The end of the delay that the CA requested for these hosts, with a description. It is the
    /// only limit that also applies to resuming an order.
    pub fn retry_after(
        &self,
        wanted: &WantedCertificate,
        now: Timestamp,
    ) -> Option<(Timestamp, String)> {
        let hosts = wanted.hosts_digest();
        let same = self.orders.iter().filter(|order| order.hosts == hosts);
        let until = same.filter_map(|order| order.retry_at).max()?;
        (until > now).then(|| (until, "the CA requested a delay".to_owned()))
    }

    /// If a limit forbids a new order now, returns when the limit expires, and a description of it.
    pub fn limit(
        &self,
        wanted: &WantedCertificate,
        config: &Config,
        now: Timestamp,
    ) -> Option<(Timestamp, String)> {
        let mut limits = Vec::from_iter(self.retry_after(wanted, now));
        if let Some(at) = self.below_limit_at(config.max_orders, ORDER_WINDOW, |_| true) {
            let count = config.max_orders;
            let why = format!(
                "this namespace has placed {count} orders in 3 hours (acme-namespace-orders)"
            );
            limits.push((at, why));
        }
        limits.extend(self.duplicate_limit(wanted));
        for host in wanted.hosts.keys() {
            let (host_digest, domain_digest) = (digest([host]), digest([domain(host)]));
            let failed = self.below_limit_at(MAX_FAILED_VALIDATIONS, HOUR, |order| {
                order.failed.contains(&host_digest)
            });
            let why =
                || format!("{host} has failed {MAX_FAILED_VALIDATIONS} validations in an hour");
            limits.extend(failed.map(|at| (at, why())));
            let count = config.max_certificates;
            let full =
                self.below_limit_at(count, WEEK, |order| order.domains.contains(&domain_digest));
            if let Some(at) = full.filter(|_| !self.is_renewal(wanted)) {
                let why = format!(
                    "this namespace got {count} new certificates under {} in a week (acme-namespace-certificates)",
                    domain(host)
                );
                limits.push((at, why));
            }
        }
        limits.into_iter().max().filter(|(at, _)| *at > now)
    }

    /// The limit on duplicates: after [`QUICK_DUPLICATES`] in a week, each further one needs a
    /// pause, and [`MAX_DUPLICATES`] is the maximum. The limit expires at the latest when the
    /// Secret's certificate is due for renewal, so it never delays a renewal.
    fn duplicate_limit(&self, wanted: &WantedCertificate) -> Option<(Timestamp, String)> {
        let hosts = wanted.hosts_digest();
        let is_same = |order: &Order| order.issued && order.hosts == hosts;
        let quick = self.below_limit_at(QUICK_DUPLICATES, WEEK, is_same)?;
        let paused = self.below_limit_at(1, DUPLICATE_PAUSE, is_same)?.min(quick);
        let full = self.below_limit_at(MAX_DUPLICATES, WEEK, is_same);
        let until = full.map_or(paused, |at| at.max(paused));
        let issued = self
            .issued
            .get(&wanted.secret)
            .filter(|issued| issued.hosts == hosts);
        let due = issued
            .into_iter()
            .flat_map(|issued| [issued.half_life, issued.renew_at]);
        let count = self.orders.iter().filter(|order| is_same(order)).count();
        let why = format!(
            "this namespace got {count} certificates for the same hosts in a week, and CAs allow about {MAX_DUPLICATES}. Keep the Secret instead of deleting it"
        );
        Some((due.flatten().fold(until, Timestamp::min), why))
    }

    /// Applies a limit of `max` orders in `window` seconds to the orders for which `counts` is
    /// true. Returns the time at which the limit allows the next order, or `None` if fewer than
    /// `max` such orders are recorded.
    fn below_limit_at(
        &self,
        max: usize,
        window: i64,
        counts: impl Fn(&Order) -> bool,
    ) -> Option<Timestamp> {
        let mut newest_first = self.orders.iter().rev().filter(|order| counts(order));
        Some(after(newest_first.nth(max.saturating_sub(1))?.at, window))
    }

    fn new_domains(&self, wanted: &WantedCertificate) -> BTreeSet<String> {
        let new_hosts = wanted.hosts.keys().filter(|_| !self.is_renewal(wanted));
        new_hosts.map(|host| digest([domain(host)])).collect()
    }

    fn last_order(&mut self, wanted: &WantedCertificate) -> Option<&mut Order> {
        let hosts = wanted.hosts_digest();
        self.orders.iter_mut().rfind(|order| order.hosts == hosts)
    }

    fn push_order(&mut self, wanted: &WantedCertificate, now: Timestamp) {
        self.orders.push(Order {
            at: now,
            hosts: wanted.hosts_digest(),
            domains: self.new_domains(wanted),
            ..Order::default()
        });
    }

    fn backoff(&mut self, wanted: &WantedCertificate) -> &mut Backoff {
        let backoff = self.backoffs.entry(wanted.secret.clone()).or_default();
        backoff.request = request_digest(wanted);
        backoff
    }

    /// Counts an attempt as failed in advance. The message of an earlier failure stays until this
    /// attempt has a result.
    fn count_attempt(&mut self, wanted: &WantedCertificate) -> &mut Backoff {
        let backoff = self.backoff(wanted);
        if backoff.failures == 0 {
            backoff.message = INTERRUPTED.to_owned();
        }
        backoff.failures = backoff.failures.saturating_add(1);
        backoff
    }

    /// Records a new order before it is placed. `expires` is the expiry of the certificate that it
    /// renews.
    pub fn begin(
        &mut self,
        wanted: &WantedCertificate,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) {
        self.push_order(wanted, now);
        let backoff = self.count_attempt(wanted);
        backoff.until = after(now, delay(backoff.failures, false, expires, now));
    }

    /// Records an attempt to resume an order. `placed` is when the order was placed. The order is
    /// added only if the ledger lacks it, so it counts once.
    pub fn resume(&mut self, wanted: &WantedCertificate, placed: Timestamp, now: Timestamp) {
        if self
            .last_order(wanted)
            .is_none_or(|order| order.at < placed)
        {
            self.push_order(wanted, now);
        }
        self.count_attempt(wanted);
    }

    /// Lifts the back-off once the order is stored, so that a new leader can resume the order at
    /// once.
    pub fn record_placed(&mut self, wanted: &WantedCertificate) {
        self.backoff(wanted).until = Timestamp::UNIX_EPOCH;
    }

    /// Records why a limit delays the order, for metrics and `doctor`. A failure's message takes
    /// precedence.
    pub fn record_delay(&mut self, wanted: &WantedCertificate, why: &str) {
        let backoff = self.backoff(wanted);
        if backoff.failures == 0 || !backoff.has_failed() {
            why.clone_into(&mut backoff.message);
        }
    }

    pub fn record_failed_validations(&mut self, wanted: &WantedCertificate, hosts: &[String]) {
        if let Some(order) = self.last_order(wanted) {
            order.failed.extend(hosts.iter().map(|host| digest([host])));
        }
    }

    /// Records that the CA has accepted the CSR. The CA counts the certificate whether or not it is
    /// ever fetched.
    pub fn record_finalized(&mut self, wanted: &WantedCertificate) {
        let domains = self.new_domains(wanted);
        if let Some(order) = self.last_order(wanted) {
            order.issued = true;
            order.domains.extend(domains);
        }
        let hosts = wanted.hosts_digest();
        let newest_first = self.orders.iter_mut().rev();
        let same = newest_first.filter(|order| order.issued && order.hosts == hosts);
        for order in same.skip(MAX_DUPLICATES) {
            order.issued = false;
        }
    }

    /// Records that the certificate was fetched, whether or not it can be stored.
    pub fn record_issued(&mut self, wanted: &WantedCertificate, leaf: &Leaf, now: Timestamp) {
        self.record_finalized(wanted);
        self.hosts.extend(wanted.hosts.keys().cloned());
        let issued = Issued {
            at: now,
            hosts: wanted.hosts_digest(),
            id: leaf.id.clone(),
            renew_at: None,
            check_at: now,
            check_failures: None,
            half_life: Some(after(leaf.not_before, leaf.lifetime() / 2)),
        };
        self.issued.insert(wanted.secret.clone(), issued);
    }

    /// Records the failure of the last order for these hosts, and sets the back-off.
    pub fn record_failure(
        &mut self,
        wanted: &WantedCertificate,
        failure: &Failure,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) {
        let pause = failure.retry_after.map(|pause| pause.min(MAX_RETRY_AFTER));
        let retry_at = pause.map(|pause| after(now, pause.as_secs().cast_signed()));
        self.record_failed_validations(wanted, &failure.hosts);
        if let Some(order) = self.last_order(wanted) {
            // An order that got no certificate does not count against the limit of its domains.
            order.domains.retain(|_| order.issued);
            order.retry_at = retry_at;
        }
        if let Some(backoff) = self.backoffs.get_mut(&wanted.secret) {
            let backoff_end = after(
                now,
                delay(backoff.failures, failure.is_permanent, expires, now),
            );
            backoff.until = retry_at.map_or(backoff_end, |at| at.max(backoff_end));
            backoff.message.clone_from(&failure.message);
        }
    }
}

/// The back-off in seconds: 1, 4, 16 minutes and so on, up to an hour. The cap is a day after a
/// permanent failure, which will repeat until somebody changes something. Near the certificate's
/// expiry, before or after it, the cap shrinks to a quarter of the time between now and the expiry,
/// but not below a minute.
fn delay(failures: u32, is_permanent: bool, expires: Option<Timestamp>, now: Timestamp) -> i64 {
    let longest = if is_permanent { DAY } else { HOUR };
    let distance = expires.map(|at| (at.as_second() - now.as_second()).abs());
    let longest = distance.map_or(longest, |distance| (distance / 4).clamp(MINUTE, longest));
    (MINUTE << (2 * failures.saturating_sub(1).min(8))).min(longest)
}

#[cfg(test)]
mod tests;
