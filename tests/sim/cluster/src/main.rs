//! A deterministic simulation of a whole cluster. Real servers and node agents run in one process,
//! on simulated time.
//!
//! A *story* is the script of one run: user operations and faults, each with its time. A story is
//! generated from a seed or read from a file. It is then *played* on simulated machines, and the
//! invariants are checked after each write.

mod cluster;
mod host;
mod invariants;
mod node;
mod server;
mod story;
mod workload;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use story::Story;
use tracing_subscriber::EnvFilter;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The stack size of the simulation's thread, the same as that of a server's threads in a debug
/// build.
const STACK_BYTES: usize = 32 << 20;
/// The real time after which a run is killed. It is long, because `make test` gives the simulation
/// only idle CPU time.
const MAX_REAL_SECONDS: u32 = 3600;

/// Plays a cluster on simulated time.
#[derive(Parser)]
enum Cli {
    /// Play random stories.
    Seeds {
        count: usize,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// Start no further seed after this much CPU time.
        #[arg(long)]
        cpu_seconds: Option<u64>,
        #[command(flatten)]
        options: story::search::Options,
    },
    /// Play saved stories.
    Files {
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        options: story::search::Options,
    },
    /// Print a seed's story.
    Story { seed: u64 },
    /// Play the story on standard input.
    Play {
        /// Print each step and write, and the daemons' logs that RUST_LOG selects.
        #[arg(long)]
        trace: bool,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    let passed = match Cli::parse() {
        Cli::Seeds {
            count,
            from,
            cpu_seconds,
            options,
        } => {
            let stories = (from..=u64::MAX)
                .map(|seed| (format!("seed {seed}"), story::generate::story(seed)));
            // Each story is played in a child process, so only the children's CPU time counts.
            let has_time_left = || {
                cpu_seconds.is_none_or(|limit| host::system::cpu_of_children().as_secs() < limit)
            };
            story::search::run(
                stories.take(count).take_while(|_| has_time_left()),
                &options,
            )
        }
        Cli::Files { files, options } => {
            let mut stories = Vec::new();
            for file in files {
                let name = file.display().to_string();
                let text = std::fs::read_to_string(file).context(name.clone())?;
                stories.push((name.clone(), text.parse::<Story>().context(name)?));
            }
            story::search::run(stories.into_iter(), &options)
        }
        Cli::Story { seed } => {
            write!(std::io::stdout(), "{}", story::generate::story(seed))?;
            true
        }
        Cli::Play { trace } => {
            let text = std::io::read_to_string(std::io::stdin())?;
            play_here(text.parse()?, trace)?
        }
    };
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs `story` in this process, and prints its outcome as JSON. Returns whether it passed.
fn play_here(story: Story, trace: bool) -> anyhow::Result<bool> {
    if trace {
        let logs = tracing_subscriber::fmt().with_ansi(false);
        logs.with_env_filter(EnvFilter::from_default_env()).init();
    } else {
        // Without a subscriber, each span takes a slower path to the `log` crate.
        tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new())?;
    }
    let scratch = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    let directory = scratch.path().canonicalize()?;
    // `process::exit` runs no destructors, so the panic hook removes the directory itself.
    let remove_on_panic = scratch.path().to_owned();
    // A panic fails the run even if a daemon would catch it, unless the story has injected it.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str() != Some(story::INJECTED_MESSAGE) {
            print_panic(panic);
            _ = std::fs::remove_dir_all(&remove_on_panic);
            std::process::exit(1);
        }
    }));
    host::system::kill_after(MAX_REAL_SECONDS);
    // From now on, all randomness of this process derives from the story's seed.
    caravel_sim::entropy::set_seed(story.setup.seed);
    // Random generators are cached per thread, so the run needs a new thread. An older one
    // could have a generator from before the seed was set.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let outcome = thread
        .spawn(move || story::play::play(story, &directory, trace))?
        .join();
    let outcome = outcome.ok().context("the run panicked")?;
    println!("{}", serde_json::to_string(&outcome)?);
    Ok(outcome.violation.is_none())
}
