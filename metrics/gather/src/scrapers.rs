//! One scrape task for each node, started and stopped as nodes are added and deleted.

use crate::connection::Connection;
use crate::listener::{self, AfterRound, Listener, Transport};
use crate::{Gatherer, LOOK, Node, READ_AT_ONCE, Reading, WITHIN, schedule};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::task::AbortOnDropHandle;

/// Between the extra rounds that nodes ask for: those of one node, and those of all.
const EXTRA_OF_NODE: Duration = Duration::from_millis(500);
const EXTRA_OF_ALL: Duration = Duration::from_millis(10);
const QUEUED_EXTRA: usize = 4;

/// What all tasks share.
struct Shared {
    gatherer: Gatherer,
    places: Semaphore,
    began: Instant,
    /// How many there are.
    nodes: AtomicUsize,
    is_listening: watch::Sender<bool>,
    /// Held before each extra round.
    pace: Mutex<()>,
    /// The nodes for which the readings may hold values.
    scraped: parking_lot::Mutex<BTreeSet<String>>,
}

impl Shared {
    fn forget(&self, node: &str) {
        for reading in &self.gatherer.readings {
            reading.forget(node);
        }
    }
}

/// Belongs to the gatherer's future. An aborted task may be dropped after the next gatherer has begun.
struct EndOnDrop<'a>(&'a Shared);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.gatherer.progress.end();
        for node in self.0.scraped.lock().iter() {
            self.0.forget(node);
        }
    }
}

type Task = AbortOnDropHandle<()>;

pub(crate) async fn gather(
    gatherer: Gatherer,
    mut nodes: impl FnMut() -> Vec<Node> + Send,
) -> Infallible {
    let shared = Arc::new(Shared {
        gatherer,
        places: Semaphore::new(READ_AT_ONCE),
        began: Instant::now(),
        nodes: AtomicUsize::new(0),
        is_listening: watch::Sender::new(false),
        pace: Mutex::new(()),
        scraped: Default::default(),
    });
    // It is declared first, so that the tasks are aborted before it is dropped.
    let _end = EndOnDrop(&shared);
    let mut tasks: BTreeMap<String, (Node, Task)> = BTreeMap::new();
    let mut current = nodes();
    let names = current.iter().map(|node| node.name.clone());
    shared.gatherer.progress.begin(names);
    loop {
        shared.nodes.store(current.len(), Ordering::Relaxed);
        let is_needed = (shared.gatherer.listener.as_ref()).is_some_and(|it| it.is_needed());
        (shared.is_listening).send_if_modified(|it| std::mem::replace(it, is_needed) != is_needed);
        let mut there: BTreeMap<String, Node> = current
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
            if tasks.get(&name).is_some_and(|(_, task)| task.is_finished()) {
                tracing::error!(node = name, "scraping a node panicked; this is a bug");
                // The other nodes' metrics must not wait for it.
                shared.gatherer.progress.settled(&name);
            }
            shared.scraped.lock().insert(name.clone());
            let task = caravel_host::spawn(follow(shared.clone(), node.clone()));
            tasks.insert(name, (node, AbortOnDropHandle::new(task)));
        }
        sleep(LOOK).await;
        current = nodes();
    }
}

/// Waits for the task, which may be handing over an answer: nothing comes from it after it is forgotten.
async fn end(shared: &Shared, name: &str, task: Task) {
    task.abort();
    let _ = task.await;
    shared.scraped.lock().remove(name);
    shared.forget(name);
    shared.gatherer.progress.settled(name);
}

async fn follow(shared: Arc<Shared>, node: Node) {
    let (requests, extra) = mpsc::channel(QUEUED_EXTRA);
    let listening = async {
        if let Some(listener) = &shared.gatherer.listener {
            let polls = Polls {
                shared: &shared,
                node: &node,
                listener: &**listener,
                connection: None,
            };
            let is_needed = shared.is_listening.subscribe();
            let (name, places) = (&node.name, &shared.places);
            listener::listen(listener, name, polls, places, is_needed, requests).await;
        }
    };
    tokio::join!(scrape(&shared, &node, extra), listening);
}

struct Polls<'a> {
    shared: &'a Shared,
    node: &'a Node,
    listener: &'a dyn Listener,
    connection: Option<Connection>,
}

impl Transport for Polls<'_> {
    async fn post(&mut self, body: Vec<u8>, places: &Semaphore) -> Result<bytes::Bytes, String> {
        let connection = match self.connection.take().filter(Connection::is_open) {
            Some(open) => open,
            None => Box::pin(Connection::open(self.node, &self.shared.gatherer.dialer))
                .await
                .map_err(|error| error.to_string())?,
        };
        let (path, most) = (self.listener.path(), self.listener.limits().0);
        let asked = (self.connection.insert(connection)).ask(path, body.into(), most, places);
        let (answer, _) = asked.await.map_err(|error| error.to_string())?;
        Ok(answer.body)
    }

    fn close(&mut self) {
        self.connection = None;
    }
}

/// Asks one node, round after round.
async fn scrape(shared: &Shared, node: &Node, mut extra: mpsc::Receiver<AfterRound>) {
    let (mut after_round, mut earliest_extra) = (Vec::new(), Instant::now());
    let (mut rounds, mut last) = (0_u32, Duration::ZERO);
    let (mut connection, mut planned) = (None, None);
    let mut silent = vec![false; shared.gatherer.readings.len()];
    loop {
        let phase = schedule::phase(&node.name, shared.nodes.load(Ordering::Relaxed));
        let due = || shared.began + schedule::next(phase, rounds, last, shared.began.elapsed());
        let due = *planned.get_or_insert_with(due);
        let requested = async {
            after_round.push(extra.recv().await?);
            sleep_until(earliest_extra).await;
            let _turn = shared.pace.lock().await;
            sleep(EXTRA_OF_ALL).await;
            earliest_extra = Instant::now() + EXTRA_OF_NODE;
            Some(())
        };
        let hurried = tokio::select! {
            biased;
            () = sleep_until(due) => false,
            () = shared.gatherer.hurry.notified() => true,
            Some(()) = requested => true,
        };
        after_round.extend(std::iter::from_fn(|| extra.try_recv().ok()).take(QUEUED_EXTRA));
        let began = Instant::now();
        // A dead node, such as the previous leader's, must not keep a new leader from serving metrics.
        let within = if rounds == 0 {
            schedule::SECOND_ROUND
        } else {
            WITHIN
        };
        round(shared, node, &mut connection, &mut silent, hurried, within).await;
        after_round.drain(..).for_each(|then| then());
        if hurried {
            continue;
        }
        (last, planned) = (began - shared.began, None);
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
    within: Duration,
) {
    let until = Instant::now() + within;
    for (reading, silent) in shared.gatherer.readings.iter().zip(silent) {
        if hurried && !reading.hurries() {
            continue;
        }
        let asked = ask(shared, node, connection, &**reading);
        let outcome = timeout_at(until, asked).await.unwrap_or_else(|_| {
            // Cut off in the middle of something.
            *connection = None;
            Err(format!("no response within {within:?}"))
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
        Err(why) if !*silent => tracing::info!(node, path, why, "cannot scrape a node's metrics"),
        Ok(()) if *silent => tracing::info!(node, path, "a node's metrics can be scraped again"),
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
            None => Connection::open(node, &shared.gatherer.dialer)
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
                return caravel_host::blocking_if_large(answer.body.len(), || {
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
