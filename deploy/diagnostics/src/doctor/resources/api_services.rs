//! Reports the aggregated APIs that are unavailable. Any of them can break discovery, `kubectl top`
//! or the deletion of namespaces.

use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Api, Kubeconfig, connect};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns no findings if the list fails, for example because the user may not list APIServices.
pub async fn findings(kubeconfig: &Kubeconfig) -> Vec<Finding> {
    let list = async {
        let client = connect::connect(&kubeconfig.config()).await?;
        anyhow::Ok(
            Api::<APIService>::all(client)
                .list(&Default::default())
                .await?,
        )
    };
    let lists = tokio::time::timeout(TIMEOUT, list)
        .await
        .into_iter()
        .flatten();
    lists
        .flat_map(|list| list.items)
        .filter_map(finding)
        .collect()
}

fn finding(service: APIService) -> Option<Finding> {
    let name = service.metadata.name?;
    let mut conditions = service.status?.conditions?.into_iter();
    let failed = conditions
        .find(|condition| condition.type_ == "Available" && condition.status == "False")?;
    let why = failed.message.or(failed.reason).unwrap_or_default();
    Some(Finding {
        severity: Severity::Problem,
        code: "api-unavailable",
        message: format!("APIService {name} is not available: {why}"),
        remedy: format!(
            "check its pods and its Service; if it was uninstalled: kubectl delete apiservice {name}"
        ),
        subject: name,
    })
}
