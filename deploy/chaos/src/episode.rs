//! Runs one *episode* of a chaos test, which puts one fault on one host of the local test cluster
//! (the lab). A [`Step`] names the fault and the host.
//!
//! A *check* is a request or command, given by the user, that shows whether the application works.
//! An episode has three parts:
//!
//! 1. Wait until the checks are steady, that is, have passed for two seconds (`await_baseline`).
//! 2. Inject the fault, and keep it in place for a while (`hold`, and `drain` for a drain).
//! 3. Repair the fault, and wait for the lab to recover (`settle`).
//!
//! Meanwhile the checks are repeated, and `observe` reads the cluster's state every second. A
//! [`Recording`] collects the results for the report. Times are seconds since the start of the run.

use crate::check::{Checker, Nodes};
use crate::cluster::Cluster;
use crate::fault::{Fault, Reaction};
use crate::injection::Injector;
use crate::options::Options;
use crate::prediction::Prediction;
use crate::recording::Recording;
use crate::report::Episode;
use crate::schedule::Step;
use crate::snapshot::{Phase, Snapshot};
use anyhow::{Context as _, bail, ensure};
use caravel_client::describe;
use caravel_diagnostics::doctor::what_if;
use caravel_diagnostics::plain::plain;
use caravel_lab::{Layout, Record};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::Write as _;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const TICK: Duration = Duration::from_millis(250);
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL_SECONDS: f64 = 10.0;
/// `RestartSec` of the daemons' systemd units.
const RESTART_SECONDS: f64 = 2.0;
/// Before the first fault, the run waits up to this long for pods that are still starting, even if
/// the checks already pass.
const MAX_STARTUP_WAIT_SECONDS: f64 = 20.0;

/// The state that all episodes of a run share.
pub(crate) struct Runner<'a> {
    /// The paths of the lab's files.
    pub layout: &'a Layout,
    /// The lab's description: its hosts and addresses.
    pub record: &'a Record,
    pub options: &'a Options,
    pub cluster: &'a Cluster,
    pub checker: &'a Checker,
    pub injector: &'a Injector,
    pub interrupt: &'a CancellationToken,
    pub start: Instant,
}

impl Runner<'_> {
    pub fn now(&self) -> f64 {
        self.start.elapsed().as_secs_f64()
    }

    /// Prints progress. Write errors are ignored, because a closed standard error must not prevent
    /// a fault's repair.
    pub fn print_progress(&self, text: &str) {
        let _ = writeln!(std::io::stderr(), "[{:5.1} s] {}", self.now(), plain(text));
    }

    /// Waits for `work`, unless the run is interrupted.
    async fn or_interrupt<T>(&self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let done = self.interrupt.run_until_cancelled(work).await;
        ensure!(self.layout.record().exists(), "the lab was removed");
        done.context("the run was interrupted")
    }

    pub async fn episode(&self, step: &Step, is_first: bool) -> anyhow::Result<Episode> {
        let snapshot = self.or_interrupt(self.cluster.snapshot()).await??;
        // The checks are sent to these nodes in turn.
        let nodes = Nodes::new(self.record, &snapshot, step);
        let recording = Mutex::new(Recording::new(&step.host.name, snapshot));
        let faulty_host = || {
            if recording.lock().is_faulty() {
                step.host.name.as_str()
            } else {
                ""
            }
        };
        let record_check = |start: Instant, duration: Duration, error: Option<String>| {
            let at = start.duration_since(self.start).as_secs_f64();
            recording
                .lock()
                .add_check(at, duration.as_secs_f64(), error);
        };
        // Only the first branch completes. The other two fill the recording meanwhile.
        let why_unsettled = tokio::select! {
            result = Box::pin(self.inject_and_repair(step, &recording, is_first)) => result?,
            never = Box::pin(self.checker.repeat(&nodes, faulty_host, record_check)) => match never {},
            never = Box::pin(self.observe(&recording)) => match never {},
        };
        let recording = std::mem::take(&mut *recording.lock());
        Ok(recording.finish(step, self.now(), why_unsettled, &self.options.thresholds))
    }

    async fn observe(&self, recording: &Mutex<Recording>) -> Infallible {
        loop {
            sleep(SNAPSHOT_INTERVAL).await;
            let at = self.now();
            let snapshot = self.cluster.snapshot().await.ok();
            recording.lock().observe(at, self.now(), snapshot);
        }
    }

    /// Injects the fault, repairs it, and waits for the lab to settle. Returns the reason if the
    /// lab did not settle. The fault is repaired even after an error or an interruption.
    async fn inject_and_repair(
        &self,
        step: &Step,
        recording: &Mutex<Recording>,
        is_first: bool,
    ) -> anyhow::Result<Option<String>> {
        self.await_baseline(recording, is_first).await?;
        let name = step.host.name.as_str();
        // Ask `caravel doctor --what-if` what the host's failure will do, to compare that with the
        // result.
        let request = Box::pin(what_if::request(&self.cluster.kubeconfig, Some(name)));
        let prediction = match self.or_interrupt(request).await? {
            Ok(report) => Prediction::new(report, name, &recording.lock().cluster),
            Err(error) => Prediction::missing(&describe(&error)),
        };
        self.print_progress(&format!("injecting {} on {name}", step.fault));
        recording.lock().inject(self.now(), prediction);
        // An error is kept until after the repair.
        let hold_result = async {
            let injected = self.injector.inject(step, self.cluster, self.options).await;
            injected.with_context(|| format!("inject {} on {name}", step.fault))?;
            tokio::select! {
                result = self.hold(step, recording) => result,
                never = self.drain(step, recording) => match never {},
            }
        };
        let hold_result = Box::pin(hold_result).await;
        self.print_progress(&format!("repairing {name}"));
        recording.lock().repair(self.now());
        self.injector.repair_all().await?;
        hold_result?;
        self.or_interrupt(Box::pin(self.settle(step, recording)))
            .await
    }

    /// Waits until the checks are steady, and fails after `max_wait`.
    async fn await_baseline(
        &self,
        recording: &Mutex<Recording>,
        is_first: bool,
    ) -> anyhow::Result<()> {
        let max_wait = 5.0 + 2.0 * (self.options.interval + self.options.timeout).as_secs_f64();
        let begun = self.now();
        let mut last_seen_starting = begun;
        loop {
            self.or_interrupt(sleep(TICK)).await?;
            let (now, recording) = (self.now(), recording.lock());
            let is_starting = !recording.cluster.unready().is_empty();
            // A starting pod may be why the checks fail, so it restarts `max_wait`. That applies
            // only within the first `--settle` seconds.
            if is_starting && now - begun < self.options.settle.as_secs_f64() {
                last_seen_starting = now;
            }
            if recording.is_steady(begun) {
                // Before the first fault, starting pods get some time even though the checks pass.
                let awaits_pods = is_first && is_starting;
                if !awaits_pods || now - begun > MAX_STARTUP_WAIT_SECONDS {
                    return Ok(());
                }
            } else if now - last_seen_starting > max_wait {
                let error = recording.last_error().unwrap_or("it does not complete");
                bail!("the check fails without any fault: {error}");
            }
        }
    }

    /// Keeps the fault in place for the duration that the user chose. The default duration depends
    /// on when the cluster reacts, by marking the node NotReady or by finishing the node's drain.
    async fn hold(&self, step: &Step, recording: &Mutex<Recording>) -> anyhow::Result<()> {
        let begun = self.now();
        // The times of the last progress line and the last daemon restart, in seconds since
        // `begun`.
        let (mut reported_at, mut restarted_at) = (0.0, 0.0);
        let mut reaction = Reaction::Awaited;
        loop {
            if reaction == Reaction::Awaited {
                reaction = recording.lock().reaction(step.fault);
            }
            let chosen = self.options.duration.map(|duration| duration.as_secs_f64());
            let elapsed = self.now() - begun;
            if elapsed >= chosen.unwrap_or(step.fault.default_duration(reaction)) {
                return Ok(());
            }
            if elapsed - reported_at >= PROGRESS_INTERVAL_SECONDS {
                reported_at = elapsed;
                let (failed, all) = recording.lock().progress();
                self.print_progress(&format!(
                    "after {elapsed:.0} s, {failed} of {all} checks have failed"
                ));
            }
            self.or_interrupt(sleep(TICK)).await?;
            // Keep the host short of memory or disk space, if that is the fault. If the shortage
            // makes the daemon exit, restart it as systemd would.
            self.injector.sustain(step).await?;
            let may_restart = elapsed - restarted_at >= RESTART_SECONDS;
            if may_restart && self.injector.revive(step).await {
                restarted_at = elapsed;
                let text = format!(
                    "the daemon of {} has exited, and is started again",
                    step.host.name
                );
                recording.lock().note(self.now(), &text);
            }
        }
    }

    /// For a drain, keeps evicting the node's pods until this future is dropped. For other faults,
    /// it does nothing.
    async fn drain(&self, step: &Step, recording: &Mutex<Recording>) -> Infallible {
        if step.fault != Fault::Drain {
            std::future::pending::<!>().await;
        }
        let mut noted = BTreeSet::new();
        loop {
            let snapshot: Snapshot = recording.lock().cluster.clone();
            let mut pods = snapshot.to_drain(&step.host.name);
            pods.retain(|pod| pod.phase != Phase::Terminating);
            let results = join_all(pods.iter().map(|pod| self.cluster.evict(pod))).await;
            for (pod, result) in pods.iter().zip(results) {
                if result.is_ok() {
                    continue;
                }
                let text = format!(
                    "the eviction of pod {}/{} is not accepted yet",
                    pod.namespace, pod.name
                );
                // Note each pod's refused eviction only once.
                let is_new = noted.insert(text.clone());
                if is_new {
                    recording.lock().note(self.now(), &text);
                }
            }
            // Wait for a newer snapshot. A StatefulSet reuses a pod's name, so evicting from the
            // old snapshot could hit the replacement pod.
            sleep(2 * SNAPSHOT_INTERVAL).await;
        }
    }

    /// Waits until the host is back, the cluster is no worse than before, and the checks are
    /// steady. If that takes longer than `--settle`, returns the reason.
    async fn settle(&self, step: &Step, recording: &Mutex<Recording>) -> Option<String> {
        // Both are the time of the repair: in seconds of the run, and by the machine's clock.
        let (begun, repaired) = (self.now(), caravel_host::clock::machine_now());
        // A node is normally back only once its daemon renews the Lease, which can take 10 s.
        // During these faults the daemon keeps running, so the host counts as back at once.
        let kept_running = matches!(
            step.fault,
            Fault::Drain | Fault::SlowLink | Fault::LossyLink
        );
        let mut is_back = kept_running;
        let (mut recovered_since, mut reported_at) = (begun, begun);
        loop {
            sleep(TICK).await;
            is_back = is_back || self.cluster.is_back(&step.host, repaired).await;
            let (now, recording) = (self.now(), recording.lock());
            let absence =
                (!is_back).then(|| format!("the daemon of {} is not back", step.host.name));
            let why = match absence.or_else(|| recording.unsettled(begun)) {
                // The lab has not recovered yet, so the checks until now do not count as steady.
                Some(why) => {
                    recovered_since = now;
                    why
                }
                None if recording.is_steady(recovered_since) => return None,
                None => "the checks are not steady".to_owned(),
            };
            if now - begun > self.options.settle.as_secs_f64() {
                return Some(why);
            }
            if now - reported_at >= PROGRESS_INTERVAL_SECONDS {
                reported_at = now;
                self.print_progress(&format!("waiting, because {why}"));
            }
        }
    }
}
