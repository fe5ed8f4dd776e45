//! The load of the Raft simulation: clients that read, write and compare-and-swap through random
//! servers, and controllers that write only through the leader.
//!
//! The `World` holds the simulated servers and the *model*, a reference implementation of the store
//! against which every result is checked. Each value is written at most once, so a value identifies
//! its write.
//!
//! In this file, `node` is the ID of a server.

use std::future::Future;
use std::time::Duration;

use caravel_api::{Encoded, Key, Revision};
use caravel_store::{Change, CommitError, Committed, Expect, Snapshot, Store, Txn};
use caravel_support::history::{Action, Operation, Outcome};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::model::value_and_epoch;
use crate::world::World;

/// The number of clients.
pub const CLIENTS: u64 = 4;
/// The number of keys on which all clients compete.
const SHARED_KEYS: u32 = 5;
/// The number of keys that each client has to itself.
const OWN_KEYS: u32 = 8;
/// The padding of a shared object. It is the same in every version, so that the store can log an
/// update as a delta.
const SHARED_PADDING: usize = 200;

/// The state of a key as a client has read it.
struct Observed {
    /// `None` if the key does not exist.
    value: Option<String>,
    /// The revision of the key's last write, or 0 if the key does not exist.
    revision: Revision,
}

impl Observed {
    fn of(snapshot: &Snapshot, key: &Key) -> Self {
        let Some(entry) = snapshot.entry(key) else {
            return Self {
                value: None,
                revision: Revision(0),
            };
        };
        let (value, _epoch) = value_and_epoch(&entry.json);
        Self {
            value: Some(value),
            revision: entry.revision,
        }
    }
}

pub fn key(kind: &str, name: &str) -> Key {
    Key::from(format!("/registry/core/{kind}/sim/{name}"))
}

/// Builds an object that holds `value`. A controller passes the `epoch` in which it decided on the
/// write: the Raft term and the ID of its leader.
fn object(name: &str, value: &str, epoch: Option<(u64, u64)>, padding: usize) -> Encoded {
    let epoch = epoch.map_or(String::new(), |(term, node)| {
        format!(r#""epoch":"{term}/{node}","#)
    });
    let json = format!(
        r#"{{"metadata":{{"name":"{name}"}},{epoch}"value":"{value}","x":"{}"}}"#,
        "x".repeat(padding)
    );
    Encoded::new(json).expect("the JSON is valid")
}

/// Awaits `request`. Returns `None` if server `node` crashes before the response arrives. `boot_id`
/// rises at each restart of the server, so a crash is noticed even if the server is back.
async fn unless_crashed<T>(
    world: &World,
    node: u64,
    boot_id: u64,
    request: impl Future<Output = T>,
) -> Option<T> {
    let mut request = std::pin::pin!(request);
    loop {
        tokio::select! {
            biased;
            response = &mut request => return world.is_alive(node, boot_id).then_some(response),
            () = sleep(Duration::from_millis(100)) => {
                if !world.is_alive(node, boot_id) {
                    return None;
                }
            }
        }
    }
}

pub struct Client {
    world: World,
    number: u64,
    random: StdRng,
    values_generated: u64,
    history: Vec<Operation>,
}

impl Client {
    pub fn new(world: &World, number: u64) -> Self {
        Client {
            world: world.clone(),
            number,
            // The argument only selects a random stream that nothing else uses.
            random: world.random(100 + number),
            values_generated: 0,
            history: Vec::new(),
        }
    }

    /// Sends random requests until `end`. Returns the history of its operations on the shared keys.
    pub async fn work(mut self, end: Instant) -> Vec<Operation> {
        while Instant::now() < end {
            let pause = self.random.random_range(20..220);
            sleep(Duration::from_millis(pause)).await;
            let running = self.world.running();
            if running.is_empty() {
                continue;
            }
            let node = running[self.random.random_range(0..running.len())];
            let Some((store, boot_id)) = self.world.store(node) else {
                continue;
            };
            match self.random.random_range(0..10) {
                0..4 => self.compare_and_swap(&store, node, boot_id).await,
                4..7 => self.put(&store, node, boot_id).await,
                7 => self.remove(&store, node, boot_id).await,
                _ => {
                    let name = self.shared_name();
                    self.read(&store, node, boot_id, &name).await;
                }
            }
        }
        self.history
    }

    /// Sends one write to server `node`.
    pub async fn write_on(mut self, node: u64) {
        if let Some((store, boot_id)) = self.world.store(node) {
            self.put(&store, node, boot_id).await;
        }
    }

    /// Sends one consistent read to server `node`.
    pub async fn read_on(mut self, node: u64) {
        if let Some((store, boot_id)) = self.world.store(node) {
            let name = self.shared_name();
            self.read(&store, node, boot_id, &name).await;
        }
    }

    fn shared_name(&mut self) -> String {
        format!("shared-{}", self.random.random_range(0..SHARED_KEYS))
    }

    fn own_name(&mut self) -> String {
        let index = self.random.random_range(0..OWN_KEYS);
        format!("own-{}-{index}", self.number)
    }

    fn next_value(&mut self) -> String {
        self.values_generated += 1;
        format!("c{}-{}", self.number, self.values_generated)
    }

    fn add_to_history(
        &mut self,
        node: u64,
        name: &str,
        action: Action,
        invoked: Duration,
        outcome: Outcome,
    ) {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.history.push(Operation {
            server: node.to_string(),
            key: name.to_owned(),
            action,
            invoked: nanos(invoked),
            returned: nanos(self.world.now()),
            outcome,
        });
    }

    /// Reads the shared key `name` consistently. Returns `None` if the read fails.
    async fn read(
        &mut self,
        store: &Store,
        node: u64,
        boot_id: u64,
        name: &str,
    ) -> Option<Observed> {
        let world = self.world.clone();
        // The read must be at least as new as every revision that a client has already seen.
        let (invoked, min_revision) = (world.now(), world.model().newest_reported);
        let read = unless_crashed(&world, node, boot_id, store.fresh_snapshot()).await;
        let snapshot = match read {
            Some(Ok(snapshot)) => snapshot,
            Some(Err(_)) | None => return None,
        };
        world.check_replicas();
        let key = key("configmaps", name);
        let observed = Observed::of(&snapshot, &key);
        let value = &observed.value;
        let store_revision = snapshot.revision().0;
        world.trace(format_args!(
            "c{} reads {name} on {node}: {value:?} at {store_revision}",
            self.number
        ));
        let verdict =
            world
                .model()
                .check_read(node, min_revision, store_revision, &key, value.as_deref());
        // A failed check fails the whole simulation.
        world.require(verdict);
        world.count(|totals| totals.consistent_reads += 1);
        let outcome = match value {
            Some(value) => Outcome::Done {
                value: value.clone(),
                revision: observed.revision.0,
            },
            None => Outcome::Absent,
        };
        self.add_to_history(node, name, Action::Read, invoked, outcome);
        Some(observed)
    }

    /// Reads a shared key, and writes it on the condition that it has not changed since.
    async fn compare_and_swap(&mut self, store: &Store, node: u64, boot_id: u64) {
        let name = self.shared_name();
        let key = key("configmaps", &name);
        // Half of the reads use the replica's local state, which may be stale.
        let observed = if self.random.random_bool(0.5) {
            self.read(store, node, boot_id, &name).await
        } else {
            Some(Observed::of(&store.snapshot(), &key))
        };
        let Some(observed) = observed else {
            return;
        };
        let value = self.next_value();
        let object = object(&name, &value, None, SHARED_PADDING);
        let (txn, action) = match observed.value {
            None => (
                Txn::create(key.clone(), object),
                Action::Create {
                    value: value.clone(),
                },
            ),
            Some(expected) => (
                Txn::update(key.clone(), observed.revision, object),
                Action::Update {
                    expected,
                    value: value.clone(),
                },
            ),
        };
        let invoked = self.world.now();
        let committed = unless_crashed(&self.world, node, boot_id, store.commit(txn)).await;
        let outcome = record_write(&self.world, node, &key, &value, committed);
        self.add_to_history(node, &name, action, invoked, outcome);
    }

    /// Writes up to three of this client's own keys in one transaction.
    async fn put(&mut self, store: &Store, node: u64, boot_id: u64) {
        let kind = if self.random.random_bool(0.5) {
            "configmaps"
        } else {
            "pods"
        };
        let mut txn = Txn::new();
        let mut written = Vec::new();
        for _ in 0..self.random.random_range(1..4) {
            let name = self.own_name();
            let key = key(kind, &name);
            if written.iter().any(|(other, _)| *other == key) {
                continue;
            }
            let value = self.next_value();
            let padding = if self.random.random_bool(0.02) {
                3_000
            } else {
                100
            };
            txn = txn.with(Change::Put {
                key: key.clone(),
                expect: Expect::Any,
                object: object(&name, &value, None, padding),
            });
            written.push((key, value));
        }
        let committed = unless_crashed(&self.world, node, boot_id, store.commit(txn)).await;
        match committed {
            Some(Ok(committed)) => {
                // Each change has a revision of its own, so it is recorded as a separate write.
                for ((key, value), revision) in written.iter().zip(&committed.revisions) {
                    let single = Committed {
                        revision: *revision,
                        revisions: Vec::new(),
                    };
                    record_write(&self.world, node, key, value, Some(Ok(single)));
                }
            }
            failure => {
                for (key, value) in &written {
                    record_write(&self.world, node, key, value, failure.clone());
                }
            }
        }
    }

    /// Deletes one of this client's own keys.
    async fn remove(&mut self, store: &Store, node: u64, boot_id: u64) {
        let name = self.own_name();
        let txn = Txn::new().with(Change::Delete {
            key: key("pods", &name),
            expect: Expect::Any,
        });
        let committed = unless_crashed(&self.world, node, boot_id, store.commit(txn)).await;
        if let Some(Ok(committed)) = committed {
            let mut model = self.world.model();
            model.newest_reported = model.newest_reported.max(committed.revision.0);
        }
    }
}

/// Records the response to a write in the model. The run fails if the response contradicts the Raft
/// log. `response` is `None` if the server crashed.
fn record_write(
    world: &World,
    node: u64,
    key: &Key,
    value: &str,
    response: Option<Result<Committed, CommitError>>,
) -> Outcome {
    world.check_replicas();
    let summary = match &response {
        Some(Ok(committed)) => format!("at {}", committed.revision),
        Some(Err(error)) => error.to_string(),
        None => "(power lost)".into(),
    };
    world.trace(format_args!("{value} in {key} by {node}: {summary}"));
    match response {
        Some(Ok(committed)) => {
            world.count(|totals| totals.writes += 1);
            let verdict = world
                .model()
                .record_acknowledged(committed.revision.0, key, value);
            world.require(verdict);
            Outcome::Done {
                value: value.to_owned(),
                revision: committed.revision.0,
            }
        }
        Some(Err(CommitError::Unknown)) | None => {
            world.count(|totals| totals.unknown_outcomes += 1);
            Outcome::Unknown
        }
        Some(Err(error)) => {
            let verdict = world.model().record_refused(value);
            world.require(verdict);
            match error {
                CommitError::Conflict(..) => Outcome::Conflict,
                _ => Outcome::Refused,
            }
        }
    }
}

/// Imitates a controller. It notes the leader's *epoch* (its Raft term and ID), waits, and then
/// writes under that epoch. The store must refuse the write if another epoch has begun.
pub async fn run_controller(world: World, number: u64, end: Instant) {
    let mut random = world.random(200 + number);
    let mut written = 0;
    while Instant::now() < end {
        sleep(Duration::from_millis(random.random_range(50..300))).await;
        let running = world.running();
        let leader = running.into_iter().find_map(|id| {
            let (store, boot_id) = world.store(id)?;
            let epoch = (*store.leadership().borrow())?;
            Some((id, store, boot_id, epoch))
        });
        let Some((node, store, boot_id, epoch)) = leader else {
            continue;
        };
        written += 1;
        let (name, value) = (format!("loop-{number}"), format!("l{number}-{written}"));
        let key = key("leases", &name);
        // Some delays are so long that the leader may be deposed and elected again meanwhile.
        let max_delay = if random.random_bool(0.2) { 4_000 } else { 150 };
        sleep(Duration::from_millis(random.random_range(0..max_delay))).await;
        if !world.is_alive(node, boot_id) {
            continue;
        }
        let txn = Txn::new().with(Change::Put {
            key: key.clone(),
            expect: Expect::Any,
            object: object(&name, &value, Some((epoch.term, epoch.node)), 20),
        });
        let committed = unless_crashed(&world, node, boot_id, store.commit_under(epoch, txn)).await;
        match &committed {
            Some(Ok(_)) => world.count(|totals| totals.loop_writes += 1),
            Some(Err(CommitError::Deposed)) => {
                world.count(|totals| totals.loop_writes_deposed += 1);
            }
            Some(Err(_)) | None => {}
        }
        record_write(&world, node, &key, &value, committed);
    }
}

/// Writes a ConfigMap and a Pod as markers, for example of the end of a run. `write_counter` keeps
/// the values unique. Returns the Pod's revision, if its write was acknowledged.
pub async fn write_markers(world: &World, store: &Store, write_counter: u32) -> Option<u64> {
    let (name, value) = ("last", format!("last-{write_counter}"));
    let mut revision = None;
    // Some watches cover only one of these kinds, and every watch must receive a marker.
    for kind in ["configmaps", "pods"] {
        revision = write(world, store, (kind, name), &format!("{value}-{kind}"), 0).await;
    }
    revision
}

/// Writes an object with `padding` bytes of filler. Returns its revision, if the write was
/// acknowledged.
pub async fn write(
    world: &World,
    store: &Store,
    (kind, name): (&str, &str),
    value: &str,
    padding: usize,
) -> Option<u64> {
    let key = key(kind, name);
    let txn = Txn::new().with(Change::Put {
        key: key.clone(),
        expect: Expect::Any,
        object: object(name, value, None, padding),
    });
    let committed = store.commit(txn).await;
    let revision = committed
        .as_ref()
        .ok()
        .map(|committed| committed.revision.0);
    record_write(world, store.identity().node, &key, value, Some(committed));
    revision
}
