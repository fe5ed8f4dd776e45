//! One scrape task for each node, started and stopped as nodes are added and deleted.

use crate::connection::Connection;
use crate::{Gatherer, LOOK, Node, READ_AT_ONCE, Reading, WITHIN, schedule};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// What all tasks share.
struct Shared {
    gatherer: Gatherer,
    places: Semaphore,
    began: Instant,
    /// How many there are.
    nodes: AtomicUsize,
}

type Task = AbortOnDropHandle<()>;

pub(crate) async fn gather(
    gatherer: Gatherer,
    mut nodes: impl FnMut() -> Vec<Node> + Send,
    stop: CancellationToken,
) {
    let shared = Arc::new(Shared {
        gatherer,
        places: Semaphore::new(READ_AT_ONCE),
        began: Instant::now(),
        nodes: AtomicUsize::new(0),
    });
    let mut tasks: BTreeMap<String, (Node, Task)> = BTreeMap::new();
    let first = nodes();
    let names = first.iter().map(|node| node.name.clone());
    shared.gatherer.progress.begin(names);
    let mut found = Some(first);
    while let Some(there) = found {
        shared.nodes.store(there.len(), Ordering::Relaxed);
        let mut there: BTreeMap<String, Node> = there
            .into_iter()
            .map(|node| (node.name.clone(), node))
            .collect();
        let gone = tasks.extract_if(.., |name, _| !there.contains_key(name));
        for (name, (_, task)) in gone.collect::<Vec<_>>() {
            end(&shared, &name, task).await;
        }
        // Those that moved begin anew, and those whose task panicked.
        there.retain(|name, node| {
            let same = tasks
                .get(name)
                .is_some_and(|(known, task)| known == node && !task.is_finished());
            !same
        });
        for (name, node) in there {
            let task = tokio::spawn(follow(shared.clone(), node.clone()));
            tasks.insert(name, (node, AbortOnDropHandle::new(task)));
        }
        let again = stop.run_until_cancelled(sleep(LOOK)).await;
        found = again.map(|()| nodes());
    }
    shared.gatherer.progress.end();
    for (name, (_, task)) in tasks {
        end(&shared, &name, task).await;
    }
}

/// Waits for the task, which may be handing over an answer: nothing comes from it after it is forgotten.
async fn end(shared: &Shared, name: &str, task: Task) {
    task.abort();
    let _ = task.await;
    for reading in &shared.gatherer.readings {
        reading.forget(name);
    }
}

/// Asks one node, round after round.
async fn follow(shared: Arc<Shared>, node: Node) {
    let (mut rounds, mut last) = (0_u32, Duration::ZERO);
    let mut connection = None;
    let mut silent = vec![false; shared.gatherer.readings.len()];
    loop {
        let phase = schedule::phase(&node.name, shared.nodes.load(Ordering::Relaxed));
        let due = schedule::next(phase, rounds, last, shared.began.elapsed());
        let due = shared.began + due;
        while timeout_at(due, shared.gatherer.hurry.notified())
            .await
            .is_ok()
        {
            round(&shared, &node, &mut connection, &mut silent, true).await;
        }
        last = shared.began.elapsed();
        round(&shared, &node, &mut connection, &mut silent, false).await;
        rounds = rounds.saturating_add(1);
        if rounds > 1 || silent.first() == Some(&true) {
            shared.gatherer.progress.settled(&node.name);
        }
    }
}

/// All readings, or those that are in a hurry.
async fn round(
    shared: &Shared,
    node: &Node,
    connection: &mut Option<Connection>,
    silent: &mut [bool],
    hurried: bool,
) {
    let until = Instant::now() + WITHIN;
    for (reading, silent) in shared.gatherer.readings.iter().zip(silent) {
        if hurried && !reading.hurries() {
            continue;
        }
        let asked = ask(shared, node, connection, &**reading);
        let outcome = timeout_at(until, asked).await.unwrap_or_else(|_| {
            // Cut off in the middle of something.
            *connection = None;
            Err(format!("no answer within {WITHIN:?}"))
        });
        tell(&node.name, reading.path(), &outcome, silent);
        if outcome.is_err() {
            reading.missed(&node.name);
        }
    }
}

/// Says once that a node fell silent, and once that it is back.
fn tell(node: &str, path: &str, outcome: &Result<(), String>, silent: &mut bool) {
    match outcome {
        Err(why) if !*silent => tracing::info!(node, path, why, "a node's metrics cannot be read"),
        Ok(()) if *silent => tracing::info!(node, path, "a node's metrics can be read again"),
        _ => {}
    }
    *silent = outcome.is_err();
}

/// Reads one page, and hands it over while its place is held.
async fn ask(
    shared: &Shared,
    node: &Node,
    connection: &mut Option<Connection>,
    reading: &dyn Reading,
) -> Result<(), String> {
    let mut kept = connection.take().filter(Connection::is_open);
    let question = reading.question(&node.name);
    loop {
        let used_before = kept.is_some();
        let mut open = match kept.take() {
            Some(open) => open,
            None => Connection::open(node, shared.gatherer.tls.clone())
                .await
                .map_err(|error| error.to_string())?,
        };
        let asked = open.ask(
            reading.path(),
            question.clone(),
            reading.most(),
            &shared.places,
        );
        match asked.await {
            Ok((answer, _place)) => {
                *connection = Some(open);
                return caravel_threads::blocking_if_large(answer.body.len(), || {
                    reading.take(&node.name, answer)
                })
                .map_err(|error| error.to_string());
            }
            // Closed while nobody looked.
            Err(error) if used_before && error.is_broken() => {}
            Err(error) => {
                *connection = Some(open);
                return Err(error.to_string());
            }
        }
    }
}
