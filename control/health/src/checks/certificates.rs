//! Finds expiring certificates in TLS Secrets, and frontends (Ingresses and Gateways) whose
//! certificate cannot be issued.

use crate::events;
use crate::report::Finding;
use crate::scan::{Certificate, Scan};
use caravel_api::time;
use caravel_ingress_rules::acme::reason;
use caravel_store::Entry;
use jiff::Timestamp;

/// A certificate is reported once it is both within 30 days of its expiry and in the last fifth of its lifetime. Any
/// automatic renewal is overdue by then.
const MAX_NOTICE_SECONDS: i64 = 30 * 86_400;
const LIFETIME_DIVISOR: i64 = 5;

pub(crate) fn check(scan: &Scan<'_>) {
    let may_list_secrets = scan.listable_kind("secrets").is_some();
    if may_list_secrets {
        for certificate in scan.request.certificates {
            if let Some(finding) = of_secret(scan, certificate) {
                scan.add(finding);
            }
        }
    }
    let frontends = scan
        .list("ingresses.networking.k8s.io")
        .chain(scan.list("gateways.gateway.networking.k8s.io"));
    for finding in frontends.filter_map(|entry| of_frontend(scan, entry)) {
        scan.add(finding);
    }
}

fn of_secret(
    scan: &Scan<'_>,
    Certificate {
        secret,
        not_before,
        not_after,
    }: &Certificate,
) -> Option<Finding> {
    let left = not_after - scan.request.now.as_second();
    if left >= ((not_after - not_before) / LIFETIME_DIVISOR).clamp(0, MAX_NOTICE_SECONDS) {
        return None;
    }
    let about = scan.reference(scan.get("secrets", &secret.namespace, &secret.name)?);
    let day = Timestamp::from_second(*not_after)
        .unwrap_or_default()
        .strftime("%F");
    let duration = time::human(left.abs());
    Some(if left < 0 {
        Finding::problem(
            &about,
            "CertificateExpired",
            format!("Its certificate expired {duration} ago, on {day}."),
        )
    } else {
        Finding::warning(
            &about,
            "CertificateExpiring",
            format!("Its certificate expires in {duration}, on {day}."),
        )
    })
}

/// Reports the frontend's latest Event about ACME certificates, if that Event is a warning.
fn of_frontend(scan: &Scan<'_>, entry: &Entry) -> Option<Finding> {
    let mut events = events::of(scan, entry).into_iter();
    let event = events
        .find(|event| reason::ALL.contains(&event.reason.as_str()))
        .filter(events::Event::is_warning)?;
    let age = scan.age(event.last_seen());
    let extent = format!("reported {} ago", time::human(age));
    Some(Finding {
        extent,
        ..Finding::warning(&scan.reference(entry), &event.reason, event.message)
    })
}
