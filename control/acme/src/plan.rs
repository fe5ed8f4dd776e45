//! Decides whether to order, renew or wait for one ACME certificate. This module does no I/O.
//!
//! The *ledger* is the controller's record of a namespace's certificates, back-offs and rate
//! limits. An *open order* is one that was placed and is not finished.

use caravel_api::time::after;
use caravel_controllers::EventRecord;
use caravel_ingress_rules::acme::reason::{DELAYED, FAILED, PENDING};
use jiff::Timestamp;

use crate::config::Config;
use crate::ledger::{DAY, HOUR, Issued, Ledger};
use crate::secret::{Leaf, SecretContent};
use crate::wanted::WantedCertificate;

/// The lifetime in seconds below which a certificate is short-lived. Let's Encrypt advises renewing
/// short-lived certificates after half of their lifetime, and others after two thirds.
const SHORT_LIFETIME: i64 = 10 * DAY;

// These are the values of the parameter `is_warning` of `WantedCertificate::events`.
const WARNING: bool = true;
const NORMAL: bool = false;

#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Places an order, or resumes the open one.
    Order(Renewal),
    /// Asks the CA when to renew the certificate with this identifier (RFC 9773).
    CheckRenewal(String),
    /// An order is needed, but must wait until the given time, or until something changes. The
    /// events say why.
    Wait(Option<Timestamp>, Vec<EventRecord>),
    /// The Secret needs no order until the given time, so earlier failures no longer matter.
    Idle(Option<Timestamp>, Vec<EventRecord>),
}

/// The certificate that an order replaces, if there is one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Renewal {
    pub expires: Option<Timestamp>,
    /// The old certificate's identifier, for the order's field `replaces` (RFC 9773).
    pub replaces: Option<String>,
}

/// Decides in two stages. The Secret's `content` says whether an order is needed. If it is, a
/// back-off, a rate limit or a missing proxy may still make the order wait.
pub fn next(
    wanted: &WantedCertificate,
    content: &SecretContent,
    ledger: &Ledger,
    has_open_order: bool,
    config: &Config,
    now: Timestamp,
) -> Step {
    let renewal = match content {
        SecretContent::Nothing => Renewal::default(),
        // Somebody else has created or changed the Secret.
        SecretContent::Unmanaged(why) => {
            let message = format!(
                "{why}, so it is left alone. To get a certificate, delete it or name another Secret"
            );
            return Step::Idle(None, wanted.events(WARNING, "SecretNotManaged", &message));
        }
        SecretContent::Certificate(leaf) => {
            // The identifier for renewal is taken from the ledger, because the namespace's users
            // can put any certificate into their Secret.
            let issued = ledger
                .issued
                .get(&wanted.secret)
                .filter(|issued| issued.id == leaf.id);
            let due = renew_at(leaf, issued);
            let covers_all_hosts = wanted.hosts.keys().all(|host| leaf.hosts.contains(host));
            if !has_open_order && due > now && covers_all_hosts {
                return check_renewal_or_idle(issued, due, now);
            }
            Renewal {
                expires: Some(leaf.not_after),
                replaces: issued.and_then(|issued| issued.id.clone()),
            }
        }
    };
    order_or_wait(renewal, wanted, ledger, has_open_order, config, now)
}

/// Returns the step for a certificate that needs no order before `due`. Meanwhile, the CA is asked
/// from time to time for its suggested time of renewal, which needs the ledger's identifier.
fn check_renewal_or_idle(issued: Option<&Issued>, due: Timestamp, now: Timestamp) -> Step {
    match issued {
        Some(Issued {
            id: Some(id),
            check_at,
            ..
        }) => {
            if *check_at <= now {
                Step::CheckRenewal(id.clone())
            } else {
                Step::Idle(Some(due.min(*check_at)), Vec::new())
            }
        }
        _ => Step::Idle(Some(due), Vec::new()),
    }
}

/// Returns the step for a certificate that needs an order.
fn order_or_wait(
    renewal: Renewal,
    wanted: &WantedCertificate,
    ledger: &Ledger,
    has_open_order: bool,
    config: &Config,
    now: Timestamp,
) -> Step {
    // Only the CA's `Retry-After` delays an open order. A new order must obey all rate limits.
    let limit = if has_open_order {
        ledger.retry_after(wanted, now)
    } else {
        ledger.limit(wanted, config, now)
    };
    if let Some(backoff) = ledger
        .backoffs
        .get(&wanted.secret)
        .filter(|backoff| backoff.until > now)
    {
        let until = limit.map_or(backoff.until, |(at, _)| at.max(backoff.until));
        let message = format!(
            "{}. Next attempt at {until}",
            backoff.message.trim_end_matches('.')
        );
        Step::Wait(Some(until), wanted.events(WARNING, FAILED, &message))
    } else if let Some((until, why)) = limit {
        let message = format!("{why}. Next attempt at {until}");
        Step::Wait(Some(until), wanted.events(WARNING, DELAYED, &message))
    } else if !has_open_order && wanted.hosts.values().any(|frontends| frontends.is_empty()) {
        // One of the hosts has no proxy (frontend) yet that could serve its challenge.
        Step::Wait(
            None,
            wanted.events(NORMAL, PENDING, wanted.no_frontend_reason),
        )
    } else {
        Step::Order(renewal)
    }
}

/// Returns when to renew: at the time that the CA has suggested, or else at the usual fraction of
/// the lifetime. `issued` is the ledger's record of the certificate.
fn renew_at(leaf: &Leaf, issued: Option<&Issued>) -> Timestamp {
    let lifetime = leaf.lifetime();
    let usual_age = if lifetime < SHORT_LIFETIME {
        lifetime / 2
    } else {
        lifetime / 3 * 2
    };
    let usual = after(leaf.not_before, usual_age);
    let Some(issued) = issued else {
        return usual;
    };
    // Whatever the CA suggests, renew before the last tenth of the lifetime.
    let latest = after(leaf.not_after, -lifetime / 10);
    // A wrong clock, or a CA that always suggests renewing now, must not cause a loop of renewals.
    let earliest = after(issued.at, (lifetime / 4).min(HOUR));
    issued.renew_at.unwrap_or(usual).min(latest).max(earliest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_renewal_time_is_bounded_and_follows_the_lifetime_unless_the_ca_suggests_one() {
        let at = |second| Timestamp::from_second(second).unwrap();
        // All times are seconds since the start of the certificate's validity.
        for (lifetime, issued_at, suggested, expected) in [
            (90 * DAY, 0, None, 60 * DAY),
            (6 * DAY, 0, None, 3 * DAY),
            (60, 0, None, 30),
            (90 * DAY, 0, Some(70 * DAY), 70 * DAY),
            // A late suggestion is moved to 90% of the lifetime.
            (90 * DAY, 0, Some(999 * DAY), 81 * DAY),
            // A renewal waits for an hour after the issuance, even with a wrong clock.
            (90 * DAY, 0, Some(-DAY), HOUR),
            (90 * DAY, 100 * DAY, None, 100 * DAY + HOUR),
        ] {
            let leaf = Leaf {
                hosts: [].into(),
                not_before: at(0),
                not_after: at(lifetime),
                id: None,
            };
            let issued = Issued {
                at: at(issued_at),
                renew_at: suggested.map(at),
                ..Issued::default()
            };
            assert_eq!(
                renew_at(&leaf, Some(&issued)),
                at(expected),
                "{lifetime} {suggested:?}"
            );
        }
    }
}
