//! Reports the nodes that run a *stock* (upstream) kubelet instead of Caravel. It also reports the
//! cluster settings that break their pods' network, and their CertificateSigningRequests that await
//! approval.

use super::{addresses, daemons};
use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use caravel_client::{Api, Kubeconfig, connect};
use caravel_registry::certificates::signers::KUBELET_SERVING;
use caravel_registry::certificates::x509::Request;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::ListParams;
use std::time::Duration;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REQUESTS: u32 = 2000;
/// Kubernetes' version skew policy lets a kubelet be this many minor releases older than the API
/// server.
const MAX_SKEW: u32 = 3;
const GUIDE: &str = "docs/operate/stock-kubelet.md";

pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    if facts.stock_kubelets().next().is_none() {
        return Vec::new();
    }
    let setting = timeout(TIMEOUT, Box::pin(addresses::is_encrypted(kubeconfig))).await;
    let mut found = of_nodes(facts, matches!(setting, Ok(Ok(true))));
    if let Ok(Ok(requests)) = timeout(TIMEOUT, Box::pin(requests(kubeconfig))).await {
        let nodes = facts.stock_kubelets();
        found.extend(nodes.filter_map(|node| pending(&node.name, &requests)));
    }
    found
}

async fn requests(kubeconfig: &Kubeconfig) -> anyhow::Result<Vec<CertificateSigningRequest>> {
    let client = connect::connect(&kubeconfig.config()).await?;
    let selector = format!("spec.signerName={KUBELET_SERVING}");
    let params = ListParams::default().fields(&selector).limit(MAX_REQUESTS);
    let api = Api::<CertificateSigningRequest>::all(client);
    Ok(api.list(&params).await?.items)
}

/// Reports the stock kubelets, their conflicts with the pod network, and their version skew.
/// `is_encrypted` says whether the cluster encrypts pod traffic.
fn of_nodes(facts: &Facts, is_encrypted: bool) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |severity, code, nodes: &[String], what: &str, remedy: String| {
        let subject = daemons::subject(nodes);
        if !nodes.is_empty() {
            found.push(Finding {
                severity,
                code,
                message: format!("{subject}: {what}"),
                subject,
                remedy,
            });
        }
    };
    let all = Vec::from_iter(facts.stock_kubelets().map(|node| node.name.clone()));
    add(
        Severity::Notice,
        "stock-kubelet",
        &all,
        "a stock kubelet has no Ingress proxy, load balancer, built-in storage, log search or custom metrics, and only its CNI plugin enforces NetworkPolicy",
        format!("run the pods that need these on Caravel nodes ({GUIDE})"),
    );
    let mut nodes = facts.nodes.iter().flatten();
    if is_encrypted {
        add(
            Severity::Problem,
            "stock-kubelet-network",
            &all,
            "a stock kubelet has no WireGuard key, so its pods reach neither other nodes nor cluster DNS",
            "set `pod-encryption: none` and `pod-network: cni` on the servers, and use the CNI plugin's encryption".to_owned(),
        );
    } else if nodes.any(|node| node.is_caravel && !node.uses_cni) {
        add(
            Severity::Warning,
            "stock-kubelet-network",
            &all,
            "a stock kubelet is not part of the built-in pod network, which other nodes use",
            format!("set `pod-network: cni` on the servers, and install a CNI plugin ({GUIDE})"),
        );
    }
    let skewed = facts
        .stock_kubelets()
        .filter(|node| !is_supported(&node.version));
    add(
        Severity::Warning,
        "version-skew",
        &Vec::from_iter(skewed.map(|node| node.name.clone())),
        &format!("the kubelet is newer than the API, or more than {MAX_SKEW} minor releases older"),
        format!(
            "install a kubelet of at most 1.{}",
            caravel_api::release::MINOR
        ),
    );
    found
}

fn is_supported(version: &str) -> bool {
    let minor = version.split('.').nth(1).unwrap_or_default().parse::<u32>();
    let api_minor = caravel_api::release::MINOR.parse::<u32>();
    let (Ok(minor), Ok(api_minor)) = (minor, api_minor) else {
        return false;
    };
    minor <= api_minor && api_minor - minor <= MAX_SKEW
}

/// Reports the node's newest CertificateSigningRequest if it is neither approved nor denied. Older
/// ones are obsolete, because a kubelet replaces an unanswered request after 15 minutes or more.
fn pending(node: &str, requests: &[CertificateSigningRequest]) -> Option<Finding> {
    let user = Some(format!("system:node:{node}"));
    let of_node = requests
        .iter()
        .filter(|request| request.spec.username == user);
    let newest = of_node.max_by_key(|request| {
        request
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0)
    })?;
    let mut conditions = newest
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    if conditions.next().is_some() {
        return None;
    }
    let request = Request::from_pem(&newest.spec.request.0).ok()?;
    let mut names = request.dns_names;
    names.extend(request.ips.iter().map(ToString::to_string));
    // The node chooses the request's name, and the user pastes the remedy into a shell. The name
    // must therefore be a valid DNS name, for which `dns_subdomain` returns no errors.
    let name = newest.metadata.name.as_deref();
    let name = name.filter(|name| caravel_api::names::dns_subdomain(name).is_empty())?;
    Some(Finding {
        severity: Severity::Warning,
        code: "certificate-request",
        subject: node.to_owned(),
        message: format!(
            "node {node} requests a serving certificate for {}",
            names.join(", ")
        ),
        remedy: format!(
            "if all of these belong to that machine, run `kubectl certificate approve {name}`"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::findings::tests::{healthy, node};

    #[test]
    fn settings_that_cut_a_stock_kubelet_off_are_reported() {
        use Severity::{Notice, Problem, Warning};
        // `version` is the stock kubelet's, and `uses_cni` is a setting of the Caravel node.
        for (version, uses_cni, is_encrypted, expected) in [
            ("v1.34.3", true, false, vec![Notice]),
            ("v1.34.3", false, false, vec![Notice, Warning]),
            ("v1.34.3", false, true, vec![Notice, Problem]),
            // These kubelets are too old and too new.
            ("v1.33.0", true, false, vec![Notice, Warning]),
            ("v1.99.0", true, false, vec![Notice, Warning]),
        ] {
            let (mut facts, mut caravel, mut stock) = (healthy(), node("own"), node("stock"));
            caravel.uses_cni = uses_cni;
            (stock.is_caravel, stock.version) = (false, version.to_owned());
            facts.nodes = Ok(vec![caravel, stock]);
            let found = of_nodes(&facts, is_encrypted);
            assert!(found.iter().all(|finding| finding.subject == "stock"));
            let severities = Vec::from_iter(found.iter().map(|finding| finding.severity));
            assert_eq!(severities, expected, "{version}");
        }
    }
}
