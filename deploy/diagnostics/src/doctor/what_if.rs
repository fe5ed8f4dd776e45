//! Requests and prints the API server's prediction of the impact of each machine's failure, for
//! `caravel doctor --what-if`. The web UI's node page shows the same prediction.
//!
//! `plain` escapes the control characters in text that comes from the cluster.

use super::findings::{Finding, Severity};
use super::resources::objects::{self, qualified};
use crate::plain::plain;
use caravel_client::Kubeconfig;
use caravel_health::failure::{Impact, MachineReport, Outcome, Report};

/// An older server ignores the parameter `report`, and lists Nodes instead. The label selector
/// matches no Node, which keeps that response small.
const PATH: &str = "/api/v1/nodes?report=failure&labelSelector=caravel.io%2Fnone";
const MAX_SUMMARIZED_MACHINES: usize = 10;
const MAX_FINDINGS: usize = 100;

/// Requests the prediction for `machine`, or for every machine.
pub async fn request(kubeconfig: &Kubeconfig, machine: Option<&str>) -> anyhow::Result<Report> {
    let Some(name) = machine else {
        return objects::request(kubeconfig, PATH).await;
    };
    let encoded = String::from_iter(url::form_urlencoded::byte_serialize(name.as_bytes()));
    let report: Report = objects::request(kubeconfig, &format!("{PATH}&machine={encoded}")).await?;
    anyhow::ensure!(
        !report.machines.is_empty() || !report.incomplete.is_empty(),
        "there is no node or voting server named {name:?}"
    );
    Ok(report)
}

fn headline(machine: &MachineReport) -> String {
    let verb = if machine.is_down {
        "stays down"
    } else {
        "dies"
    };
    format!("if {} {verb}: {}\n", plain(&machine.name), machine.summary)
}

fn subject(impact: &Impact) -> String {
    format!("{} {}", impact.about.kind, qualified(&impact.about))
}

pub fn table(report: &Report) -> String {
    let mut text = String::new();
    for machine in &report.machines {
        text += &headline(machine);
        for impact in &machine.impacts {
            let outcome = format!("{:?}", impact.outcome);
            text += &format!(
                "  {outcome:<14} {}: {}\n",
                plain(&subject(impact)),
                plain(&impact.detail)
            );
            if !impact.remedy.is_empty() {
                text += &format!("{:<16} -> {}\n", "", plain(&impact.remedy));
            }
        }
        if machine.omitted > 0 {
            text += &format!("  {} more are not shown\n", machine.omitted);
        }
    }
    text + &incomplete_lines(report)
}

fn incomplete_lines(report: &Report) -> String {
    let lines = report
        .incomplete
        .iter()
        .map(|why| format!("the prediction is incomplete: {}\n", plain(why)));
    Vec::from_iter(lines).concat()
}

/// Returns one line for each machine whose failure would have an impact, the worst first, for at
/// most `MAX_SUMMARIZED_MACHINES` machines.
pub(super) fn summary(report: &Report) -> String {
    let mut machines = Vec::from_iter(
        report
            .machines
            .iter()
            .filter(|machine| !machine.impacts.is_empty()),
    );
    // A machine's impacts are sorted with the worst first, and worse outcomes compare as less.
    machines.sort_by_key(|machine| machine.impacts[0].outcome);
    let mut lines = String::from_iter(
        machines
            .into_iter()
            .take(MAX_SUMMARIZED_MACHINES)
            .map(headline),
    ) + &incomplete_lines(report);
    lines += "`caravel doctor --what-if` has the details for each machine";
    Vec::from_iter(lines.lines().map(|line| format!("outlook  {line}\n"))).concat()
}

/// Reports the objects that are affected by machines that are down. These are only warnings,
/// because the machine's failure is already reported as a problem.
pub(super) fn stranded(report: &Report) -> impl Iterator<Item = Finding> {
    let failed = report.machines.iter().filter(|machine| machine.is_down);
    let findings = failed.flat_map(|machine| {
        // Skip the loss of the quorum, and the harmless impacts, which have no severity.
        let impacts = machine
            .impacts
            .iter()
            .filter(|impact| impact.severity.is_some() && impact.outcome != Outcome::QuorumLost);
        impacts.map(|impact| Finding {
            severity: Severity::Warning,
            code: "stranded",
            subject: subject(impact),
            message: format!("{} on {}: {}", subject(impact), machine.name, impact.detail),
            remedy: impact.remedy.clone(),
        })
    });
    findings.take(MAX_FINDINGS)
}
