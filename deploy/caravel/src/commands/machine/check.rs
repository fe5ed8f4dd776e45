//! `caravel check`: prints what this machine lacks and how to fix it.

mod network;

use crate::cli::{CheckArgs, Output};
use caravel_diagnostics::check::{Finding, all, container, finding};
use std::path::PathBuf;
use std::process::ExitCode;

/// Runs the checks and prints their results. The other arguments come from the configuration file:
/// `data` is the node's data directory, `daemon` is the subcommand and flags that this machine's
/// daemon would run with, and `configuration` has the file's errors, one on each line.
pub async fn run(
    args: &CheckArgs,
    data: anyhow::Result<PathBuf>,
    daemon: Option<crate::cli::Command>,
    configuration: Result<(), String>,
) -> anyhow::Result<ExitCode> {
    // `all` runs the checks of the machine that need no configuration.
    let mut findings = all();
    if let Err(mistakes) = &configuration {
        let remedy = "correct it: a daemon would not start";
        let is_ok = false;
        let is_required = true;
        findings.extend(
            mistakes
                .lines()
                .map(|mistake| finding("configuration", is_ok, is_required, mistake, remedy)),
        );
    }
    // Run a test container in the data directory, unless the directory is unknown because of an
    // error that is already reported.
    if configuration.is_ok() || data.is_ok() {
        findings.extend(container(data).await);
    }
    let outcomes = network::outcomes(daemon).await.into_iter();
    findings.extend(outcomes.map(|outcome| Finding {
        name: outcome.name,
        ok: outcome.remedy.is_none(),
        required: false,
        found: outcome.found,
        remedy: outcome.remedy,
    }));
    match args.output {
        Output::Json => println!(
            "{}",
            serde_json::to_string(&serde_json::json!({ "checks": findings }))?
        ),
        Output::Table => {
            for check in &findings {
                let verdict = if check.ok {
                    "ok"
                } else if check.required {
                    "MISSING"
                } else if network::NAMES.contains(&check.name) {
                    // A failed network check is only a warning.
                    "WARNING"
                } else {
                    "absent"
                };
                println!("{verdict:<8} {:<20} {}", check.name, check.found);
                if let Some(remedy) = &check.remedy {
                    println!("{:<29} -> {remedy}", "");
                }
            }
        }
    }
    let lacking = findings.iter().any(|check| check.required && !check.ok);
    Ok(if lacking {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}
