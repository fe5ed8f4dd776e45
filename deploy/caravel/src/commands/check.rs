//! `caravel check`: prints what this machine lacks and how to fix it.

mod network;

use crate::cli::{CheckArgs, Output};
use caravel_diagnostics::check::{Finding, all, container, finding};
use std::path::PathBuf;
use std::process::ExitCode;

pub async fn run(
    args: &CheckArgs,
    data: anyhow::Result<PathBuf>,
    daemon: Option<crate::cli::Command>,
    configuration: Result<(), String>,
) -> anyhow::Result<ExitCode> {
    let mut findings = all();
    if let Err(mistakes) = &configuration {
        let remedy = "correct it: a daemon would not start";
        findings.extend(
            mistakes
                .lines()
                .map(|mistake| finding("configuration", false, true, mistake, remedy)),
        );
    }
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
            for f in &findings {
                let verdict = if f.ok {
                    "ok"
                } else if f.required {
                    "MISSING"
                } else if network::NAMES.contains(&f.name) {
                    "WARNING"
                } else {
                    "absent"
                };
                println!("{verdict:<8} {:<20} {}", f.name, f.found);
                if let Some(remedy) = &f.remedy {
                    println!("{:<29} -> {remedy}", "");
                }
            }
        }
    }
    let lacking = findings.iter().any(|f| f.required && !f.ok);
    Ok(if lacking {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}
