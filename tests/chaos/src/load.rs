//! The background load of the chaos tests. Workers create, update and read ConfigMaps, and record
//! each operation with its outcome, to be checked afterwards.
//!
//! Each update appends a unique value to the list of values that the worker has read from the
//! object. At the end, the objects themselves therefore show which writes took effect, in which
//! order, and how often. A `Register` is one object's list of values and its revision.
//!
//! Workers compete for a few shared objects, one per slot. A full object is succeeded by a new one:
//! once `r2-0` has [`MAX_VALUES`] values, slot 2 uses the next generation, `r2-1`.

use crate::client::{Client, Register};
use crate::history::{Action, Mark, Operation, Outcome, Time};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const SLOTS: usize = 6;
const MAX_VALUES: usize = 60;
/// The least time that a worker waits after a failure or while the load is paused, even if `pace`
/// is zero.
const MIN_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
pub struct LoadSettings {
    pub workers: usize,
    /// A worker's pause between two operations. Zero gives the highest load.
    pub pace: Duration,
    /// The request timeout of *roaming* workers, which pick a server for each request.
    pub roaming_timeout: Duration,
    /// The request timeout of *pinned* workers, which always use one server. It outlasts any fault.
    pub pinned_timeout: Duration,
}

/// The result of reading one object.
enum ReadResult {
    Found(Register),
    Absent,
    Failed,
}

pub struct Load {
    /// One client for each server.
    clients: Vec<Client>,
    namespace: String,
    settings: LoadSettings,
    begun: Instant,
    generations: [AtomicU64; SLOTS],
    stop: AtomicBool,
    /// While this is set, no worker begins an operation.
    paused: AtomicBool,
    /// The number of operations in progress.
    in_flight: AtomicUsize,
    operations: Mutex<Vec<Operation>>,
    /// The faults and other events, with their times.
    marks: Mutex<Vec<Mark>>,
}

impl Load {
    pub fn new(clients: Vec<Client>, namespace: &str, settings: LoadSettings) -> Arc<Self> {
        Arc::new(Self {
            clients,
            namespace: namespace.to_owned(),
            settings,
            begun: Instant::now(),
            generations: Default::default(),
            stop: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            in_flight: AtomicUsize::new(0),
            operations: Mutex::default(),
            marks: Mutex::default(),
        })
    }

    pub fn start(self: &Arc<Self>) -> tokio::task::JoinSet<()> {
        let mut workers = tokio::task::JoinSet::new();
        for worker in 0..self.settings.workers {
            let load = self.clone();
            workers.spawn(async move { load.work(worker).await });
        }
        workers
    }

    /// Makes each worker exit after its current operation.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Pauses or resumes the load. Operations in progress continue.
    pub fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::SeqCst);
    }

    pub fn is_idle(&self) -> bool {
        self.paused.load(Ordering::SeqCst) && self.in_flight.load(Ordering::SeqCst) == 0
    }

    /// Waits while the load is paused, and then counts one operation as in progress. Returns false
    /// if the load was stopped.
    async fn begin_operation(&self) -> bool {
        loop {
            // Count the operation before checking `paused`. In the other order, `is_idle` could
            // return true while a worker that has passed the check is about to send a request.
            self.in_flight.fetch_add(1, Ordering::SeqCst);
            if self.stop.load(Ordering::Relaxed) {
                self.end_operation();
                return false;
            }
            if !self.paused.load(Ordering::SeqCst) {
                return true;
            }
            self.end_operation();
            tokio::time::sleep(self.settings.pace.max(MIN_BACKOFF)).await;
        }
    }

    /// Waits between two operations.
    async fn rest(&self, pace: Duration, was_served: bool) {
        let least = if was_served {
            Duration::ZERO
        } else {
            MIN_BACKOFF
        };
        tokio::time::sleep(pace.max(least)).await;
    }

    fn end_operation(&self) {
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
    }

    pub fn now(&self) -> Time {
        self.begun.elapsed().as_nanos() as Time
    }

    /// Records an event. `fault` is true if the event left the cluster without its leader. For such
    /// an event, the time until the next acknowledged write is measured.
    pub fn mark(&self, what: String, fault: bool) -> Time {
        self.mark_since(self.now(), what, fault)
    }

    /// Records an event that began at `since` and has finished now. Returns the current time.
    pub fn mark_since(&self, since: Time, what: String, fault: bool) -> Time {
        let at = self.now();
        self.marks.lock().push(Mark {
            since,
            at,
            what,
            fault,
        });
        at
    }

    /// Counts the acknowledged writes that began after `since`.
    pub fn written_since(&self, since: Time) -> usize {
        let operations = self.operations.lock();
        let recent = operations
            .iter()
            .rev()
            .take_while(|operation| operation.returned >= since);
        recent
            .filter(|operation| operation.invoked >= since && operation.acknowledged().is_some())
            .count()
    }

    /// The highest revision that was acknowledged.
    pub fn newest_revision(&self) -> u64 {
        let operations = self.operations.lock();
        operations
            .iter()
            .filter_map(Operation::acknowledged)
            .max()
            .unwrap_or(0)
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    pub fn count(&self, matches: &dyn Fn(&Operation) -> bool) -> usize {
        self.operations
            .lock()
            .iter()
            .filter(|operation| matches(operation))
            .count()
    }

    /// The duration of the slowest matching operation.
    pub fn slowest_millis(&self, matches: &dyn Fn(&Operation) -> bool) -> u64 {
        let operations = self.operations.lock();
        let times = operations.iter().filter(|operation| matches(operation));
        times
            .map(|operation| (operation.returned - operation.invoked) / 1_000_000)
            .max()
            .unwrap_or(0)
    }

    pub fn take(&self) -> (Vec<Operation>, Vec<Mark>) {
        (
            std::mem::take(&mut self.operations.lock()),
            std::mem::take(&mut self.marks.lock()),
        )
    }

    /// Sends one read and one write to a server whose process is paused. The workers that are
    /// pinned to that server cannot be relied on for this, because all may be stuck in operations
    /// that began before the pause.
    pub async fn send_to_paused(&self, client: &Client) {
        let time_limit = self.settings.pinned_timeout;
        let shared = format!("r0-{}", self.generations[0].load(Ordering::Relaxed));
        let own = format!("paused-{}", self.now());
        tokio::join!(
            self.read(client, &shared, time_limit),
            self.create(client, &own, own.clone(), time_limit)
        );
    }

    /// Runs a worker that writes objects of its own and never reads. The other workers read first,
    /// and block on that read while a server's process is paused. Without this worker, the server
    /// would find no writes waiting when it resumes.
    async fn write_only(&self, worker: usize, client: &Client) {
        let time_limit = self.settings.pinned_timeout;
        // The name and the state of the object to update. `None` makes the worker create a new one.
        let mut known: Option<(String, Register)> = None;
        for count in 1.. {
            if !self.begin_operation().await {
                return;
            }
            let value = format!("{worker}.{count}");
            let (outcome, key, before) = match known.take() {
                Some((key, register)) => {
                    let outcome = self
                        .update(client, &key, &register, value.clone(), time_limit)
                        .await;
                    (outcome, key, Some(register))
                }
                None => {
                    let key = format!("w{worker}-{count}");
                    let outcome = self.create(client, &key, value.clone(), time_limit).await;
                    (outcome, key, None)
                }
            };
            self.end_operation();
            let was_served = !matches!(outcome, Outcome::Refused | Outcome::Unknown);
            known = state_after_write(before, value, &outcome).map(|register| (key, register));
            self.rest(self.settings.pace * 2, was_served).await;
        }
    }

    /// Runs one worker, whose number decides its behaviour:
    ///
    /// - 0, 4, 8 and so on are pinned, and only write.
    /// - 2, 6, 10 and so on are pinned. They read a shared object, and then usually write it.
    /// - The odd numbers do the same, but are roaming.
    async fn work(&self, worker: usize) {
        if worker.is_multiple_of(4) {
            let pinned_client = &self.clients[worker / 4 % self.clients.len()];
            return self.write_only(worker, pinned_client).await;
        }
        let pinned_client = worker
            .is_multiple_of(2)
            .then(|| &self.clients[worker / 2 % self.clients.len()]);
        let time_limit = if pinned_client.is_some() {
            self.settings.pinned_timeout
        } else {
            self.settings.roaming_timeout
        };
        let mut count = 0;
        while self.begin_operation().await {
            let random_client = || &self.clients[rand::rng().random_range(0..self.clients.len())];
            let slot = rand::rng().random_range(0..SLOTS);
            let generation = self.generations[slot].load(Ordering::Relaxed);
            let key = format!("r{slot}-{generation}");
            let read_result = self
                .read(
                    pinned_client.unwrap_or_else(random_client),
                    &key,
                    time_limit,
                )
                .await;
            count += 1;
            let value = format!("{worker}.{count}");
            let writer = pinned_client.unwrap_or_else(random_client);
            let was_served = match read_result {
                // The object is full, so its slot moves on to the next generation.
                ReadResult::Found(register) if register.values.len() >= MAX_VALUES => {
                    let next = generation + 1;
                    self.generations[slot].fetch_max(next, Ordering::Relaxed);
                    true
                }
                // Every third operation is only a read.
                ReadResult::Found(_) if count % 3 == 0 => true,
                ReadResult::Found(register) => {
                    let outcome = self
                        .update(writer, &key, &register, value, time_limit)
                        .await;
                    outcome != Outcome::Refused
                }
                ReadResult::Absent => {
                    let outcome = self.create(writer, &key, value, time_limit).await;
                    outcome != Outcome::Refused
                }
                ReadResult::Failed => false,
            };
            self.end_operation();
            self.rest(self.settings.pace, was_served).await;
        }
    }

    async fn read(&self, client: &Client, key: &str, time_limit: Duration) -> ReadResult {
        let invoked = self.now();
        let (outcome, register) = client.read(&self.namespace, key, time_limit).await;
        let absent = outcome == Outcome::Absent;
        self.record(client, key, Action::Read, invoked, outcome);
        match register {
            Some(register) => ReadResult::Found(register),
            None if absent => ReadResult::Absent,
            None => ReadResult::Failed,
        }
    }

    async fn create(
        &self,
        client: &Client,
        key: &str,
        value: String,
        time_limit: Duration,
    ) -> Outcome {
        let invoked = self.now();
        let outcome = client
            .create(&self.namespace, key, &value, time_limit)
            .await;
        let action = Action::Create { value };
        self.record(client, key, action, invoked, outcome.clone());
        outcome
    }

    async fn update(
        &self,
        client: &Client,
        key: &str,
        register: &Register,
        value: String,
        time_limit: Duration,
    ) -> Outcome {
        let invoked = self.now();
        let outcome = client
            .update(&self.namespace, key, register, &value, time_limit)
            .await;
        let expected = register.values.last().cloned().unwrap_or_default();
        self.record(
            client,
            key,
            Action::Update { expected, value },
            invoked,
            outcome.clone(),
        );
        outcome
    }

    fn record(&self, client: &Client, key: &str, action: Action, invoked: Time, outcome: Outcome) {
        self.operations.lock().push(Operation {
            server: client.server.clone(),
            key: key.to_owned(),
            action,
            invoked,
            returned: self.now(),
            outcome,
        });
    }
}

/// Returns an object's state after a write of `value`, or `None` if the worker must start a new
/// object. `before` is `None` if the write was a create.
fn state_after_write(
    before: Option<Register>,
    value: String,
    outcome: &Outcome,
) -> Option<Register> {
    match outcome {
        Outcome::Done { revision, .. } => {
            let mut values = before.map(|register| register.values).unwrap_or_default();
            if values.len() >= MAX_VALUES {
                return None;
            }
            values.push(value);
            Some(Register {
                values,
                revision: *revision,
            })
        }
        // A refused write has changed nothing.
        Outcome::Refused => before,
        _ => None,
    }
}
