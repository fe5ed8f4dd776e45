//! The shell around one pod: looks, plans, begins steps, tells the API server, waits for something to happen.
//!
//! One task per pod; every step is a task of its set and ends with it. Level, not edge: whatever wakes it, it looks at
//! everything again. What came of its steps is in `outcomes`.

mod inspect;
mod node_stop;
mod outcomes;
mod probing;
mod reported;
mod resizing;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_runtime::{Container as RuntimeContainer, ContainerExit};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::backoff;
use super::checkpoint;
use super::logs;
use super::marker;
use super::observed::{ImageState, Observed, ProbeType, Stage, label};
use super::order;
use super::plan::{self, Step, plan};
use super::probe::Verdict;
use super::recovery;
use super::resize::Change;
use super::sandbox_files;
use super::start;
use super::status::{self, SHOW_PULL_ERROR, status};
use super::steps;
use crate::admission::{Pending, Refusal};
use crate::container::image_volumes;
use crate::context::NodeContext;
use crate::metrics::{self, METRICS};
use crate::sources::api::code;
use crate::spawn;
use crate::status::events::Kind;
use reported::Reported;

/// A status goes out at most this often, after a short burst.
const WRITE_EVERY: Duration = Duration::from_millis(250);
const BURST: u32 = 6;
/// The kubelet replaces a container whose image was changed within one sync, so its pod does not turn unready in between.
const REPLACEMENT: SignedDuration = SignedDuration::from_secs(2);
/// Before volumes that could not be brought up to date are tried again.
const REFRESH: Duration = Duration::from_secs(60);
/// The actor looks at everything this often even if nothing happens: a lost hint must not last.
const LOOK: Duration = Duration::from_secs(60);

/// The latest state of a pod from its source.
#[derive(Clone, Debug)]
pub(crate) struct PodUpdate {
    pub pod: Arc<Pod>,
    pub gone: bool,
    /// A resize that is not admitted. `pod` has the resources from before it.
    pub pending: Option<Pending>,
}

impl PodUpdate {
    pub fn new(pod: Arc<Pod>, gone: bool) -> Self {
        let pending = None;
        Self { pod, gone, pending }
    }
}

/// The state that a pod's actor starts from: what the runtime already has, and the result of admission.
pub(crate) struct InitialState {
    /// Containers that the runtime already has of it, and its sandbox.
    pub found: Vec<RuntimeContainer>,
    pub sandbox: Option<caravel_runtime::Sandbox>,
    pub refused: Option<Refusal>,
}

/// The result of a step.
enum StepResult {
    Sandbox(Result<steps::CreatedSandbox, steps::NoSandbox>),
    Volumes(Result<BTreeMap<String, PathBuf>, String>),
    /// The container, and the image that it had when the step began.
    Image(String, String, Result<(), steps::NoImage>),
    Started(Box<start::Start>, Result<start::Running, start::StartError>),
    Hooked(String, String, Result<(), String>),
    Stopped(String, Result<(), String>),
    CleanedUp,
    Deleted,
    Wrote(Box<PodStatus>, kube::Result<Box<Pod>>),
    Refreshed(Result<(), String>),
    Resized(Box<Change>, Result<(), String>),
    Probed,
    OverLimit(String),
    Removed,
}

/// Whether a container has passed its startup probe, and the tasks that probe it.
type Probing = (watch::Sender<bool>, Vec<(ProbeType, AbortHandle)>);

pub(crate) struct Actor {
    context: Arc<NodeContext>,
    pod: Arc<Pod>,
    seen: Observed,
    netns: Option<PathBuf>,
    volumes: BTreeMap<String, PathBuf>,
    last: Option<PodStatus>,
    reported: Reported,
    writing: bool,
    /// Until then, a status that is not Ready is held back.
    replaced_by: Option<Timestamp>,
    tokens: u32,
    token_at: Instant,
    jobs: JoinSet<StepResult>,
    deadlines: BTreeMap<String, watch::Sender<Instant>>,
    probes: BTreeMap<String, Probing>,
    verdicts: (mpsc::Sender<Verdict>, mpsc::Receiver<Verdict>),
    told: BTreeSet<String>,
    image_failures: BTreeMap<String, u32>,
    /// Failures in a row of the sandbox and of the volumes.
    setbacks: u32,
    /// Stop signals of the images, by container name.
    stop_signals: BTreeMap<String, String>,
    relabelled: bool,
    /// After a refresh that failed: when the next one is due.
    refresh_at: Option<Instant>,
    refreshing: bool,
    /// Of a pod that has not been Running yet.
    first_seen: Option<std::time::Instant>,
    /// When the containers' states were last read.
    looked: Option<std::time::Instant>,
}

fn is_ready(status: Option<&PodStatus>) -> bool {
    let mut all = status.iter().flat_map(|s| s.conditions.iter().flatten());
    all.any(|c| c.type_ == "Ready" && c.status == "True")
}

fn has_new_image(old: &PodSpec, new: &PodSpec) -> bool {
    let mut pairs = old.containers.iter().zip(&new.containers);
    pairs.any(|(old, new)| old.image != new.image)
}

impl Actor {
    pub fn new(context: Arc<NodeContext>, handed: &PodUpdate, taken: InitialState) -> Self {
        let InitialState {
            found,
            sandbox,
            refused,
        } = taken;
        let pod = handed.pod.clone();
        let (node_ip, now) = (
            (context.config.node_ip, context.config.second_ip),
            caravel_api::time::local(),
        );
        let mut seen = Observed {
            gone: handed.gone,
            refused,
            suspended: context.health.borrow().is_shutting_down().then_some(0),
            ..recovery::recover(&pod, &found, sandbox.as_ref(), node_ip, now)
        };
        context
            .verified_images
            .adopt(&pod, found.iter().map(RuntimeContainer::labels));
        if !seen.attempts.is_empty() {
            let directory = steps::pod_directory(&context, &pod);
            caravel_host::blocking(|| checkpoint::restore(&directory, &mut seen, now));
        }
        seen.resize.pending.clone_from(&handed.pending);
        if seen.termination.is_none() && !caravel_pod::status::is_terminal(&pod) {
            let uid = pod.metadata.uid();
            seen.termination =
                caravel_host::blocking(|| marker::termination(&context.config.data_dir, uid));
        }
        let stop_signal = |container: &RuntimeContainer| {
            let label = |name| container.labels().get(name).filter(|it| !it.is_empty());
            label(label::CONTAINER)
                .cloned()
                .zip(label(label::STOP_SIGNAL).cloned())
        };
        let stop_signals = found.iter().filter_map(stop_signal).collect();
        let now = Instant::now();
        Self {
            first_seen: seen.attempts.is_empty().then(std::time::Instant::now),
            looked: None,
            reported: Reported::new(&pod),
            context,
            pod,
            seen,
            netns: sandbox.and_then(|sandbox| sandbox.netns),
            volumes: BTreeMap::new(),
            last: None,
            writing: false,
            replaced_by: None,
            tokens: BURST,
            token_at: now,
            jobs: JoinSet::new(),
            deadlines: BTreeMap::new(),
            probes: BTreeMap::new(),
            verdicts: mpsc::channel(64),
            told: BTreeSet::new(),
            image_failures: BTreeMap::new(),
            setbacks: 0,
            stop_signals,
            relabelled: false,
            refresh_at: None,
            refreshing: false,
        }
    }

    /// Until the pod has ended and is gone, or the daemon ends.
    pub async fn run(mut self, mut handed: watch::Receiver<PodUpdate>) {
        let mut exits = self.context.runtime.exits();
        let shutdown = self.context.shutdown.clone();
        let uid = self.uid().to_owned();
        let outdated = self.context.objects.waker(&uid);
        let mut demands = self.context.demands.subscribe();
        let mut health = self.context.health.subscribe();
        let mut network = self.context.network.clone();
        let mut standalone = self.context.standalone.subscribe();
        let mut devices = self.context.devices.counts.subscribe();
        let log_directory = logs::log_directory(&self.context, &self.pod);
        caravel_host::blocking(|| {
            marker::create(&self.context.config.data_dir, &uid, &log_directory);
            self.context.kept_logs.track(&self.pod);
        });
        self.adopt_address();
        self.adopt_probes();
        self.watch_limits();
        loop {
            let began = std::time::Instant::now();
            self.look().await;
            let now = caravel_api::time::now_micro();
            super::restart_all::observe(&self.pod, &mut self.seen, now);
            self.seen.holds_claims = self.context.dra.is_used_by(&uid);
            let demand = demands.borrow_and_update().get(&uid).cloned();
            if let Some(demand) = demand {
                self.follow(demand, now);
            }
            self.follow_pod_range(now);
            let mut again = self.tell(now);
            self.measure_start();
            self.publish();
            if self.seen.gone && self.seen.cleaned {
                break;
            }
            if plan::is_ending(&self.pod, &self.seen, now) || self.seen.suspended.is_some() {
                self.seen.ending.get_or_insert(now);
            }
            for step in plan(&self.pod, &self.seen, now) {
                if let Step::Again(at) = step {
                    again = Some(again.map_or(at, |known: Timestamp| known.min(at)));
                } else {
                    self.begin(step);
                }
            }
            self.keep_volumes_fresh();
            metrics::observe(&METRICS.pod_worker, &["sync"], began);
            let wake = self.wake(again, now);
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = handed.changed() => {
                    if changed.is_err() { return }
                    let new = handed.borrow_and_update().clone();
                    self.handed(new);
                }
                Some(done) = self.jobs.join_next() => {
                    match done {
                        Ok(done) => self.done(done),
                        Err(error) if error.is_panic() => tracing::error!(pod = %status::pod_format(&self.pod), "a step of this pod panicked"),
                        Err(_) => {}
                    }
                }
                Some(verdict) = self.verdicts.1.recv() => self.judged(&verdict),
                () = own_exit(&mut exits, &uid) => {}
                () = outdated.notified() => {}
                Ok(()) = demands.changed() => {}
                Ok(()) = health.changed() => {}
                Ok(()) = network.changed() => {}
                Ok(()) = standalone.changed() => {}
                Ok(()) = devices.changed(), if !self.seen.devices.is_empty() => {}
                () = tokio::time::sleep_until(wake) => {}
            }
        }
        let (context, pod) = (self.context.clone(), self.pod.clone());
        spawn::blocking(move || logs::retire(&context, &pod)).await;
        caravel_host::blocking(|| marker::remove(&self.context.config.data_dir, &uid));
        self.context.pods.remove(self.uid());
        // Nobody needs to be woken for this.
        self.context.demands.send_if_modified(|all| {
            all.remove(&uid);
            false
        });
    }

    fn uid(&self) -> &str {
        self.pod.metadata.uid()
    }

    fn wake(&self, again: Option<Timestamp>, now: Timestamp) -> Instant {
        let base = Instant::now();
        let mut wake = base + LOOK;
        if let Some(at) = again {
            let wait = Duration::try_from(at.duration_since(now)).unwrap_or_default();
            wake = wake.min(base + wait + Duration::from_millis(5));
        }
        if let Some(at) = self.refresh_at.filter(|at| *at > base) {
            wake = wake.min(at);
        }
        if let Some(at) = self.reported.trusted_at().filter(|at| *at > base) {
            wake = wake.min(at);
        }
        if !self.seen.written && !self.seen.gone && !self.writing && self.context.can_report() {
            wake = wake.min(self.token_at + WRITE_EVERY);
        }
        wake.max(base + Duration::from_millis(1))
    }

    fn container(&self, name: &str) -> Option<Container> {
        let spec = self.pod.spec.as_ref()?;
        let own = caravel_pod::spec::containers(spec).find(|c| c.name == name);
        own.map(|own| crate::container::qos::effective(spec, own))
            .or_else(|| order::ephemeral(spec).find(|c| c.name == name))
    }

    /// Computes the status and sends it if it changed. When to look again for its sake.
    fn tell(&mut self, now: Timestamp) -> Option<Timestamp> {
        let new = status(&self.pod, &self.seen, self.last.as_ref(), now);
        let elapsed = self.token_at.elapsed();
        let earned =
            u32::try_from(elapsed.as_millis() / WRITE_EVERY.as_millis()).unwrap_or(u32::MAX);
        if earned > 0 {
            self.tokens = self.tokens.saturating_add(earned).min(BURST);
            self.token_at = Instant::now();
        }
        let is_node_ready = self.context.health.borrow().is_ready();
        self.seen.written = self
            .reported
            .is_current(&new, is_node_ready, Instant::now());
        let held = (self.replaced_by).filter(|until| now < *until && !is_ready(Some(&new)));
        let is_due = !self.seen.written && !self.seen.gone && held.is_none();
        if is_due && !self.writing && self.tokens > 0 && self.context.can_report() {
            self.tokens -= 1;
            self.writing = true;
            self.reported.begin_write();
            let (context, pod, status) = (
                self.context.clone(),
                self.pod.clone(),
                Box::new(new.clone()),
            );
            spawn::step(&mut self.jobs, async move {
                let result = outcomes::write(&context, &pod, &status).await;
                // What was refused is not asked for again at once; a pod that is not there any more is another matter.
                if matches!(&result, Err(error) if code(error) != Some(404)) {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                StepResult::Wrote(status, result)
            });
        }
        self.last = Some(new);
        // A failed pull changes its name after a while.
        let mut next = held;
        for (container, state) in &self.seen.images {
            let ImageState::Failed {
                image,
                again,
                failures,
                reason: "ErrImagePull",
                ..
            } = state
            else {
                continue;
            };
            let shown = again
                .saturating_sub(SignedDuration::from_secs(backoff::after_failures(
                    *failures,
                )))
                .and_then(|at| at.saturating_add(SHOW_PULL_ERROR));
            let Ok(shown) = shown else { continue };
            if shown > now {
                next = Some(next.map_or(shown, |known: Timestamp| known.min(shown)));
            } else if self.told.insert(format!("pull {container} {failures}")) {
                self.context.events.container(
                    &self.pod,
                    container,
                    Kind::Normal,
                    "BackOff",
                    format!("Back-off pulling image \"{image}\""),
                );
                self.context.events.container(
                    &self.pod,
                    container,
                    Kind::Warning,
                    "Failed",
                    "Error: ImagePullBackOff",
                );
            }
        }
        next
    }

    fn handed(&mut self, new: PodUpdate) {
        self.seen.gone |= new.gone;
        let downward = self.pod.metadata.labels != new.pod.metadata.labels
            || self.pod.metadata.annotations != new.pod.metadata.annotations;
        if downward || self.pod.metadata.owner_references != new.pod.metadata.owner_references {
            caravel_host::blocking(|| self.context.kept_logs.track(&new.pod));
        }
        self.seen.resize.pending = new.pending;
        let specs = self.pod.spec.as_ref().zip(new.pod.spec.as_ref());
        let resized = specs.is_some_and(|(old, new)| caravel_pod::resize::is_resized(old, new));
        if resized {
            (self.context.events).pod(
                &new.pod,
                Kind::Normal,
                "ResizeStarted",
                "Pod resize started",
            );
        }
        if downward || resized {
            self.relabelled = true;
        }
        if let Some((old, new)) = specs {
            for name in backoff::forget_repaired(old, new, &mut self.seen) {
                self.image_failures.remove(&name);
            }
        }
        let was_ready = is_ready(self.last.as_ref());
        if was_ready && specs.is_some_and(|(old, new)| has_new_image(old, new)) {
            self.replaced_by = caravel_api::time::now_micro().checked_add(REPLACEMENT).ok();
        }
        self.reported.observe(new.pod.clone(), Instant::now());
        let old = std::mem::replace(&mut self.pod, new.pod);
        // A finished pod stays finished after a restore, although its containers' records are deleted.
        if caravel_pod::status::is_terminal(&old) && !caravel_pod::status::is_terminal(&self.pod) {
            Arc::make_mut(&mut self.pod)
                .status
                .get_or_insert_default()
                .phase = Some(caravel_pod::status::phase(&old).to_owned());
        }
        // A harsher delete brings the deadlines nearer.
        if self.pod.metadata.deletion_timestamp.is_some() {
            self.stop_within(plan::grace(&self.pod));
        }
    }

    fn begin(&mut self, step: Step) {
        let (context, pod) = (self.context.clone(), self.pod.clone());
        match step {
            Step::CreateSandbox => {
                self.seen.sandbox = Stage::Making;
                let is_new = self.seen.is_sandbox_unused();
                spawn::step(&mut self.jobs, async move {
                    if is_new {
                        let directory = steps::pod_directory(&context, &pod);
                        spawn::blocking(move || sandbox_files::discard(&directory)).await;
                    }
                    let result = steps::sandbox(&context, &pod).await;
                    metrics::count(&METRICS.started_pods, &[]);
                    if result.is_err() {
                        metrics::count(&METRICS.started_pods_errors, &[]);
                    }
                    StepResult::Sandbox(result)
                });
            }
            Step::SetUpVolumes => {
                self.seen.volumes = Stage::Making;
                spawn::step(&mut self.jobs, async move {
                    let began = std::time::Instant::now();
                    let result = steps::volumes(&context, &pod).await;
                    METRICS.mounted(&pod, began, result.is_ok());
                    StepResult::Volumes(result)
                });
            }
            Step::Resize => self.resize(),
            Step::GetImage {
                container,
                image,
                policy,
            } => {
                self.seen
                    .images
                    .insert(container.clone(), ImageState::Pulling);
                let whole = self.container(&container).unwrap_or_default();
                spawn::step(&mut self.jobs, async move {
                    let mut result = steps::image(&context, &pod, &container, &image, policy).await;
                    if result.is_ok() {
                        result = image_volumes::pull(&context, &pod, &whole).await;
                    }
                    StepResult::Image(container, image, result)
                });
            }
            Step::Start {
                container,
                restart,
                streak,
            } => self.start(&container, restart, streak),
            Step::PostStart { container, id } => self.post_start(container, id),
            Step::Stop(stop) => self.stop(stop),
            Step::Remove { container, id } => {
                let attempts = self.seen.attempts.get_mut(&container);
                let removed = attempts.and_then(|all| all.extract_if(.., |a| a.id == id).next());
                self.seen.probes.remove(&id);
                self.seen.condemned.remove(&id);
                self.seen.hooks_begun.remove(&id);
                let checkpoint = self.checkpoint(&container, &id);
                self.seen.resize.containers.remove(&id);
                spawn::step(&mut self.jobs, async move {
                    if let Err(error) = context.runtime.remove(&id).await {
                        tracing::warn!(container = id, %error, "old container not removed");
                    }
                    if let Some(old) = removed {
                        spawn::blocking(move || {
                            checkpoint.remove();
                            logs::remove_attempt(&context, &pod, &container, old.restart)
                        })
                        .await;
                    }
                    StepResult::Removed
                });
            }
            Step::BackingOff { container, message } => {
                if self.told.insert(container.clone()) {
                    self.context.events.container(
                        &self.pod,
                        &container,
                        Kind::Warning,
                        "BackOff",
                        message,
                    );
                }
            }
            Step::Unprepare => {
                self.seen.unpreparing = true;
                spawn::step(&mut self.jobs, async move {
                    steps::unprepare(&context, &pod).await;
                    StepResult::Probed
                });
            }
            Step::CleanUp => {
                self.seen.cleaning = true;
                let ids = self
                    .seen
                    .attempts
                    .values()
                    .flatten()
                    .map(|a| a.id.clone())
                    .collect();
                spawn::step(&mut self.jobs, async move {
                    steps::clean_up(&context, &pod, ids).await;
                    StepResult::CleanedUp
                });
            }
            Step::DeleteObject => {
                self.seen.deleting = true;
                spawn::step(&mut self.jobs, async move {
                    steps::delete(&context, &pod).await;
                    StepResult::Deleted
                });
            }
            Step::Again(_) => {}
        }
    }
}

/// A container of this pod has ended, or hints were missed.
async fn own_exit(exits: &mut broadcast::Receiver<ContainerExit>, uid: &str) {
    loop {
        match exits.recv().await {
            Ok(exit) if exit.pod_uid != uid => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return,
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}
