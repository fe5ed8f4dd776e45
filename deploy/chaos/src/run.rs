//! Runs a chaos test: injects each selected fault in order, until one cannot be completed.
//!
//! The cluster under test is a *lab*, whose hosts are Linux namespaces on this machine. Each step
//! of the test injects one fault on one host, and its result is an [`Episode`].

use crate::check::Checker;
use crate::cluster::Cluster;
use crate::episode::Runner;
use crate::injection::Injector;
use crate::options::Options;
use crate::report::{Episode, Report, Skipped};
use crate::schedule::schedule;
use crate::statistics::round_to_millis;
use caravel_client::describe;
use caravel_lab::{Host, Layout, Record, Role, daemon, isolation};
use std::io::Write as _;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Runs the test, and calls `on_episode` after each episode. If `interrupt` is cancelled, the
/// current fault is repaired and the run ends.
///
/// # Errors
/// Fails if the run cannot begin. A later error is returned in [`Report::error`].
pub async fn run(
    layout: &Layout,
    options: &Options,
    interrupt: &CancellationToken,
    on_episode: impl Fn(&Episode),
) -> anyhow::Result<Report> {
    let start = Instant::now();
    // The `Record` describes the lab's hosts, and the `Layout` gives the paths of the lab's files.
    let record = Record::load(layout)?;
    let injector = Injector::lock(layout)?;
    let cluster = Cluster::new(layout, &record)?;
    repair_leftover_faults(&record, &injector, &cluster, options, interrupt).await?;
    let is_running = |host: &Host| {
        let has_daemon = daemon::running(layout, host).is_some_and(|daemon| !daemon.is_stopped());
        let is_connected =
            !isolation::is_off(layout, host) && !isolation::is_isolated(layout, &record, host);
        is_connected && (has_daemon || host.role == Role::Router)
    };
    let steps = schedule(&record, &options.selection, is_running)?;
    options.validate(steps.len())?;
    // The checker repeats a request or a command, which shows whether the application works.
    let checker = Checker::new(layout, &record, &cluster, options).await?;
    let runner = Runner {
        layout,
        record: &record,
        options,
        cluster: &cluster,
        checker: &checker,
        injector: &injector,
        interrupt,
        start,
    };
    let mut report = Report {
        check: checker.description(),
        seed: options.selection.seed,
        thresholds: options.thresholds,
        ..Report::default()
    };
    runner.print_progress(&format!("checking {}", report.check));
    for (index, step) in steps.iter().enumerate() {
        runner.print_progress(&format!(
            "fault {} of {}: waiting for steady checks",
            index + 1,
            steps.len()
        ));
        let is_first = index == 0;
        match Box::pin(runner.episode(step, is_first)).await {
            Ok(episode) => {
                on_episode(&episode);
                report.faults.push(episode);
            }
            Err(error) => report.error = Some(describe(&error)),
        }
        // Stop if the lab has not recovered, because the effects of this fault would be attributed
        // to the next one.
        if report.error.is_some() || report.faults.iter().any(|episode| !episode.settled) {
            break;
        }
    }
    let steps_not_run = steps.into_iter().skip(report.faults.len());
    report.skipped = steps_not_run
        .map(|step| Skipped {
            fault: step.fault,
            host: step.host.name,
        })
        .collect();
    report.passed = report.skipped.is_empty() && report.faults.iter().all(|episode| episode.passed);
    report.seconds = round_to_millis(runner.now());
    Ok(report)
}

/// Repairs the faults that an earlier run left because it was killed, and waits until the daemons
/// of the affected hosts work again.
async fn repair_leftover_faults(
    record: &Record,
    injector: &Injector,
    cluster: &Cluster,
    options: &Options,
    interrupt: &CancellationToken,
) -> anyhow::Result<()> {
    for (fault, name) in injector.repair_all().await? {
        let _ = writeln!(
            std::io::stderr(),
            "repaired the fault {fault} of {name}, which an earlier run left"
        );
        let (host, repaired_at) = (record.host(&name)?, caravel_host::clock::machine_now());
        let begun = Instant::now();
        while !cluster.is_back(host, repaired_at).await && !interrupt.is_cancelled() {
            anyhow::ensure!(
                begun.elapsed() < options.settle,
                "the daemon of {name} is not back"
            );
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
    Ok(())
}
