//! Names the admission and conversion webhooks that a server cannot call.

use super::facts::Facts;
use super::findings::{Finding, Severity};
use caravel_client::{Kubeconfig, connect};
use futures::future::join_all;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(20);

#[derive(Deserialize)]
struct Report {
    items: Vec<Webhook>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Webhook {
    kind: String,
    name: String,
    webhook: Option<String>,
    failure_policy: Option<String>,
    error: Option<String>,
}

/// Each server calls webhooks itself, so each is asked. One of an older release has no report.
pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let servers = facts.servers.iter().filter(|server| server.health.is_ok());
    let reports =
        join_all(servers.map(|server| {
            tokio::time::timeout(WITHIN, report(kubeconfig, &server.member.api_url))
        }))
        .await;
    let webhooks = reports
        .into_iter()
        .flatten()
        .flatten()
        .flat_map(|report| report.items);
    let found = webhooks
        .filter_map(finding)
        .map(|finding| (finding.subject.clone(), finding));
    found.collect::<BTreeMap<_, _>>().into_values().collect()
}

async fn report(kubeconfig: &Kubeconfig, url: &str) -> anyhow::Result<Report> {
    let mut config = kubeconfig.config();
    config.servers = vec![url.to_owned()];
    let request = kube::core::Request::new("/debug").get("webhooks", &Default::default())?;
    let text = connect::connect(&config)
        .await?
        .request_text(request)
        .await?;
    Ok(serde_json::from_str(&text)?)
}

fn finding(hook: Webhook) -> Option<Finding> {
    let Webhook {
        kind, name, error, ..
    } = &hook;
    let repair = "check the webhook's pods, its Service and its caBundle";
    let (subject, remedy) = match &hook.webhook {
        Some(webhook) => (
            format!("webhook {webhook} of {kind} {name}"),
            format!(
                "{repair}; if it was uninstalled: kubectl delete {} {name}",
                kind.to_lowercase()
            ),
        ),
        None => (
            format!("conversion webhook of {kind} {name}"),
            repair.to_owned(),
        ),
    };
    let (severity, effect) = match hook.failure_policy.as_deref() {
        Some("Ignore") => (
            Severity::Notice,
            "matching requests are admitted without it",
        ),
        Some(_) => (Severity::Problem, "matching requests are rejected"),
        None => (
            Severity::Problem,
            "objects cannot be read or written in other versions",
        ),
    };
    Some(Finding {
        severity,
        code: "webhook-failing",
        message: format!("{subject} is failing, and {effect}: {}", error.as_ref()?),
        subject,
        remedy,
    })
}
