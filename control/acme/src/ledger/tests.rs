//! Tests the rate limits on a namespace's ACME orders, with a namespace that orders as often as it
//! may. The *ledger* is the stored history of the namespace's orders.

use super::*;
use crate::tests::config;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

/// A request for a certificate for `hosts`, to be stored in the Secret `secret`.
fn wanted(secret: &str, hosts: &[&str]) -> WantedCertificate {
    WantedCertificate {
        secret: secret.to_owned(),
        hosts: hosts
            .iter()
            .map(|host| ((*host).to_owned(), [].into()))
            .collect(),
        ..WantedCertificate::default()
    }
}

/// Reads a Secret's certificate for [`Ledger::prune`]. In these tests, no Secret has one.
fn no_certificate(_secret: &str) -> Option<Leaf> {
    None
}

/// A certificate that is valid for `lifetime` seconds from `now`.
fn certificate(now: Timestamp, lifetime: i64) -> Leaf {
    Leaf {
        hosts: [].into(),
        not_before: now,
        not_after: after(now, lifetime),
        id: None,
    }
}

/// The expiry to pass for an order that renews no certificate.
const NO_EXPIRY: Option<Timestamp> = None;

/// How every order of a simulation ends.
#[derive(Clone, Copy)]
enum Outcome<'a> {
    Succeeds,
    Fails(&'a Failure),
}

/// Tries to order once a minute for `duration` seconds, ignoring back-offs. `request_in` gives the
/// certificate to order in each minute. Returns how many orders were placed.
fn orders_in(
    duration: i64,
    request_in: impl Fn(i64) -> WantedCertificate,
    outcome: Outcome<'_>,
) -> usize {
    let (mut ledger, mut placed) = (Ledger::default(), 0);
    for minute in 0..duration / MINUTE {
        let (request, now) = (request_in(minute), at(minute * MINUTE));
        ledger.prune(
            std::slice::from_ref(&request),
            no_certificate,
            &config(),
            now,
        );
        if ledger.limit(&request, &config(), now).is_some() {
            continue;
        }
        ledger.begin(&request, NO_EXPIRY, now);
        match outcome {
            Outcome::Fails(failure) => ledger.record_failure(&request, failure, NO_EXPIRY, now),
            Outcome::Succeeds => {
                let no_lifetime = 0;
                ledger.record_issued(&request, &certificate(now, no_lifetime), now);
            }
        }
        placed += 1;
        // The limits must survive storing and loading the ledger.
        ledger = serde_json::from_str(&serde_json::to_string(&ledger).unwrap()).unwrap();
    }
    placed
}

#[test]
fn renaming_hosts_or_secrets_does_not_bypass_a_namespaces_acme_rate_limit() {
    use Outcome::{Fails, Succeeds};
    let same = |_| wanted("tls", &["a.example.com"]);
    let new_host = |minute| wanted("tls", &[&format!("{minute}.example.com")]);
    let new_domain = |minute| wanted("tls", &[&format!("a.{minute}.com")]);
    let new_secret = |minute| wanted(&format!("{minute}"), &["a.test", &format!("{minute}.test")]);
    let rejected = Failure::permanent("");
    let invalid_host = Failure {
        hosts: vec!["a.test".into()],
        ..Failure::permanent("")
    };
    let rate_limited = Failure {
        retry_after: Some(Duration::from_secs(7200)),
        ..Failure::transient("")
    };
    // `config()` allows 50 orders in three hours. The limit on certificates for the same hosts does
    // not apply, because these certificates have no lifetime and are always due for renewal.
    assert_eq!(orders_in(3 * HOUR, same, Succeeds), 50);
    // After three hours, the first order no longer counts.
    assert_eq!(orders_in(3 * HOUR + MINUTE, same, Succeeds), 51);
    // A new domain for each order does not reset the count.
    assert_eq!(orders_in(3 * HOUR, new_domain, Succeeds), 50);
    // `config()` allows 20 new certificates under one domain in a week.
    assert_eq!(orders_in(10 * HOUR, new_host, Succeeds), 20);
    // Failed orders count as orders, but not as certificates of their domain.
    assert_eq!(orders_in(3 * HOUR, new_host, Fails(&rejected)), 50);
    // A host may fail validation four times in an hour.
    assert_eq!(orders_in(HOUR, new_secret, Fails(&invalid_host)), 4);
    // The CA requests a delay of two hours after each order.
    assert_eq!(orders_in(4 * HOUR, same, Fails(&rate_limited)), 2);
}

#[test]
fn the_back_off_grows_with_failures_but_is_shorter_near_the_expiry() {
    const PERMANENT: bool = true;
    const TRANSIENT: bool = false;
    let expires_in = |seconds: i64| Some(at(seconds));
    let expired_ago = |seconds: i64| Some(at(-seconds));
    for (failures, is_permanent, expires, expected) in [
        // Each failure quadruples the back-off. The cap is a day after a permanent failure, and an
        // hour after a transient one.
        (1, PERMANENT, NO_EXPIRY, MINUTE),
        (3, PERMANENT, NO_EXPIRY, 16 * MINUTE),
        (u32::MAX, PERMANENT, NO_EXPIRY, DAY),
        (9, TRANSIENT, NO_EXPIRY, HOUR),
        // Near the expiry, before or after it, the cap shrinks to a quarter of the time between now
        // and the expiry, but not below a minute.
        (9, PERMANENT, expires_in(30 * DAY), DAY),
        (9, PERMANENT, expires_in(4 * HOUR), HOUR),
        (9, PERMANENT, expires_in(5), MINUTE),
        (9, PERMANENT, expired_ago(5), MINUTE),
        (9, PERMANENT, expired_ago(4 * HOUR), HOUR),
        (9, PERMANENT, expired_ago(30 * DAY), DAY),
    ] {
        assert_eq!(delay(failures, is_permanent, expires, at(0)), expected);
    }
}

#[test]
fn a_stored_ledger_is_read_without_loss_and_its_limits_apply() {
    let stored = include_str!("../../../../tests/upgrade/acme/ledger.json");
    let mut ledger: Ledger = serde_json::from_str(stored).unwrap();
    let requests = [wanted("web", &["a.test"]), wanted("shop", &["b.test"])];
    ledger.prune(&requests, no_certificate, &config(), at(60));
    let expected: serde_json::Value = stored.parse().unwrap();
    assert_eq!(serde_json::to_value(&ledger).unwrap(), expected);
    // In the stored ledger, `web` has a certificate, and the CA has delayed `shop` by an hour.
    let [web, shop] = &requests;
    assert!(ledger.is_renewal(web));
    assert_eq!(ledger.limit(web, &config(), at(60)), None);
    let (until, _) = ledger.limit(shop, &config(), at(60)).unwrap();
    assert_eq!(until, at(HOUR));
    // Set the clock back by over a year. The entries now lie far in the future, so they are
    // dropped.
    ledger.prune(&requests, no_certificate, &config(), at(-400 * DAY));
    assert_eq!(ledger.limit(shop, &config(), at(-400 * DAY)), None);
    assert!(ledger.backoffs.is_empty());
}

/// A week in which some Secrets keep requesting new certificates for the same host.
struct RepeatedRequests {
    lifetime: i64,
    /// The time after which the CA suggests renewal, if it does.
    suggested_renewal: Option<i64>,
    secrets: &'static [&'static str],
    hours_between_attempts: usize,
}

impl RepeatedRequests {
    /// Returns the hours at which a certificate is issued.
    fn issue_hours(&self) -> Vec<i64> {
        let secrets = self.secrets.iter();
        let requests = Vec::from_iter(secrets.map(|secret| wanted(secret, &["a.test"])));
        let (mut ledger, mut hours) = (Ledger::default(), Vec::new());
        for hour in (0..=WEEK / HOUR).step_by(self.hours_between_attempts) {
            let now = at(hour * HOUR);
            ledger.prune(&requests, no_certificate, &config(), now);
            for request in &requests {
                if ledger.limit(request, &config(), now).is_some() {
                    continue;
                }
                ledger.begin(request, NO_EXPIRY, now);
                ledger.record_issued(request, &certificate(now, self.lifetime), now);
                let issued = ledger.issued.get_mut(&request.secret).unwrap();
                issued.renew_at = self.suggested_renewal.map(|seconds| after(now, seconds));
                hours.push(hour);
            }
        }
        hours
    }
}

#[test]
fn repeated_certificates_for_the_same_hosts_are_limited_unless_renewal_is_due() {
    // Three certificates for the same hosts may be issued at once, and two more after pauses of 34
    // hours. Five is the limit for a week, so the sixth waits until the first is 168 hours old.
    let hourly = RepeatedRequests {
        lifetime: 90 * DAY,
        suggested_renewal: None,
        secrets: &["a"],
        hours_between_attempts: 1,
    };
    assert_eq!(hourly.issue_hours(), [0, 1, 2, 36, 70, 168]);

    // Secrets for the same hosts share the limit. The third certificate now comes at hour 1, so the
    // two pauses end an hour earlier.
    let two_secrets = RepeatedRequests {
        secrets: &["a", "b"],
        ..hourly
    };
    assert_eq!(two_secrets.issue_hours(), [0, 0, 1, 35, 69, 168]);

    // The certificate of hour 70 is due for renewal after half its lifetime, at hour 150. A renewal
    // that is due does not have to wait for the end of the week.
    let short_lived = RepeatedRequests {
        lifetime: 160 * HOUR,
        ..hourly
    };
    assert_eq!(short_lived.issue_hours(), [0, 1, 2, 36, 70, 150]);

    // In the remaining cases, every attempt is a renewal that is due, so none is delayed.
    let every_day = [0, 24, 48, 72, 96, 120, 144, 168];
    let due_daily = RepeatedRequests {
        lifetime: 2 * DAY,
        hours_between_attempts: 24,
        ..hourly
    };
    assert_eq!(due_daily.issue_hours(), every_day);

    let both_due = RepeatedRequests {
        lifetime: 4 * DAY,
        hours_between_attempts: 48,
        ..two_secrets
    };
    assert_eq!(both_due.issue_hours(), [0, 0, 48, 48, 96, 96, 144, 144]);

    let suggested_daily = RepeatedRequests {
        suggested_renewal: Some(DAY),
        hours_between_attempts: 24,
        ..hourly
    };
    assert_eq!(suggested_daily.issue_hours(), every_day);
}

#[test]
fn stored_duplicates_and_released_hosts_are_read_without_loss() {
    let stored = include_str!("../../../../tests/upgrade/acme/ledger-duplicates.json");
    let mut ledger: Ledger = serde_json::from_str(stored).unwrap();
    let expected: serde_json::Value = stored.parse().unwrap();
    assert_eq!(serde_json::to_value(&ledger).unwrap(), expected);
    // The stored ledger has three certificates for `a.test`, so the next one needs a pause.
    let request = wanted("web", &["a.test"]);
    let (until, _) = ledger.limit(&request, &config(), at(60)).unwrap();
    assert_eq!(until, at(34 * HOUR));
    // The namespace had validated `a.test`, and has just stopped requesting it. When requested
    // again, `a.test` counts as validated once more. `b.test` was never validated.
    let is_taken_by_another_namespace = |_: &str| false;
    let requested = ["a.test", "b.test"].into();
    ledger.update_proved_hosts(&requested, is_taken_by_another_namespace, at(60));
    assert_eq!(Vec::from_iter(ledger.hosts), ["a.test"]);
}
