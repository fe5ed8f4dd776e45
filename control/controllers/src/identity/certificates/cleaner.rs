//! Deletes certificate requests that are finished or were never handled.

use caravel_api::{Kind, ObjectName, time};
use caravel_registry::certificates::signing_request::{certificate, condition};
use caravel_registry::certificates::x509;
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, PodCertificateRequest};

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};

const HOUR: i64 = 3600;

pub const SIGNING_REQUESTS: Controller = Controller {
    name: "certificatesigningrequest-cleaner",
    identity: "certificate-controller",
    workers: 1,
    wakes: &[on::<CertificateSigningRequest>(itself)],
    reconcile: |cluster, key, context| expire(cluster, key, context, signing_request_expiry),
};

pub const POD_REQUESTS: Controller = Controller {
    name: "podcertificaterequest-cleaner",
    identity: "podcertificaterequestcleaner",
    workers: 1,
    wakes: &[on::<PodCertificateRequest>(itself)],
    reconcile: |cluster, key, context| {
        expire(
            cluster,
            key,
            context,
            |_: &PodCertificateRequest, created| time::after(created, HOUR / 2),
        )
    },
};

/// Deletes the object if it has expired, and otherwise requeues it for the time of its expiry.
/// `expiry` computes that time from the object and its creation time.
fn expire<K: Kind>(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
    expiry: fn(&K, Timestamp) -> Timestamp,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    if let Some(object) = cluster.get::<K>(key)?
        && object.metadata().deletion_timestamp.is_none()
        && let Some(created) = &object.metadata().creation_timestamp
    {
        match expiry(&object, created.0) {
            at if at <= context.now => plan.push(Action::delete(&*object)),
            at => plan.again(at),
        }
    }
    Ok(plan)
}

/// A request expires an hour after it was denied or failed. A request with a certificate expires an
/// hour after its approval, or earlier if the certificate expires. Any other request expires a day
/// after its approval, or after its creation if it is not approved.
fn signing_request_expiry(request: &CertificateSigningRequest, created: Timestamp) -> Timestamp {
    let condition_time = |kind| {
        condition(request, kind)
            .map(|found| found.last_update_time.as_ref().map_or(created, |at| at.0))
    };
    if let Some(at) = condition_time("Denied").or_else(|| condition_time("Failed")) {
        return time::after(at, HOUR);
    }
    let approved = condition_time("Approved").unwrap_or(created);
    let Some(pem) = certificate(request) else {
        return time::after(approved, 24 * HOUR);
    };
    let chain = x509::certificates(pem).unwrap_or_default();
    let expires = chain
        .first()
        .and_then(|leaf| Timestamp::from_second(leaf.not_after).ok());
    time::after(approved, HOUR).min(expires.unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn finished_requests_are_kept_for_an_hour_and_others_for_a_day() {
        let deleted = "delete certificatesigningrequest r\n";
        // Each case has the request's condition, the time on 31 December at which the condition was
        // set, more status fields, and the expected write or requeue. The request was created at
        // noon, and the time is now 00:01 on 1 January.
        for (kind, set_at, more, expected) in [
            ("Other", "22:00", "", "again at 2026-01-01T12:00:00Z\n"),
            ("Approved", "22:00", "", "again at 2026-01-01T22:00:00Z\n"),
            ("Approved", "22:00", ", certificate: eA==", deleted),
            ("Denied", "22:00", "", deleted),
            ("Failed", "23:30", "", "again at 2026-01-01T00:30:00Z\n"),
        ] {
            let object = format!(
                "{{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {{name: r, creationTimestamp: '2025-12-31T12:00:00Z'}}, \
                 status: {{conditions: [{{type: {kind}, lastUpdateTime: '2025-12-31T{set_at}:00Z'}}]{more}}}}}"
            );
            assert_eq!(
                plan(&super::SIGNING_REQUESTS, "r", &[object]).await,
                expected,
                "{kind}"
            );
        }
    }
}
