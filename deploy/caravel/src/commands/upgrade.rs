//! `caravel upgrade check`: whether this program can take over a running cluster, and what would change. It only reads, and uses
//! only requests that every release serves.

pub mod configuration;

use crate::cli::{Output, UpgradeCommand};
use crate::commands::member;
use caravel_diagnostics::upgrade::{Report, Severity, check};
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
