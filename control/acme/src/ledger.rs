//! The *ledger* of a namespace: its recent ACME orders, back-offs and validated hosts, from which
//! its rate limits are computed. This module does no I/O.
//!
//! All namespaces share one ACME account, so the ledger keeps each namespace within a share of the
//! CA's limits. A *back-off* follows a failure. The namespace's users can reset it by changing the
//! hosts or the annotation `caravel.io/acme-retry`. A *limit* counts orders in a time window, and
//! cannot be reset. For example, with at most 2 orders in three hours:
//!
//! ```text
//! 10:00  the first order fails     back-off until 10:01
//! 10:01  the second order fails    back-off until 10:05, limit until 13:00
//! ```
//!
//! The ledger is stored where the namespace's users cannot write (ADR 61).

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
/// The most *duplicates* in a week, as Let's Encrypt allows. Duplicates are certificates for
/// exactly the same set of hosts.
const MAX_DUPLICATES: usize = 5;
/// How many of these certificates can be ordered without a pause.
const QUICK_DUPLICATES: usize = 3;
/// The pause before each further duplicate. In this time, the CA's limit refills by one
/// certificate.
const DUPLICATE_PAUSE: i64 = 34 * HOUR;
/// How long a namespace can reclaim a validated host after it has stopped requesting the host. The
/// time is short, so that an old validation cannot win back a host that has moved elsewhere.
const PROOF_RETENTION: i64 = HOUR;
/// An entry that is further in the future than this was written by a wrong clock.
const MAX_CLOCK_SKEW: i64 = DAY;
/// The message that is recorded before an attempt. It remains if the attempt never finishes.
const INTERRUPTED: &str = "the order was interrupted";
pub const MAX_RETRY_AFTER: Duration = Duration::from_secs(WEEK.unsigned_abs());

/// The time until which a limit forbids an order, and the limit's description.
type Limit = (Timestamp, String);

/// The controller asks [`Ledger::limit`] whether it may order, and then reports each step:
///
/// 1. `begin` or `resume` counts the attempt as failed in advance. A change of leader may interrupt
///    the attempt before it has a result, and the attempt must then still count for the back-off.
/// 2. `record_placed` says that the order exists at the CA, and can be resumed.
/// 3. `record_finalized` says that the CA has accepted the CSR.
/// 4. `record_issued` or `record_failure` gives the result.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Ledger {
    /// The directory URL of the CA that the orders and certificates belong to.
    pub directory: String,
    /// The *proved* hosts: the CA has validated them for this namespace, which still requests them.
    /// No other namespace gets a certificate for them.
    pub hosts: BTreeSet<String>,
    /// The *released* hosts: they were proved, but are no longer requested, so other namespaces may
    /// take them. Each entry is the host's digest and the time of the release.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    released: BTreeMap<String, Timestamp>,
    /// The last certificate of each of the namespace's Secrets, by the Secret's name.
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
    /// One digest of all the certificate's host names.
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
    /// The middle of the certificate's lifetime. It is stored here because a user could forge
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
    /// One digest of all the ordered host names. Duplicates have the same digest.
    hosts: String,
    /// Digests of the domains under which this order counts as a new certificate.
    domains: BTreeSet<String>,
    /// Digests of the hosts that failed validation.
    failed: BTreeSet<String>,
    /// The end of the delay that the CA requested with `Retry-After`.
    retry_at: Option<Timestamp>,
    /// Whether the order got a certificate, and so counts against the limit on duplicates. Only the
    /// newest [`MAX_DUPLICATES`] such orders for the same hosts keep this flag.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    issued: bool,
}

impl Order {
    /// Whether a limit still counts the order, or its `Retry-After` is not over yet.
    fn is_needed(&self, now: Timestamp) -> bool {
        let counts_as_certificate = self.issued || !self.domains.is_empty();
        let window = if counts_as_certificate {
            WEEK
        } else {
            ORDER_WINDOW
        };
        after(self.at, window) > now || self.retry_at.is_some_and(|retry_at| retry_at > now)
    }
}

fn is_far_ahead(at: Timestamp, now: Timestamp) -> bool {
    at > after(now, MAX_CLOCK_SKEW)
}

/// The last two labels of `host`, which approximate the registered domain that the CA limits. All
/// hosts below a suffix such as `co.uk` count as one domain, which is stricter than the CA.
fn domain_of(host: &str) -> &str {
    let dot = host.rmatch_indices('.').nth(1);
    dot.map_or(host, |(index, _)| &host[index + 1..])
}

fn request_digest(wanted: &WantedCertificate) -> String {
    digest([&wanted.hosts_digest(), &wanted.retry_digest])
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
        // Forget the expired proofs, and those written by a clock that was far ahead.
        self.released
            .retain(|_, at| after(*at, PROOF_RETENTION) > now && !is_far_ahead(*at, now));
        // Restore the released hosts that are requested again.
        for host in requested {
            let key = digest([host]);
            if self.released.contains_key(&key) && !is_taken(host) {
                self.released.remove(&key);
                self.hosts.insert((*host).to_owned());
            }
        }
        // Release the hosts that are no longer requested.
        let unrequested = self
            .hosts
            .extract_if(.., |host| !requested.contains(host.as_str()));
        for host in unrequested {
            if self.released.len() < MAX_HOSTS_OF_NAMESPACE {
                self.released.insert(digest([host]), now);
            }
        }
    }

    /// Drops the entries that no limit needs any more, and those written by a clock that was far
    /// ahead. `read_certificate` reads the certificate in a Secret. If another CA has been
    /// configured, only the proved and released hosts are kept.
    pub fn prune(
        &mut self,
        wanted: &[WantedCertificate],
        read_certificate: impl Fn(&str) -> Option<Leaf>,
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
        let by_secret = BTreeMap::from_iter(wanted.iter().map(|one| (one.secret.as_str(), one)));
        self.prune_issued(&by_secret, read_certificate, now);
        self.prune_backoffs(&by_secret, now);
        self.orders
            .retain(|order| order.is_needed(now) && !is_far_ahead(order.at, now));
    }

    fn prune_issued(
        &mut self,
        wanted_by_secret: &BTreeMap<&str, &WantedCertificate>,
        read_certificate: impl Fn(&str) -> Option<Leaf>,
        now: Timestamp,
    ) {
        let mut unwanted_count = 0;
        self.issued.retain(|secret, issued| {
            if wanted_by_secret.contains_key(secret.as_str()) {
                return !is_far_ahead(issued.at, now);
            }
            // The entry of a Secret that is no longer wanted is kept while that Secret still holds
            // the unexpired certificate. The number of such entries is limited.
            let is_stored = read_certificate(secret)
                .is_some_and(|stored| stored.id == issued.id && stored.not_after > now);
            if !is_stored {
                return false;
            }
            unwanted_count += 1;
            unwanted_count <= MAX_SECRETS_OF_NAMESPACE
        });
    }

    /// Drops the back-offs whose request has changed or is gone.
    fn prune_backoffs(
        &mut self,
        wanted_by_secret: &BTreeMap<&str, &WantedCertificate>,
        now: Timestamp,
    ) {
        // No valid back-off is longer than a week.
        let latest_valid_end = after(now, MAX_CLOCK_SKEW + WEEK);
        self.backoffs.retain(|secret, backoff| {
            let Some(wanted) = wanted_by_secret.get(secret.as_str()) else {
                return false;
            };
            request_digest(wanted) == backoff.request && backoff.until <= latest_valid_end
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
    pub fn retry_after(&self, wanted: &WantedCertificate, now: Timestamp) -> Option<Limit> {
        let hosts_digest = wanted.hosts_digest();
        let same = self
            .orders
            .iter()
            .filter(|order| order.hosts == hosts_digest);
        let until = same.filter_map(|order| order.retry_at).max()?;
        (until > now).then(|| (until, "the CA requested a delay".to_owned()))
    }

    /// If a limit forbids a new order now, returns when the limit expires, and a description of it.
    /// If several limits apply, the one that expires last is returned.
    pub fn limit(
        &self,
        wanted: &WantedCertificate,
        config: &Config,
        now: Timestamp,
    ) -> Option<Limit> {
        let mut limits = Vec::new();
        limits.extend(self.retry_after(wanted, now));
        limits.extend(self.order_limit(config.max_orders));
        limits.extend(self.duplicate_limit(wanted));
        for host in wanted.hosts.keys() {
            limits.extend(self.failed_validation_limit(host));
            if let Some(limit) = self.domain_limit(domain_of(host), config.max_certificates)
                && !self.is_renewal(wanted)
            {
                limits.push(limit);
            }
        }
        let (until, why) = limits.into_iter().max()?;
        (until > now).then_some((until, why))
    }

    /// The limit on all of the namespace's orders.
    fn order_limit(&self, max: usize) -> Option<Limit> {
        let until = self.next_allowed_at(max, ORDER_WINDOW, |_any_order| true)?;
        let why =
            format!("this namespace has placed {max} orders in 3 hours (acme-namespace-orders)");
        Some((until, why))
    }

    fn failed_validation_limit(&self, host: &str) -> Option<Limit> {
        let host_digest = digest([host]);
        let has_failed = |order: &Order| order.failed.contains(&host_digest);
        let until = self.next_allowed_at(MAX_FAILED_VALIDATIONS, HOUR, has_failed)?;
        let why = format!("{host} has failed {MAX_FAILED_VALIDATIONS} validations in an hour");
        Some((until, why))
    }

    /// The limit on new certificates under one domain.
    fn domain_limit(&self, domain: &str, max: usize) -> Option<Limit> {
        let domain_digest = digest([domain]);
        let is_under_domain = |order: &Order| order.domains.contains(&domain_digest);
        let until = self.next_allowed_at(max, WEEK, is_under_domain)?;
        let why = format!(
            "this namespace got {max} new certificates under {domain} in a week (acme-namespace-certificates)"
        );
        Some((until, why))
    }

    /// The limit on duplicates. It never delays a renewal that is due. For a user who deletes the
    /// Secret every hour:
    ///
    /// ```text
    /// hours 0, 1, 2   three certificates without a pause
    /// hours 36, 70    two more, each after a pause of 34 hours
    /// hour 168        the next one, because the first is now a week old
    /// ```
    fn duplicate_limit(&self, wanted: &WantedCertificate) -> Option<Limit> {
        let hosts_digest = wanted.hosts_digest();
        let is_duplicate = |order: &Order| order.issued && order.hosts == hosts_digest;

        // Wait for `DUPLICATE_PAUSE` after the newest duplicate. The wait ends earlier once fewer
        // than `QUICK_DUPLICATES` duplicates are less than a week old.
        let no_pause_from = self.next_allowed_at(QUICK_DUPLICATES, WEEK, is_duplicate)?;
        let newest = self.orders.iter().rfind(|order| is_duplicate(order))?;
        let mut until = after(newest.at, DUPLICATE_PAUSE).min(no_pause_from);
        // At the weekly maximum, also wait until the count has fallen below it.
        if let Some(below_maximum_at) = self.next_allowed_at(MAX_DUPLICATES, WEEK, is_duplicate) {
            until = until.max(below_maximum_at);
        }
        if let Some(renewal_at) = self.renewal_due_at(&wanted.secret, &hosts_digest) {
            until = until.min(renewal_at);
        }

        let count = self
            .orders
            .iter()
            .filter(|order| is_duplicate(order))
            .count();
        let why = format!(
            "this namespace got {count} certificates for the same hosts in a week, and CAs allow about {MAX_DUPLICATES}. Keep the Secret instead of deleting it"
        );
        Some((until, why))
    }

    /// When the Secret's last certificate is due for renewal, if it is for these hosts.
    fn renewal_due_at(&self, secret: &str, hosts_digest: &str) -> Option<Timestamp> {
        let issued = self.issued.get(secret)?;
        if issued.hosts != hosts_digest {
            return None;
        }
        [issued.half_life, issued.renew_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Applies a limit of `max` orders in `window` seconds to the orders for which `counts` is
    /// true. Returns the time at which the limit allows the next order, or `None` if fewer than
    /// `max` such orders are recorded. That time may be in the past. For example, with orders at
    /// 10:00, 10:20 and 10:40, a limit of 2 in an hour allows the next order at 11:20.
    fn next_allowed_at(
        &self,
        max: usize,
        window: i64,
        counts: impl Fn(&Order) -> bool,
    ) -> Option<Timestamp> {
        let mut newest_first = self.orders.iter().rev().filter(|order| counts(order));
        // Fewer than `max` orders are left in the window once this one has left it.
        let oldest_counted = newest_first.nth(max.saturating_sub(1))?;
        Some(after(oldest_counted.at, window))
    }

    /// Digests of the domains under which the certificate counts as new. A renewal has none.
    fn new_domains(&self, wanted: &WantedCertificate) -> BTreeSet<String> {
        if self.is_renewal(wanted) {
            return BTreeSet::new();
        }
        let hosts = wanted.hosts.keys();
        hosts.map(|host| digest([domain_of(host)])).collect()
    }

    fn last_order(&mut self, wanted: &WantedCertificate) -> Option<&mut Order> {
        let hosts_digest = wanted.hosts_digest();
        self.orders
            .iter_mut()
            .rfind(|order| order.hosts == hosts_digest)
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
        // An interruption counts as a transient failure.
        let is_permanent = false;
        backoff.until = after(now, delay(backoff.failures, is_permanent, expires, now));
    }

    /// Records an attempt to resume an order that was placed at the time `placed`. The order is
    /// added only if the ledger lacks it, so that it counts once.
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

    /// Records why a limit delays the order, for metrics and `caravel doctor`. It never overwrites
    /// the message of a real failure.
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
        // The limit on duplicates needs only the newest ones. Unmark the others, so that `prune`
        // can drop them sooner.
        let hosts_digest = wanted.hosts_digest();
        let newest_first = self.orders.iter_mut().rev();
        let duplicates = newest_first.filter(|order| order.issued && order.hosts == hosts_digest);
        for order in duplicates.skip(MAX_DUPLICATES) {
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
            if !order.issued {
                order.domains.clear();
            }
            order.retry_at = retry_at;
        }
        if let Some(backoff) = self.backoffs.get_mut(&wanted.secret) {
            let seconds = delay(backoff.failures, failure.is_permanent, expires, now);
            let backoff_end = after(now, seconds);
            backoff.until = retry_at.map_or(backoff_end, |at| at.max(backoff_end));
            backoff.message.clone_from(&failure.message);
        }
    }
}

/// The back-off in seconds: 1, 4, 16 minutes and so on, up to an hour. The cap is a day after a
/// permanent failure, which will repeat until somebody changes something.
fn delay(failures: u32, is_permanent: bool, expires: Option<Timestamp>, now: Timestamp) -> i64 {
    let mut cap = if is_permanent { DAY } else { HOUR };
    if let Some(expires) = expires {
        // Retry more often near the certificate's expiry, both before and after it.
        let seconds_from_expiry = (expires.as_second() - now.as_second()).abs();
        cap = (seconds_from_expiry / 4).clamp(MINUTE, cap);
    }
    // The exponent is bounded to prevent an overflow. 4^8 minutes exceed any cap.
    let exponent = failures.saturating_sub(1).min(8);
    (MINUTE * 4_i64.pow(exponent)).min(cap)
}

#[cfg(test)]
mod tests;
