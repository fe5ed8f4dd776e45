//! Runs many *stories*, the scripts of simulated runs, and reports those that fail. Each story is
//! played in its own process, because the seeded randomness and some caches are global to a
//! process.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use parking_lot::Mutex;

use crate::invariants::Violation;
use crate::story::play::Outcome;
use crate::story::shrink::shrink;
use crate::story::{Invariant, Story};

#[derive(clap::Args)]
pub struct Options {
    /// Play this many of the first stories twice, and require the same trace.
    #[arg(long, default_value_t = 0)]
    twice: usize,
    /// Shorten each failing story, and print it.
    #[arg(long)]
    shrink: bool,
    /// The number of processes at once.
    #[arg(long, default_value = "2")]
    jobs: std::num::NonZeroUsize,
}

#[derive(Default)]
struct Totals {
    stories: u64,
    failed: u64,
    writes: u64,
    seconds: u64,
}

/// Returns whether all stories passed. A story passes if it violates no invariant. A story with a
/// *sabotage*, a deliberate defect, must instead violate the invariant that `setup.sabotage` names.
pub fn run(stories: impl Iterator<Item = (String, Story)> + Send, options: &Options) -> bool {
    let stories = Mutex::new(stories.enumerate());
    let totals = Mutex::new(Totals::default());
    let work = || {
        for (index, (name, story)) in std::iter::from_fn(|| stories.lock().next()) {
            let outcome = play(&story);
            let failure = describe_failure(&story, &outcome, options.shrink).or_else(|| {
                let differs = index < options.twice && play(&story) != outcome;
                differs.then(|| "a second run differs from the first".to_owned())
            });
            let mut totals = totals.lock();
            totals.stories += 1;
            totals.writes += outcome.writes;
            totals.seconds += outcome.seconds;
            if let Some(failure) = failure {
                totals.failed += 1;
                println!("{name}: {failure}");
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..options.jobs.get() {
            scope.spawn(work);
        }
    });
    let Totals {
        stories,
        failed,
        writes,
        seconds,
    } = totals.into_inner();
    println!(
        "{stories} stories, {failed} failed; {writes} writes in {} simulated minutes",
        seconds / 60
    );
    failed == 0
}

/// Describes the failure, if the story has failed. If `shrinks` is set, the description includes a
/// shorter story that violates the same invariant.
fn describe_failure(story: &Story, outcome: &Outcome, shrinks: bool) -> Option<String> {
    let violated = |outcome: &Outcome| outcome.violation.as_ref().map(|found| found.invariant);
    if violated(outcome) == story.setup.sabotage {
        return None;
    }
    let Some(Violation { invariant, message }) = &outcome.violation else {
        return Some("the sabotage was not caught".to_owned());
    };
    let mut failure = format!("{invariant:?} at {} s: {message}", outcome.seconds);
    if shrinks {
        let story_with = |steps: &[_]| Story {
            setup: story.setup,
            steps: steps.to_vec(),
        };
        let fails = |steps: &[_]| violated(&play(&story_with(steps))) == Some(*invariant);
        failure += &format!("\n{}", story_with(&shrink(story.steps.clone(), fails)));
    }
    Some(failure)
}

fn play(story: &Story) -> Outcome {
    play_in_child(story).unwrap_or_else(|error| Outcome {
        violation: Some(Violation {
            invariant: Invariant::Panic,
            message: format!("{error:#}"),
        }),
        ..Outcome::default()
    })
}

fn play_in_child(story: &Story) -> anyhow::Result<Outcome> {
    let mut child = Command::new("/proc/self/exe")
        .arg("play")
        // These jemalloc options use huge pages and never return memory, which saves a tenth of the
        // run time.
        .env("_RJEM_MALLOC_CONF", "thp:always,dirty_decay_ms:-1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("start a process")?;
    write!(child.stdin.take().context("open its input")?, "{story}")?;
    let output = child.wait_with_output()?;
    let outcome = serde_json::from_slice(&output.stdout).ok();
    outcome.with_context(|| {
        format!(
            "{}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        )
    })
}
