//! `caravel doctor`: gathers facts about a cluster, derives findings with remedies from them, and
//! writes support bundles.
//!
//! It queries the servers, the Kubernetes API and this machine, and changes nothing unless
//! `--network` is given. The module `findings` evaluates the facts without I/O. The doctor requests
//! no secrets, and redacts text that looks like a secret from a bundle.

mod bundle;
mod facts;
mod findings;
pub mod machines;
mod network;
mod redact;
mod resources;
pub mod what_if;

use crate::plain::plain;
use caravel_client::{Kubeconfig, describe};
use caravel_health::failure;
use findings::{Finding, Severity};
use machines::components::Components;
use serde_json::json;
use std::path::Path;

/// The facts about a cluster, and the findings that follow from them.
pub struct Diagnosis {
    facts: facts::Facts,
    /// The state of the daemons' components: their supervised loops, such as the scheduler.
    components: Components,
    findings: Vec<Finding>,
    /// Descriptions of what was checked, for the output.
    checked: Vec<String>,
    /// The "what if" report: the predicted impact of each machine's failure.
    prediction: Option<failure::Report>,
}

impl Diagnosis {
    /// Examines the cluster and this machine. With `probe_image`, it also tests the pod network by
    /// starting pods with that image.
    pub async fn of(kubeconfig: &Kubeconfig, probe_image: Option<&str>) -> Diagnosis {
        let mut facts = facts::gather(kubeconfig).await;
        facts.unmet_requirements = facts::unmet_requirements();
        Box::pin(Self::from_facts(kubeconfig, facts, probe_image)).await
    }

    /// Examines the cluster, but not this machine.
    pub async fn of_cluster(kubeconfig: &Kubeconfig) -> Diagnosis {
        let facts = facts::gather(kubeconfig).await;
        Box::pin(Self::from_facts(kubeconfig, facts, None)).await
    }

    async fn from_facts(
        kubeconfig: &Kubeconfig,
        facts: facts::Facts,
        probe_image: Option<&str>,
    ) -> Diagnosis {
        let (mut findings, components) = examine(kubeconfig, &facts).await;
        let mut checked = checked(&facts);
        let mut prediction = None;
        // The remaining checks need the Kubernetes API, which works if the nodes could be listed.
        if facts.nodes.is_ok() {
            checked.extend(Box::pin(resources::objects::check(kubeconfig, &mut findings)).await);
            let report = what_if::request(kubeconfig, None)
                .await
                .unwrap_or_else(|error| failure::Report {
                    machines: Vec::new(),
                    incomplete: [describe(&error)].into(),
                });
            // Report the objects that are affected by machines that are already down.
            findings.extend(what_if::stranded(&report));
            prediction = Some(report);
            if let Some(image) = probe_image {
                findings.extend(Box::pin(network::findings(kubeconfig, image)).await);
            }
            findings.sort_by_key(|finding| finding.severity);
        }
        Diagnosis {
            facts,
            components,
            findings,
            checked,
            prediction,
        }
    }

    /// Drops the findings with one of these codes, and notes their number in the output.
    pub fn silence(&mut self, codes: &[String]) {
        let before = self.findings.len();
        self.findings
            .retain(|finding| codes.iter().all(|code| code != finding.code));
        let silenced = before - self.findings.len();
        if !codes.is_empty() {
            self.checked
                .push(format!("{silenced} finding(s) are silenced by their code"));
        }
    }

    pub fn has_problems(&self) -> bool {
        let is_problem = |finding: &Finding| finding.severity == Severity::Problem;
        self.findings.iter().any(is_problem)
    }

    pub fn table(&self) -> String {
        table(
            &self.facts,
            &self.components,
            &self.findings,
            &self.checked,
            self.prediction.as_ref(),
        )
    }

    pub fn document(&self) -> serde_json::Value {
        let mut document = document(&self.facts, &self.components, &self.findings);
        document["checked"] = json!(self.checked);
        document["whatIf"] = json!(self.prediction);
        document
    }

    /// Writes a support bundle.
    pub async fn write_bundle(&self, file: &Path, kubeconfig: &Kubeconfig) -> anyhow::Result<()> {
        bundle::write(file, kubeconfig, &self.facts, &self.document()).await
    }
}

/// Returns the report of `caravel doctor -o json` for the web UI. It omits the checks of this
/// machine's kernel. It also omits the checks of API objects, which the viewer may not be allowed
/// to list.
pub async fn report(kubeconfig: &Kubeconfig) -> serde_json::Value {
    let facts = facts::gather(kubeconfig).await;
    let (findings, components) = examine(kubeconfig, &facts).await;
    document(&facts, &components, &findings)
}

async fn examine(kubeconfig: &Kubeconfig, facts: &facts::Facts) -> (Vec<Finding>, Components) {
    let mut findings = findings::findings(facts);
    // Clock findings come first, since a wrong clock may cause the other findings.
    let clocks = Box::pin(machines::clocks::findings(kubeconfig, facts)).await;
    findings.splice(..0, clocks);
    let mut components = Components::default();
    if facts.nodes.is_ok() {
        components = Box::pin(Components::gather(kubeconfig, facts)).await;
        // The argument names the leader, if another server could take over from it.
        findings.extend(components.findings(facts.replaceable_leader()));
        findings.extend(resources::unsupported::findings(kubeconfig).await);
        findings.extend(resources::add_ons::findings(kubeconfig).await);
        findings.extend(resources::webhooks::findings(kubeconfig, facts).await);
        findings.extend(Box::pin(machines::warnings::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(machines::tunnels::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(machines::stock_kubelets::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(machines::addresses::findings(kubeconfig, facts)).await);
        findings.extend(Box::pin(machines::orphaned_volumes::findings(kubeconfig, facts)).await);
        findings.extend(
            Box::pin(resources::site_certificates::findings(
                kubeconfig, facts.now,
            ))
            .await,
        );
        findings.extend(resources::api_services::findings(kubeconfig).await);
        findings.extend(resources::ingress_classes::findings(kubeconfig).await);
        findings.sort_by_key(|finding| finding.severity);
    }
    (findings, components)
}

/// Describes what [`examine`] has checked, which depends on whether the Raft members and the
/// nodes could be listed.
fn checked(facts: &facts::Facts) -> Vec<String> {
    let mut checked = Vec::new();
    if facts.members.is_ok() {
        checked.push("the servers' quorum, disks, clocks, versions, certificates and snapshots");
    }
    if facts.nodes.is_ok() {
        checked.push(
            "the nodes' conditions, clocks, versions, certificates, addresses and local volumes",
        );
    }
    if facts.members.is_ok() && facts.nodes.is_ok() {
        checked.push("each reachable daemon's components, configuration and next start");
        checked.push(
            "webhooks, aggregated APIs, add-ons, unsupported fields and the certificates of sites",
        );
    }
    checked.into_iter().map(str::to_owned).collect()
}

fn table(
    facts: &facts::Facts,
    components: &Components,
    findings: &[Finding],
    checked: &[String],
    prediction: Option<&failure::Report>,
) -> String {
    let mut text = String::new();
    for finding in findings {
        let word = match finding.severity {
            Severity::Problem => "PROBLEM",
            Severity::Warning => "warning",
            Severity::Notice => "notice",
        };
        // `plain` escapes control characters.
        let (code, message) = (finding.code, plain(&finding.message));
        text.push_str(&format!("{word:<8} {code:<22} {message}\n"));
        if !finding.remedy.is_empty() {
            text.push_str(&format!("{:<31} -> {}\n", "", plain(&finding.remedy)));
        }
    }
    for subject in checked {
        text.push_str(&format!("checked  {subject}\n"));
    }
    text.extend(prediction.map(what_if::summary));
    let count = |severity| {
        findings
            .iter()
            .filter(|finding| finding.severity == severity)
            .count()
    };
    let mut scope = format!(
        "{} server(s) and {} node(s) checked",
        facts.servers.len(),
        facts.nodes.as_ref().map_or(0, Vec::len)
    );
    if components.count() > 0 {
        scope += &format!(
            ", with {} components (`-o json` lists them)",
            components.count()
        );
    }
    text.push_str(
        &match (count(Severity::Problem), count(Severity::Warning)) {
            (0, 0) => format!("nothing is wrong: {scope}\n"),
            (0, warnings) => format!("{warnings} warning(s): {scope}\n"),
            (problems, 0) => format!("{problems} problem(s): {scope}\n"),
            (problems, warnings) => {
                format!("{problems} problem(s) and {warnings} warning(s): {scope}\n")
            }
        },
    );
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
