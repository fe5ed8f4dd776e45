//! `caravel upgrade`: dispatches its subcommands, and implements `upgrade check`.

mod apply;
pub mod configuration;

use crate::cli::{AdminArgs, Output, UpgradeCommand};
use crate::commands::quorum::member;
use caravel_client::describe;
use caravel_diagnostics::upgrade::{Report, Severity, check};
use std::path::Path;
use std::process::ExitCode;

pub async fn run(command: UpgradeCommand, config_file: &Path) -> anyhow::Result<ExitCode> {
    match command {
        UpgradeCommand::Check { admin, output } => run_check(&admin, output, config_file).await,
        UpgradeCommand::Apply(args) => Box::pin(apply::run(args)).await,
        // A running daemon calls this on a new binary, to check that the binary accepts the
        // daemon's command line and configuration.
        UpgradeCommand::Preflight { arguments } => {
            crate::quick_build::refuse_as_upgrade()?;
            Box::pin(configuration::of_daemon(arguments)).await?;
            println!("{}", env!("CARGO_PKG_VERSION"));
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Checks whether this binary can upgrade a running cluster, and reports what would change. It only
/// reads, and uses only requests that every release serves.
async fn run_check(
    admin: &AdminArgs,
    output: Output,
    config_file: &Path,
) -> anyhow::Result<ExitCode> {
    let kubeconfig = member::kubeconfig(admin)?;
    let mut report = Report::default();
    if let Err(why) = configuration::check(config_file) {
        let subject = config_file.display();
        report.add(Severity::Blocker, "configuration", subject, why);
    }
    if let Err(error) = Box::pin(check(&kubeconfig, &mut report)).await {
        let why = format!("the check did not finish: {}", describe(&error));
        report.add(Severity::Blocker, "incomplete", "cluster", why);
    }
    match output {
        Output::Table => print!("{}", report.table()),
        Output::Json => println!("{:#}", report.document()),
    }
    Ok(ExitCode::from(u8::from(report.is_blocked())))
}
