//! A deterministic simulation of the datastore's Raft cluster. Real replicas run in one process, on
//! simulated time, disks and network, under faults that a seed chooses. It covers consensus, the
//! log, the state machine, watches, forwarded writes, consistent reads, snapshots and membership
//! changes.
//!
//! Each seed runs in a process of its own, with one thread, Tokio's paused clock and seeded
//! randomness (`entropy.rs`). A seed therefore replays exactly. No special runtime such as
//! `openraft-rt-sim` is used: it would have to replace Tokio's channels and clock throughout the
//! store, so the tested code would differ from the released code.
//!
//! `caravel-sim --seed 7 --trace` runs one seed and prints every event. `caravel-sim --seeds 500`
//! runs many and adds up their counters. Such a run also fails if some kind of fault never
//! occurred.

mod config;
mod faults;
mod load;
mod model;
mod network;
mod run;
mod totals;
mod watchers;
mod world;

use std::collections::BTreeMap;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::Context as _;
use caravel_sim::entropy;
use clap::Parser;
use totals::Totals;

/// Plays the quorum on simulated time, disk and network.
// In the help texts, to "play" a seed is to run it, the "quorum" is the Raft cluster, and a
// "promise" is an invariant.
#[derive(Parser)]
struct Cli {
    /// Play this seed alone.
    #[arg(long)]
    seed: Option<u64>,
    /// Print everything that happens.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Play this many seeds, one after another, each in a process of its own.
    #[arg(long, default_value_t = 50)]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Simulated seconds of load and faults per seed.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Play the first so many seeds a second time; the traces must be the same.
    #[arg(long, default_value_t = 0)]
    twice: u64,
    /// Stop at the first seed that breaks a promise.
    #[arg(long)]
    first: bool,
    /// Processes at once.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = match cli.seed {
        Some(seed) => run_seed(seed, &cli),
        None => run_seeds(&cli),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one seed in this process. Returns whether all invariants held.
fn run_seed(seed: u64, cli: &Cli) -> anyhow::Result<bool> {
    let (seconds, print) = (cli.seconds, cli.trace);
    entropy::set_seed(seed);
    // Random generators are cached per thread, so the run needs a new thread, whose generators are
    // not initialized yet.
    let thread = std::thread::spawn(move || run::play(seed, seconds, print));
    let report = thread
        .join()
        .map_err(|_| anyhow::anyhow!("seed {seed} panicked"))??;
    if let Some(violation) = &report.violation {
        if !print {
            report.last_lines.iter().for_each(|line| println!("{line}"));
        }
        println!("seed={seed} BROKEN {violation}");
    }
    println!(
        "seed={} trace={:016x} lines={} {}",
        report.seed, report.hash, report.lines, report.totals
    );
    Ok(report.violation.is_none())
}

/// The result of one seed, parsed from the output of its process.
struct SeedResult {
    violation: Option<String>,
    /// The hash of the run's trace.
    trace: String,
    totals: Totals,
}

fn run_in_child(seed: u64, seconds: u64) -> anyhow::Result<SeedResult> {
    let program = std::env::current_exe().context("find this program")?;
    let output = Command::new(program)
        .args([
            "--seed",
            &seed.to_string(),
            "--seconds",
            &seconds.to_string(),
        ])
        .stderr(Stdio::piped())
        .output()
        .with_context(|| format!("playing seed {seed}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let summary = stdout.lines().last().unwrap_or_default();
    let field = |name: &str| {
        let found = summary.split(' ').find_map(|word| word.strip_prefix(name));
        found.unwrap_or_default().to_owned()
    };
    let mut violation = stdout
        .lines()
        .rev()
        .find_map(|line| line.split_once(" BROKEN ").map(|(_, what)| what.to_owned()));
    if violation.is_none() && !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        violation = Some(format!("{}: {}", output.status, stderr.trim()));
    }
    Ok(SeedResult {
        violation,
        trace: field("trace="),
        totals: Totals::parse(summary),
    })
}

/// Runs each seed in a child process, and the first `cli.twice` seeds a second time. Returns
/// whether all passed, the repeated runs had the same trace, and every kind of event occurred.
fn run_seeds(cli: &Cli) -> anyhow::Result<bool> {
    let (next, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let tasks = cli.seeds + cli.twice;
    let results: Mutex<BTreeMap<u64, Vec<SeedResult>>> = Mutex::default();
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let work = || -> anyhow::Result<()> {
            loop {
                let task = next.fetch_add(1, Ordering::Relaxed);
                let should_stop = cli.first && stop.load(Ordering::Relaxed);
                if task >= tasks || should_stop {
                    return Ok(());
                }
                // The tasks after the first `cli.seeds` are the second runs.
                let offset = if task < cli.seeds {
                    task
                } else {
                    task - cli.seeds
                };
                let seed = cli.from + offset;
                let result = run_in_child(seed, cli.seconds)?;
                if let Some(violation) = &result.violation {
                    stop.store(true, Ordering::Relaxed);
                    println!("seed {seed}: {violation}");
                    println!(
                        "  again: caravel-sim --seed {seed} --seconds {} --trace",
                        cli.seconds
                    );
                }
                let mut results = results
                    .lock()
                    .unwrap_or_else(|poisoned| poisoned.into_inner());
                results.entry(seed).or_default().push(result);
            }
        };
        let workers: Vec<_> = (0..cli.jobs.max(1)).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            worker
                .join()
                .map_err(|_| anyhow::anyhow!("a worker panicked"))??;
        }
        Ok(())
    })?;
    let results = results
        .into_inner()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    Ok(summarize(&results))
}

/// Prints the summary of each seed's runs, and returns whether the search has passed.
fn summarize(results: &BTreeMap<u64, Vec<SeedResult>>) -> bool {
    let mut totals = Totals::default();
    let (mut failed, mut same, mut differ) = (0, 0, 0);
    for (seed, runs) in results {
        totals.add(&runs[0].totals);
        failed += u64::from(runs.iter().any(|run| run.violation.is_some()));
        if let [first, second] = runs.as_slice() {
            if first.trace == second.trace && !first.trace.is_empty() {
                same += 1;
            } else {
                differ += 1;
                println!(
                    "seed {seed}: {} the first time, {} the second",
                    first.trace, second.trace
                );
            }
        }
    }
    println!("{totals}");
    println!(
        "{} seeds, {failed} broken; {same} of {} played twice were the same",
        results.len(),
        same + differ
    );
    let never_happened = totals.never_happened();
    if !never_happened.is_empty() {
        println!("never happened: {}", never_happened.join(", "));
    }
    failed == 0 && differ == 0 && never_happened.is_empty()
}
