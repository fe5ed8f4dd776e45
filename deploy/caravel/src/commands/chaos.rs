//! `caravel lab chaos` injects faults into a test cluster, and checks that an application survives
//! them. This file handles signals, prints and writes the reports, and chooses the exit status. An
//! [`Episode`] is the result of one injected fault.

use crate::cli::{ChaosArgs, Output};
use anyhow::Context as _;
use caravel_client::describe;
use caravel_diagnostics::plain::plain;
use caravel_lab::Layout;
use caravel_lab_chaos::report::{Episode, Report, html, junit, text};
use nix::sys::signal::Signal;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The exit status if the application passed the test.
const PASSED: u8 = 0;
/// The exit status if the application failed the test.
const FAILED: u8 = 1;
/// The exit status if the test itself could not be completed.
const NO_VERDICT: u8 = 2;

pub async fn run(lab: &Path, args: &ChaosArgs) -> ExitCode {
    let interrupt = CancellationToken::new();
    let mut work = Box::pin(test(lab, args, &interrupt));
    let mut signal_status = None;
    let result = tokio::select! {
        // The handlers are installed before any work is done.
        biased;
        signal = interruption() => {
            signal_status = Some(128 + signal as u8);
            interrupt.cancel();
            work.await
        }
        result = &mut work => result,
    };
    let status = result.unwrap_or_else(|error| {
        let prefix = crate::output::ERROR_PREFIX;
        // `plain` escapes control characters.
        let _ = writeln!(std::io::stderr(), "{prefix}{}", plain(&describe(&error)));
        NO_VERDICT
    });
    ExitCode::from(signal_status.unwrap_or(status))
}

/// Waits for a signal to terminate, or for the terminal to close.
async fn interruption() -> Signal {
    let hangup = async {
        if !ignores_hangup()
            && let Ok(mut hangup) = signal(SignalKind::hangup())
        {
            hangup.recv().await;
        } else {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        signal = caravel_bootstrap::signals::received() => signal,
        () = hangup => Signal::SIGHUP,
    }
}

/// Whether SIGHUP is ignored, as under `nohup`. Installing a handler would make the process react
/// to SIGHUP again.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is signal 1, which is the lowest bit of the mask.
    mask.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1))
}

async fn test(lab: &Path, args: &ChaosArgs, interrupt: &CancellationToken) -> anyhow::Result<u8> {
    if let Some(directory) = &args.report {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("create {}", directory.display()))?;
    }
    let is_table = matches!(args.output, Output::Table);
    let print_episode = |episode: &Episode| {
        if is_table {
            println!("\n{}", text::episode(episode));
        }
    };
    let (layout, options) = (Layout::new(lab)?, args.options());
    let report = caravel_lab_chaos::run::run(&layout, &options, interrupt, print_episode).await?;
    // The report is printed even if its files cannot be written.
    let written = match &args.report {
        Some(directory) => write(&report, directory),
        None => Ok(()),
    };
    if is_table {
        print!("{}", text::summary(&report));
    } else {
        println!("{}", serde_json::to_string(&report)?);
    }
    written?;
    Ok(if report.error.is_some() {
        NO_VERDICT
    } else if report.passed {
        PASSED
    } else {
        FAILED
    })
}

fn write(report: &Report, directory: &Path) -> anyhow::Result<()> {
    for (name, content) in [
        ("report.json", serde_json::to_string(report)? + "\n"),
        ("junit.xml", junit::document(report)),
        ("report.html", html::page(report)),
    ] {
        let path = directory.join(name);
        std::fs::write(&path, content).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
