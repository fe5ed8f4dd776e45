//! `caravel doctor`: what is wrong with a cluster and what to do about it, and a bundle of facts for who is to help.
//!
//! Asks the cluster's own service, every server by itself, the API and this machine; changes nothing unless `--network` is given. What was found is
//! judged in `findings`, purely. No secret is asked for, and what looks like one is taken out of a bundle.

mod api_services;
mod bundle;
mod facts;
mod findings;
mod network;
mod node_remedies;
pub mod quorum;
mod redact;
mod unsupported;
mod warnings;
mod webhooks;

use crate::cli::{DoctorArgs, Output};
use crate::member;
use crate::plain::plain;
use caravel_client::Kubeconfig;
use findings::{Finding, Severity};
use serde_json::json;
use std::process::ExitCode;

pub async fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let kubeconfig = member::kubeconfig(&args.admin)?;
    let mut facts = facts::gather(&kubeconfig).await;
    facts.lacking = facts::lacking();
    let mut findings = examine(&kubeconfig, &facts).await;
    if args.network && facts.nodes.is_ok() {
        findings.extend(Box::pin(network::findings(&kubeconfig, &args.image)).await);
        findings.sort_by_key(|finding| finding.severity);
    }
    match args.output {
        Output::Table => print!("{}", table(&facts, &findings)),
        Output::Json => println!("{:#}", document(&facts, &findings)),
    }
    if let Some(file) = &args.bundle {
        bundle::write(file, &kubeconfig, &facts, &document(&facts, &findings)).await?;
        eprintln!("{}: look through it before you send it", file.display());
    }
    let wrong = findings
        .iter()
        .any(|finding| finding.severity == Severity::Problem);
    Ok(match wrong {
        true => ExitCode::FAILURE,
        false => ExitCode::SUCCESS,
    })
}

/// What `caravel doctor -o json` prints, without the checks of this machine's kernel.
pub async fn report(kubeconfig: &Kubeconfig) -> serde_json::Value {
    let facts = facts::gather(kubeconfig).await;
    document(&facts, &examine(kubeconfig, &facts).await)
}

async fn examine(kubeconfig: &Kubeconfig, facts: &facts::Facts) -> Vec<Finding> {
    let mut findings = findings::findings(facts);
    if facts.nodes.is_ok() {
        findings.extend(unsupported::findings(kubeconfig).await);
        findings.extend(webhooks::findings(kubeconfig, facts).await);
        findings.extend(Box::pin(warnings::findings(kubeconfig, facts)).await);
        findings.extend(api_services::findings(kubeconfig).await);
        findings.sort_by_key(|finding| finding.severity);
    }
    findings
}

fn table(facts: &facts::Facts, findings: &[Finding]) -> String {
    let mut text = String::new();
    for finding in findings {
        let word = match finding.severity {
            Severity::Problem => "PROBLEM",
            Severity::Notice => "notice",
        };
        text.push_str(&format!(
            "{word:<8} {:<22} {}\n{:<31} -> {}\n",
            finding.code,
            plain(&finding.message),
            "",
            plain(&finding.remedy)
        ));
    }
    let problems = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Problem)
        .count();
    let seen = format!(
        "{} server(s) and {} node(s) checked",
        facts.servers.len(),
        facts.nodes.as_ref().map_or(0, Vec::len)
    );
    text.push_str(&match problems {
        0 => format!("nothing is wrong: {seen}\n"),
        one => format!("{one} problem(s): {seen}\n"),
    });
    text
}

fn document(facts: &facts::Facts, findings: &[Finding]) -> serde_json::Value {
    let healthy = findings
        .iter()
        .all(|finding| finding.severity != Severity::Problem);
    json!({
        "healthy": healthy,
        "findings": findings,
        "servers": facts.servers.len(),
        "nodes": facts.nodes.as_ref().map_or(0, Vec::len),
    })
}
