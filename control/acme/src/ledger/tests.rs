//! Tests the rate limits on a namespace's ACME orders, with a namespace that orders as often as it
//! may. The *ledger* is the stored history of the namespace's orders.
//!
//! `Ledger::limit` returns the limit that forbids an order now, if any, as its expiry and a
//! description. `Ledger::prune` drops outdated entries. Its closure reads a Secret's certificate (a
//! `Leaf`), and these tests have none.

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

/// Tries to order once a minute, ignoring back-offs. `request` gives the certificate to order in
/// each minute. Every order ends with `failure`, or succeeds if that is `None`. Returns how many
/// orders were placed.
fn orders(
    minutes: i64,
    request: impl Fn(i64) -> WantedCertificate,
    failure: Option<&Failure>,
) -> usize {
    let (mut ledger, mut placed) = (Ledger::default(), 0);
    for minute in 0..minutes {
        let (wanted, now) = (request(minute), at(minute * MINUTE));
        ledger.prune(std::slice::from_ref(&wanted), |_| None, &config(), now);
        if ledger.limit(&wanted, &config(), now).is_some() {
            continue;
        }
        ledger.begin(&wanted, None, now);
        let leaf = Leaf {
            hosts: [].into(),
            not_before: now,
            not_after: now,
            id: None,
        };
        match failure {
            Some(failure) => ledger.record_failure(&wanted, failure, None, now),
            None => ledger.record_issued(&wanted, &leaf, now),
        }
        placed += 1;
        // The limits must survive storing and loading the ledger.
        ledger = serde_json::from_str(&serde_json::to_string(&ledger).unwrap()).unwrap();
    }
    placed
}

/// A namespace cannot evade the rate limits by changing its hosts or the names of its Secrets.
#[test]
fn renaming_hosts_or_secrets_does_not_bypass_a_namespaces_acme_rate_limit() {
    let same = |_| wanted("tls", &["a.example.com"]);
    let new_host = |minute| wanted("tls", &[&format!("{minute}.example.com")]);
    let new_domain = |minute| wanted("tls", &[&format!("a.{minute}.com")]);
    let new_secret = |minute| wanted(&format!("{minute}"), &["a.test", &format!("{minute}.test")]);
    let invalid = Failure {
        hosts: vec!["a.test".into()],
        ..Failure::permanent("")
    };
    let limited = Failure {
        retry_after: Some(Duration::from_secs(7200)),
        ..Failure::transient("")
    };
    // `config()` allows 50 orders in three hours, and 20 new certificates per domain in a week.
    assert_eq!(orders(180, same, None), 50);
    assert_eq!(orders(181, same, None), 51);
    assert_eq!(orders(180, new_domain, None), 50);
    assert_eq!(orders(600, new_host, None), 20);
    assert_eq!(orders(180, new_host, Some(&Failure::permanent(""))), 50);
    // A host may fail validation four times in an hour.
    assert_eq!(orders(60, new_secret, Some(&invalid)), 4);
    // The CA requests a delay of two hours after each order.
    assert_eq!(orders(240, same, Some(&limited)), 2);
}

#[test]
fn the_back_off_grows_with_failures_but_is_shorter_near_the_expiry() {
    // `expires` is the time until the current certificate expires, and is negative if it has.
    for (failures, is_permanent, expires, expected) in [
        (1, true, None, MINUTE),
        (3, true, None, 16 * MINUTE),
        (u32::MAX, true, None, DAY),
        (9, false, None, HOUR),
        (9, true, Some(30 * DAY), DAY),
        (9, true, Some(4 * HOUR), HOUR),
        (9, true, Some(5), MINUTE),
        (9, true, Some(-5), MINUTE),
        (9, true, Some(-4 * HOUR), HOUR),
        (9, true, Some(-30 * DAY), DAY),
    ] {
        assert_eq!(
            delay(failures, is_permanent, expires.map(at), at(0)),
            expected
        );
    }
}

#[test]
fn a_stored_ledger_is_read_without_loss_and_its_limits_apply() {
    let stored = include_str!("../../../../tests/upgrade/acme/ledger.json");
    let mut ledger: Ledger = serde_json::from_str(stored).unwrap();
    let requests = [wanted("web", &["a.test"]), wanted("shop", &["b.test"])];
    ledger.prune(&requests, |_| None, &config(), at(60));
    let expected: serde_json::Value = stored.parse().unwrap();
    assert_eq!(serde_json::to_value(&ledger).unwrap(), expected);
    assert!(ledger.is_renewal(&requests[0]));
    let limits = requests.each_ref().map(|request| {
        ledger
            .limit(request, &config(), at(60))
            .map(|limit| limit.0)
    });
    assert_eq!(limits, [None, Some(at(HOUR))]);
    // Set the clock back by over a year. The entries now lie far in the future, so they are
    // dropped.
    ledger.prune(&requests, |_| None, &config(), at(-400 * DAY));
    assert_eq!(ledger.limit(&requests[1], &config(), at(-400 * DAY)), None);
    assert!(ledger.backoffs.is_empty());
}

#[test]
fn repeated_certificates_for_the_same_hosts_are_limited_unless_renewal_is_due() {
    // The columns:
    // - the certificate's lifetime;
    // - the time after which the CA suggests renewal;
    // - the Secrets, which all request the same host;
    // - the hours between a Secret's attempts to get a new certificate;
    // - the hours at which a certificate is issued.
    //
    // Three certificates for the same hosts may be issued at once, and two more after pauses of 34
    // hours. That is the limit for a week (168 hours).
    for (lifetime, suggested, secrets, every, expected) in [
        (90 * DAY, None, &["a"][..], 1, &[0, 1, 2, 36, 70, 168][..]),
        (90 * DAY, None, &["a", "b"], 1, &[0, 0, 1, 35, 69, 168]),
        (160 * HOUR, None, &["a"], 1, &[0, 1, 2, 36, 70, 150]),
        (
            2 * DAY,
            None,
            &["a"],
            24,
            &[0, 24, 48, 72, 96, 120, 144, 168],
        ),
        (
            4 * DAY,
            None,
            &["a", "b"],
            48,
            &[0, 0, 48, 48, 96, 96, 144, 144],
        ),
        (
            90 * DAY,
            Some(DAY),
            &["a"],
            24,
            &[0, 24, 48, 72, 96, 120, 144, 168],
        ),
    ] {
        let requests = Vec::from_iter(secrets.iter().map(|secret| wanted(secret, &["a.test"])));
        let (mut ledger, mut hours) = (Ledger::default(), Vec::new());
        for hour in (0..=168).step_by(every) {
            let now = at(hour * HOUR);
            ledger.prune(&requests, |_| None, &config(), now);
            for wanted in &requests {
                if ledger.limit(wanted, &config(), now).is_some() {
                    continue;
                }
                let leaf = Leaf {
                    hosts: [].into(),
                    not_before: now,
                    not_after: after(now, lifetime),
                    id: None,
                };
                ledger.begin(wanted, None, now);
                ledger.record_issued(wanted, &leaf, now);
                let issued = ledger.issued.get_mut(&wanted.secret).unwrap();
                issued.renew_at = suggested.map(|seconds| after(now, seconds));
                hours.push(hour);
            }
        }
        assert_eq!(hours, expected, "{lifetime} {secrets:?}");
    }
}

#[test]
fn stored_duplicates_and_released_hosts_are_read_without_loss() {
    let stored = include_str!("../../../../tests/upgrade/acme/ledger-duplicates.json");
    let mut ledger: Ledger = serde_json::from_str(stored).unwrap();
    let expected: serde_json::Value = stored.parse().unwrap();
    assert_eq!(serde_json::to_value(&ledger).unwrap(), expected);
    let limit = ledger.limit(&wanted("web", &["a.test"]), &config(), at(60));
    assert_eq!(limit.unwrap().0, at(34 * HOUR));
    // `hosts` has the hosts that the namespace has validated. A host is released when it is no
    // longer requested, and is restored if it is requested again soon. The closure says whether
    // another namespace has taken a host.
    ledger.update_proved_hosts(&["a.test", "b.test"].into(), |_| false, at(60));
    assert_eq!(Vec::from_iter(ledger.hosts), ["a.test"]);
}
