//! Reports the admission and conversion webhooks that a server cannot call.

use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Kubeconfig, connect};
use futures::future::join_all;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A server's response at `/debug/webhooks`.
#[derive(Deserialize)]
struct Report {
    items: Vec<Webhook>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Webhook {
    /// `kind` and `name` identify the webhook configuration, or the CRD of a conversion webhook.
    kind: String,
    name: String,
    /// The webhook's name in its configuration. A conversion webhook has no name and no
    /// `failure_policy`.
    webhook: Option<String>,
    failure_policy: Option<String>,
    error: Option<String>,
}

/// Queries every server, because each one calls webhooks itself. Servers that return no report,
/// such as those of an older release, are skipped.
pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let servers = facts.servers.iter().filter(|server| server.health.is_ok());
    let reports =
        join_all(servers.map(|server| {
            tokio::time::timeout(TIMEOUT, report(kubeconfig, &server.member.api_url))
        }))
        .await;
    // The two `flatten`s drop the timeouts and the failed requests.
    let webhooks = reports
        .into_iter()
        .flatten()
        .flatten()
        .flat_map(|report| report.items);
    grouped(webhooks)
}

/// Returns one finding for all webhooks of a configuration that fail for the same reason.
fn grouped(webhooks: impl Iterator<Item = Webhook>) -> Vec<Finding> {
    // The map removes the duplicates that several servers report.
    let mut distinct = BTreeMap::new();
    for hook in webhooks.filter(|hook| hook.error.is_some()) {
        let key = (hook.kind.clone(), hook.name.clone(), hook.webhook.clone());
        distinct.insert(key, hook);
    }
    // A group is stored as its first webhook, and the others' names are appended to that webhook's
    // name. So the webhooks `a` and `b` become one with the name `a, b`.
    let mut groups = BTreeMap::<_, Webhook>::new();
    for ((kind, name, hook_name), hook) in distinct {
        let key = (kind, name, hook.failure_policy.clone(), hook.error.clone());
        let append_name = |first: &mut Webhook| {
            first.webhook = match (&first.webhook, hook_name) {
                (Some(earlier_names), Some(hook_name)) => {
                    Some(format!("{earlier_names}, {hook_name}"))
                }
                _ => None,
            };
        };
        groups.entry(key).and_modify(append_name).or_insert(hook);
    }
    groups.into_values().filter_map(finding).collect()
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

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn webhooks_that_fail_with_the_same_error_share_one_finding() {
        let hook = |(webhook, error): (&str, Option<&str>)| {
            let hook = json!({"kind": "K", "name": "n", "webhook": webhook, "failurePolicy": "Fail", "error": error});
            serde_json::from_value(hook).unwrap()
        };
        let hooks = [
            ("a", Some("down")),
            ("b", Some("down")),
            ("a", Some("down")),
            ("c", Some("slow")),
            ("d", None),
        ];
        let found = grouped(hooks.into_iter().map(hook));
        let subjects: Vec<_> = found
            .iter()
            .map(|finding| finding.subject.as_str())
            .collect();
        assert_eq!(subjects, ["webhook a, b of K n", "webhook c of K n"]);
    }
}
