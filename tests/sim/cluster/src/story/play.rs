//! Runs one *story* on the simulated cluster. A story is a list of user operations and faults, each
//! with its time.
//!
//! After the last step, the run checks that the cluster converges, stops writing, and leaves
//! nothing behind when the applications are deleted. If the story has *expectations* (assertions of
//! its own), the run waits for them to be decided instead.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::faults::Faults;
use crate::host::{Host, system::now};
use crate::invariants::objects::{NAMESPACE, Objects};
use crate::invariants::{Violation, require, settled};
use crate::story::{Fault, Invariant, Operation, Step, Story};
use crate::workload::client::Request;
use crate::workload::user;

/// How long each final check waits for success. It exceeds the longest back-off of any controller.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1200);
/// A cluster is quiet once it has written nothing but heartbeats for this long.
const QUIET: Duration = Duration::from_secs(70);
/// The wait after the last fault, in which the users' last operations, such as drains, finish.
const LINGER: Duration = Duration::from_secs(110);

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    pub violation: Option<Violation>,
    pub trace_hash: u64,
    pub writes: u64,
    pub seconds: u64,
}

struct Run {
    cluster: Cluster,
    faults: Faults,
    /// The names of the applications that the story has created.
    apps: BTreeSet<String>,
}

pub fn play(story: Story, directory: &Path, print: bool) -> Outcome {
    let cluster = Cluster::new(story.setup, directory, print);
    let mut run = Run {
        cluster,
        faults: Faults::default(),
        apps: BTreeSet::new(),
    };
    let has_expectations = story
        .steps
        .iter()
        .any(|(_, step)| matches!(step, Step::Expect(_)));
    let finish = if has_expectations {
        Run::await_expectations
    } else {
        Run::settle
    };
    let result = run.steps(story.steps).and_then(|()| finish(&mut run));
    let observer = &run.cluster.observer;
    let outcome = Outcome {
        violation: result.err(),
        trace_hash: observer.trace.hash(),
        writes: observer.revision.0,
        seconds: now().as_secs(),
    };
    run.cluster.hosts.into_values().for_each(Host::kill);
    outcome
}

impl Run {
    fn steps(&mut self, steps: Vec<(u64, Step)>) -> Result<(), Violation> {
        // First create the namespace of the applications, and let the cluster converge.
        self.eventually(Invariant::Convergence, |run| {
            run.send_needed(|objects| user::create(objects, NAMESPACE))?;
            settled::check_converged(&run.cluster.world.lock())
        })?;
        let start = now();
        for (at, step) in steps {
            self.run_until(start + Duration::from_secs(at))?;
            // Several steps may have the same time. With a small random delay, a step can land
            // between the writes that the previous step has caused.
            let max_jitter = if rand::random() { 100 } else { 5 };
            self.cluster
                .run_for(Duration::from_millis(rand::random_range(0..max_jitter)))?;
            self.cluster
                .observer
                .trace
                .line(now(), format_args!("STEP {step:?}"));
            // The check of failovers allows extra time after each step that could delay a failover.
            if !matches!(step, Step::Expect(_) | Step::Fault(Fault::Clock { .. })) {
                self.cluster.world.lock().last_step_at = now();
            }
            match step {
                Step::Wait { writes } => self.wait_for_writes(writes)?,
                Step::Fault(fault) => self.faults.begin(&mut self.cluster, fault)?,
                Step::Write(write) => self.cluster.spawn_user(|client| user::write(client, write)),
                Step::Expect(expectation) => {
                    self.cluster.observer.expectations.add(expectation, start);
                    self.check_expectations()?;
                }
                Step::User(operation) => {
                    if let Operation::Create { app } = &operation {
                        self.apps.insert(app.clone());
                    }
                    self.cluster
                        .spawn_user(|client| user::perform(client, operation));
                }
            }
        }
        Ok(())
    }

    fn check_expectations(&mut self) -> Result<(), Violation> {
        let state = self.cluster.world.lock();
        self.cluster.observer.check_expectations(&state)
    }

    fn await_expectations(&mut self) -> Result<(), Violation> {
        while self.cluster.observer.expectations.are_open() {
            self.run_until(now() + Duration::from_secs(1))?;
        }
        Ok(())
    }

    fn wait_for_writes(&mut self, writes: u64) -> Result<(), Violation> {
        let revision = self.cluster.observer.revision.0 + writes;
        let deadline = now() + Duration::from_secs(10);
        while self.cluster.observer.revision.0 < revision && now() < deadline {
            self.run_until(now() + Duration::from_millis(2))?;
        }
        Ok(())
    }

    /// Runs the final checks. Each phase sends a user's requests, and then waits for a state:
    ///
    /// 1. Recreate the deleted applications, and undo changes such as a broken image. Every
    ///    workload must converge.
    /// 2. Stop the CronJobs. The cluster must stop writing.
    /// 3. Delete the applications. Their objects must be garbage-collected.
    /// 4. Delete the namespace. Nothing of it may remain.
    fn settle(&mut self) -> Result<(), Violation> {
        self.run_until(self.faults.end.max(now()) + LINGER)?;
        let apps = self.apps.clone();
        self.eventually(Invariant::Convergence, |run| {
            run.send_needed(|objects| {
                let missing = apps.iter().flat_map(|app| user::create(objects, app));
                let repairs = objects
                    .all()
                    .filter_map(|object| user::repair(objects, object));
                missing.chain(repairs).collect()
            })?;
            settled::check_converged(&run.cluster.world.lock())
        })?;
        self.eventually(Invariant::Quiet, |run| {
            run.send_needed(user::stop_schedules)?;
            let (at, write) = &run.cluster.observer.last_write;
            ensure!(now() - *at >= QUIET, "writes go on: {write}");
            Ok(())
        })?;
        self.eventually(Invariant::Leak, |run| {
            run.send_needed(|objects| {
                apps.iter()
                    .flat_map(|app| user::delete(objects, app, "Background"))
                    .collect()
            })?;
            settled::check_garbage_collected(&run.cluster.world.lock())
        })?;
        self.eventually(Invariant::Leak, |run| {
            run.send_needed(|objects| {
                let namespace = objects
                    .get("Namespace", NAMESPACE)
                    .filter(|found| found.is_active());
                Vec::from_iter(namespace.map(|found| Request::delete(found, "Background")))
            })?;
            settled::check_namespace_deleted(&run.cluster.world.lock())
        })
    }

    /// Sends the requests that `needed` returns. Returns an error if there are any, so that
    /// `eventually` repeats the check until they have taken effect.
    fn send_needed(&mut self, needed: impl FnOnce(&Objects) -> Vec<Request>) -> anyhow::Result<()> {
        let requests = needed(&self.cluster.world.lock().objects);
        let Some(first) = requests.first().cloned() else {
            return Ok(());
        };
        self.cluster
            .spawn_user(|mut client| async move { user::send_all(&mut client, requests).await });
        anyhow::bail!("{} {} has no effect", first.method, first.path)
    }

    /// Repeats `check` every five seconds until it passes. If it still fails at the timeout, its
    /// error is reported as a violation of `invariant`.
    fn eventually(
        &mut self,
        invariant: Invariant,
        check: impl Fn(&mut Self) -> anyhow::Result<()>,
    ) -> Result<(), Violation> {
        let deadline = now() + CHECK_TIMEOUT;
        self.cluster
            .observer
            .trace
            .line(now(), format_args!("CHECK {invariant:?}"));
        loop {
            let result = check(self);
            if result.is_ok() || now() >= deadline {
                return require(invariant, result);
            }
            self.run_until(now() + Duration::from_secs(5))?;
        }
    }

    /// Runs the cluster until `end`. At least once a second, it handles the daemons that have
    /// exited, boots the hosts that are due, and checks the expectations.
    fn run_until(&mut self, end: Duration) -> Result<(), Violation> {
        while now() < end {
            self.faults.handle_exits(&mut self.cluster)?;
            self.faults.boot_due_hosts(&mut self.cluster);
            self.cluster
                .run_for(Duration::from_secs(1).min(end - now()))?;
            self.check_expectations()?;
        }
        Ok(())
    }
}
