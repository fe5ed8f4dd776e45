//! Reports the certificates of Ingresses and Gateways that are overdue for renewal, and the ACME
//! orders that fail.

use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Kubeconfig, connect};
use jiff::Timestamp;
use serde::Deserialize;
use std::time::Duration;

/// The request for the server's report on certificates. An older server ignores the parameter
/// `report`, and lists Secrets instead. The field selector matches no Secret, so that list is
/// empty.
const PATH: &str = "/api/v1/secrets?report=certificates&fieldSelector=type%3Dcaravel.io%2Fnone";
const TIMEOUT: Duration = Duration::from_secs(20);
/// At most this many certificates are listed, and at most this many orders.
const MAX_NAMED: usize = 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Report {
    sites: Vec<Site>,
    failing_orders: Vec<FailingOrder>,
}

/// The certificate in a TLS Secret that an Ingress or a Gateway uses. Times are Unix times.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Site {
    namespace: String,
    secret: String,
    not_after: i64,
    overdue_at: i64,
}

#[derive(Deserialize)]
struct FailingOrder {
    namespace: String,
    secret: String,
    message: String,
}

/// Returns no findings if the request fails, for example because the user may not list Secrets.
pub async fn findings(kubeconfig: &Kubeconfig, now: i64) -> Vec<Finding> {
    let report = async {
        let client = connect::connect(&kubeconfig.config()).await?;
        let request = http::Request::get(PATH).body(Vec::new())?;
        anyhow::Ok(client.request::<Report>(request).await?)
    };
    match tokio::time::timeout(TIMEOUT, report).await {
        Ok(Ok(report)) => evaluate(&report, now),
        _ => Vec::new(),
    }
}

fn evaluate(report: &Report, now: i64) -> Vec<Finding> {
    let overdue = report.sites.iter().filter(|site| site.overdue_at <= now);
    let mut findings = truncated(overdue.map(|site| of_site(site, now)).collect());
    findings.extend(truncated(
        report.failing_orders.iter().map(of_order).collect(),
    ));
    findings
}

/// Replaces the findings beyond `MAX_NAMED` by one notice that counts them.
fn truncated(mut findings: Vec<Finding>) -> Vec<Finding> {
    let omitted = findings.split_off(MAX_NAMED.min(findings.len()));
    findings.extend(omitted.first().map(|first| Finding {
        severity: Severity::Notice,
        code: first.code,
        subject: String::new(),
        message: format!("at least {} more are not shown", omitted.len()),
        remedy: "kubectl get --raw '/api/v1/secrets?report=certificates'".to_owned(),
    }));
    findings
}

fn of_site(site: &Site, now: i64) -> Finding {
    let subject = format!("{}/{}", site.namespace, site.secret);
    let verb = if site.not_after < now {
        "expired"
    } else {
        "expires"
    };
    let time = Timestamp::from_second(site.not_after).unwrap_or_default();
    Finding {
        severity: Severity::Problem,
        code: "site-certificate",
        message: format!(
            "the certificate in Secret {subject}, which an Ingress or a Gateway uses, {verb} at {time}"
        ),
        remedy: format!(
            "replace it, or see why it is not renewed: kubectl -n {} events --types=Warning",
            site.namespace
        ),
        subject,
    }
}

fn of_order(order: &FailingOrder) -> Finding {
    let subject = format!("{}/{}", order.namespace, order.secret);
    Finding {
        severity: Severity::Problem,
        code: "acme-order-failing",
        message: format!("Secret {subject} gets no new certificate: {}", order.message),
        remedy: "fix the cause; a new value of the annotation caravel.io/acme-retry on its Ingress or Gateway then ends the back-off".to_owned(),
        subject,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn overdue_certificates_and_failing_orders_are_named() {
        let site = json!({"namespace": "shop", "secret": "tls", "notAfter": 60, "overdueAt": 40});
        let order = json!({"namespace": "shop", "secret": "tls", "message": "dns: NXDOMAIN"});
        // Columns: the server's report, the current time, the number of findings, and a part of
        // their messages.
        #[rustfmt::skip] // a table
        let cases = [
            (json!({"certificates": []}), 99, 0, ""),
            (json!({"sites": [site]}), 39, 0, ""),
            (json!({"sites": [site]}), 40, 1, "expires at 1970-01-01T00:01:00Z"),
            (json!({"sites": [site]}), 61, 1, "expired at 1970-01-01T00:01:00Z"),
            (json!({"failingOrders": [order]}), 0, 1, "shop/tls gets no new certificate: dns: NXDOMAIN"),
            // The findings are 20 certificates, the notice about the other 10, and the order.
            (json!({"sites": vec![&site; 30], "failingOrders": [order]}), 61, 22, "at least 10 more"),
        ];
        for (report, now, count, expected) in cases {
            let findings = evaluate(&serde_json::from_value(report).unwrap(), now);
            let messages = String::from_iter(findings.iter().map(|finding| &*finding.message));
            assert_eq!(
                (findings.len(), messages.contains(expected)),
                (count, true),
                "{messages}"
            );
        }
    }
}
