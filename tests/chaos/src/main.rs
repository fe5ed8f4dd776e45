//! `caravel-chaos` injects faults into a real cluster under load, and checks the responses that its
//! clients got. The cluster is a *lab*: its hosts are Linux namespaces on one machine.
//!
//! - `scenario` lists the steps of each scenario, such as killing the leader.
//! - `run` runs one scenario, and `field` carries out each of its steps.
//! - `verdict` checks the *history*, which is the record of all client operations. The checks share
//!   no code with Caravel. The history is saved, so that the command `check` can repeat them.
//!
//! Two hidden commands run as child processes of the tests. `disk` mounts a simulated disk that can
//! be slowed or lose power. `store` (the module `alone`) runs a datastore without a cluster.

mod alone;
mod client;
mod disk;
mod faults;
mod field;
mod lab;
mod load;
mod run;
mod scenario;
mod verdict;
mod watchers;

use caravel_support::{history, linear};
use clap::Parser;
use scenario::{Parameters, SCENARIOS};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

#[derive(Parser)]
#[command(
    about = "Faults on a lab of three servers under load, and checks of what clients were told"
)]
enum Cli {
    /// Run scenarios on a lab that is up.
    Run(RunArgs),
    /// Check a history again.
    Check { file: PathBuf },
    /// The scenarios.
    List,
    /// Mounts a disk over a directory, which can be slow and lose its power. Takes orders on standard input.
    #[command(hide = true)]
    Disk { dir: PathBuf },
    /// Opens a store and writes into it until it is killed.
    #[command(hide = true)]
    Store {
        dir: PathBuf,
        keys: PathBuf,
        /// Keep it small, and defragment it all the time.
        #[arg(long)]
        reclaim: bool,
        /// Write objects behind the log at once, so that the database is always busy.
        #[arg(long)]
        eager: bool,
    },
}

#[derive(clap::Args)]
struct RunArgs {
    /// The program under test.
    #[arg(long)]
    caravel: PathBuf,
    /// The lab.
    #[arg(long)]
    dir: PathBuf,
    /// Where histories are kept.
    #[arg(long)]
    histories: PathBuf,
    /// How often the leader is killed.
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// Combinations of cut links, at the most: there are 63 of three servers, and 58 are tried of five.
    #[arg(long, default_value_t = 63)]
    cuts: usize,
    /// Seconds that the leader sleeps.
    #[arg(long, default_value_t = 30)]
    pause: u64,
    /// Seconds that a cut lasts.
    #[arg(long, default_value_t = 6)]
    hold: u64,
    /// How often the power is cut.
    #[arg(long, default_value_t = 10)]
    power: usize,
    /// How many damages to files, of each kind.
    #[arg(long, default_value_t = 12)]
    damages: usize,
    #[arg(long, default_value_t = 12)]
    workers: usize,
    /// Milliseconds between two operations of a worker; 0 is a full load.
    #[arg(long, default_value_t = 40)]
    pace: u64,
    #[arg(long, default_value_t = 30)]
    watchers: usize,
    /// A scenario to skip.
    #[arg(long)]
    except: Vec<String>,
    /// Names of scenarios; none means all.
    scenarios: Vec<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    match Cli::parse() {
        Cli::Disk { dir } => {
            tokio::task::block_in_place(|| disk::fuse::serve(&dir))?;
            Ok(ExitCode::SUCCESS)
        }
        Cli::Store {
            dir,
            keys,
            reclaim,
            eager,
        } => {
            alone::run(dir, keys, reclaim, eager).await?;
            Ok(ExitCode::SUCCESS)
        }
        Cli::Run(args) => run_scenarios(&args).await,
        Cli::Check { file } => {
            let verdict = verdict::judge(&history::History::load(&file)?);
            println!("{verdict}");
            Ok(exit_code(verdict.violations.is_empty()))
        }
        Cli::List => {
            for scenario in SCENARIOS {
                println!("{:<26} {}", scenario.name, scenario.why);
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn exit_code(all_passed: bool) -> ExitCode {
    ExitCode::from(u8::from(!all_passed))
}

async fn run_scenarios(args: &RunArgs) -> anyhow::Result<ExitCode> {
    for name in args.scenarios.iter().chain(&args.except) {
        let is_known = SCENARIOS.iter().any(|scenario| scenario.name == name);
        anyhow::ensure!(
            is_known,
            "there is no scenario {name:?}; `caravel-chaos list` shows them"
        );
    }
    std::fs::create_dir_all(&args.histories)?;
    let lab = lab::Lab {
        program: args.caravel.clone(),
        dir: args.dir.clone(),
    };
    let parameters = Parameters {
        kills: args.kills,
        cuts: args.cuts,
        pause: Duration::from_secs(args.pause),
        fault_duration: Duration::from_secs(args.hold),
        power_cuts: args.power,
        damages: args.damages,
    };
    // A roaming worker picks a server for each request. A pinned worker always uses the same
    // server, so its timeout must outlast a pause of that server.
    let load_settings = load::LoadSettings {
        workers: args.workers,
        pace: Duration::from_millis(args.pace),
        roaming_timeout: Duration::from_secs(8),
        pinned_timeout: Duration::from_secs(args.pause + 15),
    };
    let is_wanted = |name: &str| {
        args.scenarios.is_empty() || args.scenarios.iter().any(|wanted_name| wanted_name == name)
    };
    let mut all_passed = true;
    let server_count = lab.status().await?.servers().count();
    for scenario in SCENARIOS.iter().filter(|scenario| is_wanted(scenario.name)) {
        if scenario.servers != server_count {
            println!("skip {}: needs {} servers", scenario.name, scenario.servers);
            continue;
        }
        if args.except.iter().any(|name| name == scenario.name) {
            println!("skip {}: excluded from this run", scenario.name);
            continue;
        }
        let begun = Instant::now();
        let report = run::run(&lab, scenario, &parameters, load_settings, args.watchers).await?;
        report
            .history
            .save(&args.histories.join(format!("{}.jsonl", scenario.name)))?;
        let passed = report.verdict.violations.is_empty();
        all_passed &= passed;
        let label = if passed { "ok  " } else { "FAIL" };
        println!(
            "{label} {} ({} s): {}",
            scenario.name,
            begun.elapsed().as_secs(),
            report.verdict
        );
        for note in report.notes {
            println!("     {note}");
        }
    }
    Ok(exit_code(all_passed))
}
