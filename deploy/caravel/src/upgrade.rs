//! `caravel upgrade check`: whether this program can take over a running cluster, and what would change. It only reads, and uses
//! only requests that every release serves.

mod cluster;
pub mod configuration;
mod discovery;
mod objects;
mod release;
mod report;

use crate::cli::{Output, UpgradeCommand};
use crate::member;
use caravel_client::{Kubeconfig, connect, grpc};
use report::{Report, Severity};
use std::path::Path;
use std::process::ExitCode;

pub async fn run(command: UpgradeCommand, config_file: &Path) -> anyhow::Result<ExitCode> {
    let UpgradeCommand::Check { admin, output } = command;
    let kubeconfig = member::kubeconfig(&admin)?;
    let mut report = Report::default();
    if let Err(why) = configuration::check(config_file) {
        let subject = config_file.display();
        report.add(Severity::Blocker, "configuration", subject, why);
    }
    if let Err(error) = Box::pin(check(&kubeconfig, &mut report)).await {
        let why = format!("the check did not finish: {error:#}");
        report.add(Severity::Blocker, "incomplete", "cluster", why);
    }
    match output {
        Output::Table => print!("{}", report.table()),
        Output::Json => println!("{:#}", report.document()),
    }
    Ok(ExitCode::from(u8::from(report.is_blocked())))
}

async fn check(kubeconfig: &Kubeconfig, report: &mut Report) -> anyhow::Result<()> {
    let mut config = kubeconfig.config();
    config.servers = vec![grpc::answering(&config).await?];
    let facts = cluster::observe(&config).await?;
    cluster::judge(&facts, report);
    let client = connect::client(&config, &config.servers[0])?;
    let served = discovery::served(&client).await?;
    let nodes = objects::nodes(&client, report).await?;
    let oldest = facts.versions().chain(nodes).min();
    let releases = release::after(oldest, facts.lacks_calls, |row| served.has(row));
    if oldest == Some(release::Version::own()) && !releases.is_empty() {
        let why =
            "it runs an earlier build of this release, so some of the changes may already apply";
        report.add(Severity::Warning, "earlier-build", "cluster", why);
    }
    discovery::removed(&client, &served, report).await?;
    objects::check(&client, &served, &releases, report).await
}
