//! Diagnoses a cluster: gathers facts, derives findings with remedies from them, and writes support bundles.
//!
//! Queries the cluster service, each server, the API and this machine, and changes nothing unless `--network` is given. `findings`
//! evaluates the facts and is pure. No secret is requested, and text that looks like one is redacted from a bundle.

mod add_ons;
mod addresses;
mod api_services;
mod bundle;
mod clocks;
mod components;
mod daemons;
mod facts;
mod findings;
mod ingress_classes;
mod network;
mod node_remedies;
mod orphaned_volumes;
pub mod quorum;
mod redact;
mod site_certificates;
mod tunnels;
mod unsupported;
mod warnings;
mod webhooks;

use crate::plain::plain;
use caravel_client::Kubeconfig;
use components::Components;
use findings::{Finding, Severity};
use serde_json::json;
use std::path::Path;

/// The facts about a cluster, and the findings that follow from them.
pub struct Diagnosis {
    facts: facts::Facts,
    components: Components,
    findings: Vec<Finding>,
}

impl Diagnosis {
    /// Examines the cluster and this machine. With `probe_image`, also tests the network from pods of that image.
    pub async fn of(kubeconfig: &Kubeconfig, probe_image: Option<&str>) -> Diagnosis {
        let mut facts = facts::gather(kubeconfig).await;
        facts.lacking = facts::lacking();
        let (mut findings, components) = examine(kubeconfig, &facts).await;
        if let Some(image) = probe_image.filter(|_| facts.nodes.is_ok()) {
            findings.extend(Box::pin(network::findings(kubeconfig, image)).await);
            findings.sort_by_key(|finding| finding.severity);
        }
        Diagnosis {
            facts,
            components,
            findings,
        }
    }

    pub fn has_problems(&self) -> bool {
        let is_problem = |finding: &Finding| finding.severity == Severity::Problem;
        self.findings.iter().any(is_problem)
    }

    pub fn table(&self) -> String {
        table(&self.facts, &self.components, &self.findings)
    }

    pub fn document(&self) -> serde_json::Value {
        document(&self.facts, &self.components, &self.findings)
    }

    /// Writes a support bundle.
    pub async fn write_bundle(&self, file: &Path, kubeconfig: &Kubeconfig) -> anyhow::Result<()> {
        bundle::write(file, kubeconfig, &self.facts, &self.document()).await
    }
}

/// What `caravel doctor -o json` prints, without the checks of this machine's kernel.
pub async fn report(kubeconfig: &Kubeconfig) -> serde_json::Value {
    let facts = facts::gather(kubeconfig).await;
    let (findings, components) = examine(kubeconfig, &facts).await;
    document(&facts, &components, &findings)
}

async fn examine(kubeconfig: &Kubeconfig, facts: &facts::Facts) -> (Vec<Finding>, Components) {
    let mut findings = findings::findings(facts);
    // First, since a wrong clock causes the others.
    let clocks = Box::pin(clocks::findings(kubeconfig, facts)).await;
    findings.splice(..0, clocks);
    let mut components = Components::default();
    if facts.nodes.is_ok() {
        components = Box::pin(Components::gather(kubeconfig, facts)).await;
        findings.extend(components.findings());
        findings.extend(unsupported::findings(kubeconfig).await);
        findings.extend(add_ons::findings(kubeconfig).await);
        findings.extend(webhooks::findings(kubeconfig, facts).await);
        findings.extend(Box::pin(warnings::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(tunnels::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(addresses::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(orphaned_volumes::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(site_certificates::findings(kubeconfig, facts.now)).await);
        findings.extend(api_services::findings(kubeconfig).await);
        findings.extend(ingress_classes::findings(kubeconfig).await);
        findings.sort_by_key(|finding| finding.severity);
    }
    (findings, components)
}

fn table(facts: &facts::Facts, components: &Components, findings: &[Finding]) -> String {
    let mut text = String::new();
    for finding in findings {
        let word = match finding.severity {
            Severity::Problem => "PROBLEM",
            Severity::Notice => "notice",
        };
        let (code, message) = (finding.code, plain(&finding.message));
        text.push_str(&format!("{word:<8} {code:<22} {message}\n"));
        if !finding.remedy.is_empty() {
            text.push_str(&format!("{:<31} -> {}\n", "", plain(&finding.remedy)));
        }
    }
    let problems = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Problem)
        .count();
    let mut seen = format!(
        "{} server(s) and {} node(s) checked",
        facts.servers.len(),
        facts.nodes.as_ref().map_or(0, Vec::len)
    );
    if components.count() > 0 {
        seen += &format!(
            ", with {} components (`-o json` lists them)",
            components.count()
        );
    }
    text.push_str(&match problems {
        0 => format!("nothing is wrong: {seen}\n"),
        one => format!("{one} problem(s): {seen}\n"),
    });
    text
}

fn document(
    facts: &facts::Facts,
    components: &Components,
    findings: &[Finding],
) -> serde_json::Value {
    let healthy = findings
        .iter()
        .all(|finding| finding.severity != Severity::Problem);
    json!({
        "healthy": healthy,
        "findings": findings,
        "components": components,
        "servers": facts.servers.len(),
        "nodes": facts.nodes.as_ref().map_or(0, Vec::len),
    })
}
