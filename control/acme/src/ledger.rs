//! A namespace's recent orders, back-offs and proved hosts, from which its limits follow. Pure.
//!
//! It is stored where the tenant cannot write (ADR 61). An order is recorded as failed before it is placed, so that no change of
//! leader forgets one.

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
use crate::wanted::{MAX_HOSTS_OF_NAMESPACE, Wanted};

pub const MINUTE: i64 = 60;
pub const HOUR: i64 = 3600;
pub const DAY: i64 = 24 * HOUR;
/// The windows of Let's Encrypt's limits.
const ORDER_WINDOW: i64 = 3 * HOUR;
const WEEK: i64 = 7 * DAY;
/// Of one host in an hour. Let's Encrypt allows an account five, so one is left for another namespace.
const MAX_FAILED_VALIDATIONS: usize = 4;
/// Certificates for one set of hosts in a week, as Let's Encrypt allows. From the fourth on, each waits as long as it takes to refill one.
const MAX_DUPLICATES: usize = 5;
const QUICK_DUPLICATES: usize = 3;
const DUPLICATE_PAUSE: i64 = 34 * HOUR;
/// A proof outlasts a gap in its request for this long. An older one could take back a host that has moved.
const MAX_GAP: i64 = HOUR;
const INTERRUPTED: &str = "the order was interrupted";
pub const MAX_RETRY_AFTER: Duration = Duration::from_secs(WEEK.unsigned_abs());

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Ledger {
    pub directory: String,
    /// Those that the namespace has proved and still requests. No other gets a certificate for them.
    pub hosts: BTreeSet<String>,
    /// When it stopped requesting a proved host, by the host's digest. Others may take such a host.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    released: BTreeMap<String, Timestamp>,
    /// Both by the name of the Secret.
    pub issued: BTreeMap<String, Issued>,
    pub backoffs: BTreeMap<String, Backoff>,
    /// The oldest first.
    orders: Vec<Order>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Issued {
    pub at: Timestamp,
    /// A digest.
    pub hosts: String,
    /// As RFC 9773 identifies the certificate.
    pub id: Option<String>,
    /// When the CA suggests to renew, and when it is asked again.
    pub renew_at: Option<Timestamp>,
    pub check_at: Timestamp,
    /// Transient failures in a row of that request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_failures: Option<u32>,
    /// The middle of its lifetime. The Secret cannot tell, because the tenant writes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub half_life: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Backoff {
    /// A digest of the hosts and the retry annotation. The back-off ends when it changes.
    pub request: String,
    pub failures: u32,
    pub until: Timestamp,
    pub message: String,
}

impl Backoff {
    /// False while the first order is running.
    pub fn has_failed(&self) -> bool {
        self.message != INTERRUPTED
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Order {
    at: Timestamp,
    /// A digest.
    hosts: String,
    /// Digests of the domains under which it got a new certificate, and of the hosts that failed validation.
    domains: BTreeSet<String>,
    failed: BTreeSet<String>,
    /// From the CA's `Retry-After`.
    retry_at: Option<Timestamp>,
    /// It got one of the last [`MAX_DUPLICATES`] certificates for its hosts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    issued: bool,
}

/// The last two labels. Below a suffix such as `co.uk`, that is stricter than the CA's registered domain.
fn domain(host: &str) -> &str {
    let dot = host.rmatch_indices('.').nth(1);
    dot.map_or(host, |(index, _)| &host[index + 1..])
}

fn request(wanted: &Wanted) -> String {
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

    /// Releases the proved hosts that are not requested, and takes back those that are requested again in time.
    pub fn hold(
        &mut self,
        requested: &BTreeSet<&str>,
        is_taken: impl Fn(&str) -> bool,
        now: Timestamp,
    ) {
        self.released
            .retain(|_, at| after(*at, MAX_GAP) > now && *at <= after(now, DAY));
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

    /// Drops what no limit needs any more, and what was written by a clock that was far ahead. `leaf` reads a Secret's certificate.
    pub fn prune(
        &mut self,
        wanted: &[Wanted],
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
        let secrets = BTreeMap::from_iter(wanted.iter().map(|it| (&it.secret, it)));
        let tomorrow = after(now, DAY);
        let mut unwanted = 0;
        self.issued.retain(|secret, issued| {
            if secrets.contains_key(secret) {
                return issued.at <= tomorrow;
            }
            let is_stored = leaf(secret).is_some_and(|it| it.id == issued.id && it.not_after > now);
            unwanted += usize::from(is_stored);
            is_stored && unwanted <= MAX_SECRETS_OF_NAMESPACE
        });
        self.backoffs.retain(|secret, backoff| {
            let is_same = |wanted: &&Wanted| request(wanted) == backoff.request;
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

    /// CAs do not count a certificate for the same hosts as new.
    fn is_renewal(&self, wanted: &Wanted) -> bool {
        let issued = self.issued.get(&wanted.secret);
        issued.is_some_and(|it| it.hosts == wanted.hosts_digest())
    }

    /// The only limit that also applies to resuming an order.
    pub fn retry_after(&self, wanted: &Wanted, now: Timestamp) -> Option<(Timestamp, String)> {
        let hosts = wanted.hosts_digest();
        let same = self.orders.iter().filter(|order| order.hosts == hosts);
        let until = same.filter_map(|order| order.retry_at).max()?;
        (until > now).then(|| (until, "the CA requested a delay".to_owned()))
    }

    /// Until when a limit forbids an order, and which. The tenant can end a back-off, but none of these.
    pub fn limit(
        &self,
        wanted: &Wanted,
        config: &Config,
        now: Timestamp,
    ) -> Option<(Timestamp, String)> {
        let mut limits = Vec::from_iter(self.retry_after(wanted, now));
        if let Some(at) = self.room_at(config.max_orders, ORDER_WINDOW, |_| true) {
            let count = config.max_orders;
            let why = format!(
                "this namespace has placed {count} orders in 3 hours (acme-namespace-orders)"
            );
            limits.push((at, why));
        }
        limits.extend(self.duplicate_limit(wanted));
        for host in wanted.hosts.keys() {
            let (own, parent) = (digest([host]), digest([domain(host)]));
            let failed = self.room_at(MAX_FAILED_VALIDATIONS, HOUR, |it| it.failed.contains(&own));
            let why =
                || format!("{host} has failed {MAX_FAILED_VALIDATIONS} validations in an hour");
            limits.extend(failed.map(|at| (at, why())));
            let count = config.max_certificates;
            let full = self.room_at(count, WEEK, |it| it.domains.contains(&parent));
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

    /// It ends when the Secret's certificate is due, so it never delays a renewal.
    fn duplicate_limit(&self, wanted: &Wanted) -> Option<(Timestamp, String)> {
        let hosts = wanted.hosts_digest();
        let is_same = |order: &Order| order.issued && order.hosts == hosts;
        let quick = self.room_at(QUICK_DUPLICATES, WEEK, is_same)?;
        let paused = self.room_at(1, DUPLICATE_PAUSE, is_same)?.min(quick);
        let full = self.room_at(MAX_DUPLICATES, WEEK, is_same);
        let until = full.map_or(paused, |at| at.max(paused));
        let issued = self
            .issued
            .get(&wanted.secret)
            .filter(|it| it.hosts == hosts);
        let due = issued
            .into_iter()
            .flat_map(|it| [it.half_life, it.renew_at]);
        let count = self.orders.iter().filter(|order| is_same(order)).count();
        let why = format!(
            "this namespace got {count} certificates for the same hosts in a week, and CAs allow about {MAX_DUPLICATES}. Keep the Secret instead of deleting it"
        );
        Some((due.flatten().fold(until, Timestamp::min), why))
    }

    /// When fewer than `max` of the orders that count are within the window.
    fn room_at(
        &self,
        max: usize,
        window: i64,
        counts: impl Fn(&Order) -> bool,
    ) -> Option<Timestamp> {
        let mut newest_first = self.orders.iter().rev().filter(|order| counts(order));
        Some(after(newest_first.nth(max.saturating_sub(1))?.at, window))
    }

    fn new_domains(&self, wanted: &Wanted) -> BTreeSet<String> {
        let new_hosts = wanted.hosts.keys().filter(|_| !self.is_renewal(wanted));
        new_hosts.map(|host| digest([domain(host)])).collect()
    }

    fn last_order(&mut self, wanted: &Wanted) -> Option<&mut Order> {
        let hosts = wanted.hosts_digest();
        self.orders.iter_mut().rfind(|order| order.hosts == hosts)
    }

    fn push_order(&mut self, wanted: &Wanted, now: Timestamp) {
        self.orders.push(Order {
            at: now,
            hosts: wanted.hosts_digest(),
            domains: self.new_domains(wanted),
            ..Order::default()
        });
    }

    fn backoff(&mut self, wanted: &Wanted) -> &mut Backoff {
        let backoff = self.backoffs.entry(wanted.secret.clone()).or_default();
        backoff.request = request(wanted);
        backoff
    }

    /// The reason of an earlier failure stays until this attempt has a result.
    fn count_attempt(&mut self, wanted: &Wanted) -> &mut Backoff {
        let backoff = self.backoff(wanted);
        if backoff.failures == 0 {
            backoff.message = INTERRUPTED.to_owned();
        }
        backoff.failures = backoff.failures.saturating_add(1);
        backoff
    }

    /// `expires` is that of the certificate which the order renews.
    pub fn begin(&mut self, wanted: &Wanted, expires: Option<Timestamp>, now: Timestamp) {
        self.push_order(wanted, now);
        let backoff = self.count_attempt(wanted);
        backoff.until = after(now, delay(backoff.failures, false, expires, now));
    }

    /// An order counts once, however often it is resumed.
    pub fn resume(&mut self, wanted: &Wanted, placed: Timestamp, now: Timestamp) {
        if self
            .last_order(wanted)
            .is_none_or(|order| order.at < placed)
        {
            self.push_order(wanted, now);
        }
        self.count_attempt(wanted);
    }

    /// The order can be resumed, so the next leader need not wait.
    pub fn record_placed(&mut self, wanted: &Wanted) {
        self.backoff(wanted).until = Timestamp::UNIX_EPOCH;
    }

    /// Keeps the reason for metrics and `doctor`, unless a failure has given one. It delays nothing.
    pub fn record_delay(&mut self, wanted: &Wanted, why: &str) {
        let backoff = self.backoff(wanted);
        if backoff.failures == 0 || !backoff.has_failed() {
            why.clone_into(&mut backoff.message);
        }
    }

    pub fn record_failed_validations(&mut self, wanted: &Wanted, hosts: &[String]) {
        if let Some(order) = self.last_order(wanted) {
            order.failed.extend(hosts.iter().map(|host| digest([host])));
        }
    }

    /// The CA has accepted the CSR, and counts the certificate whether or not it is ever fetched.
    pub fn record_finalized(&mut self, wanted: &Wanted) {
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

    /// The certificate has been fetched, whether or not it can be stored.
    pub fn record_issued(&mut self, wanted: &Wanted, leaf: &Leaf, now: Timestamp) {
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

    /// Of the last order for these hosts.
    pub fn record_failure(
        &mut self,
        wanted: &Wanted,
        failure: &Failure,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) {
        let pause = failure.retry_after.map(|it| it.min(MAX_RETRY_AFTER));
        let retry_at = pause.map(|pause| after(now, pause.as_secs().cast_signed()));
        self.record_failed_validations(wanted, &failure.hosts);
        if let Some(order) = self.last_order(wanted) {
            order.domains.retain(|_| order.issued);
            order.retry_at = retry_at;
        }
        if let Some(backoff) = self.backoffs.get_mut(&wanted.secret) {
            let own = after(
                now,
                delay(backoff.failures, failure.is_refusal, expires, now),
            );
            backoff.until = retry_at.map_or(own, |at| at.max(own));
            backoff.message.clone_from(&failure.message);
        }
    }
}

/// In seconds: 1, 4, 16 minutes and so on. It shrinks as a certificate nears its expiry, and grows as slowly afterwards.
fn delay(failures: u32, is_refusal: bool, expires: Option<Timestamp>, now: Timestamp) -> i64 {
    let longest = if is_refusal { DAY } else { HOUR };
    let distance = expires.map(|at| (at.as_second() - now.as_second()).abs());
    let longest = distance.map_or(longest, |distance| (distance / 4).clamp(MINUTE, longest));
    (MINUTE << (2 * failures.saturating_sub(1).min(8))).min(longest)
}

#[cfg(test)]
mod tests;
