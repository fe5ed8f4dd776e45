//! The *actor* of one pod: the task that runs the pod, like the kubelet's pod worker.
//!
//! A *step* is one action on a pod, such as pulling an image or starting a container. Each step
//! runs in its own task, which the actor owns. At every wake-up, `Actor::run` syncs the whole pod:
//!
//! 1. It updates the observed state from the runtime (`inspect`) and from the node.
//! 2. It computes the status, and writes it if it has changed (`report_status`).
//! 3. It decides the next steps (`plan`), and starts them (`start_step`).
//! 4. It waits for a change, such as a new Pod object (`apply_update`), a finished step
//!    (`record_result`) or the exit of a container.
//!
//! A *fenced* pod has opted in to run only while its node keeps renewing its Lease. A *suspended*
//! pod's containers are stopped, but the pod is not terminated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_fencing::{Ledger, Permit};
use caravel_host::spawn_blocking;
use caravel_node_state::api::code;
use caravel_node_state::events::{Events, Kind};
use caravel_node_state::health::Health;
use caravel_node_state::metrics::{self, METRICS};
use caravel_node_state::pods::Pods;
use caravel_runtime::{Container as RuntimeContainer, ContainerExit, RuntimeError};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::observed::{Observed, ProbeType};
use super::paths::PodPaths;
use super::plan::{self, Step, backoff, order, plan};
use super::resize::{Change, ResizeError};
use super::status::status;
use super::steps::container_spec::Start;
use super::steps::image::{ImageError, ImagePuller};
use super::steps::logs::PodLogs;
use super::steps::network::SandboxNetwork;
use super::steps::probe::Verdict;
use super::steps::sandbox::{CreatedSandbox, SandboxError, Sandboxes};
use super::steps::start::{Containers, Running, StartError};
use super::steps::status_writer::StatusWriter;
use super::steps::storage::{LostMount, StorageMonitor};
use super::steps::volumes::{Volumes, VolumesError};
use super::unwind::{self, StepError};
use super::{checkpoint, marker, recovery};
use crate::admission::{Pending, Refusal};
use crate::container::label;
use crate::pod::termination::StopRequest;
use crate::probes::handler::ActionError;
use reported::Reported;

mod cleanup;
mod dispatch;
mod fencing;
mod inspect;
mod node_stop;
mod outcomes;
mod pid_limit;
mod probing;
mod reported;
mod resizing;
mod view;

/// Status writes are limited by a token bucket, which gains a token at this interval and holds up to `BURST`.
const WRITE_EVERY: Duration = Duration::from_millis(250);
const BURST: u32 = 6;
/// How long an unready status is held back after a container's image is changed. This hides the
/// brief unreadiness while the container is replaced, which the kubelet does not report either.
const UNREADY_HOLD: SignedDuration = SignedDuration::from_secs(2);
const VOLUME_REFRESH_RETRY: Duration = Duration::from_secs(60);
/// The actor syncs at least this often, in case a notification was lost.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);

/// The latest state of a pod from its source, which is the API server or a static manifest.
#[derive(Clone, Debug)]
pub(crate) struct PodUpdate {
    pub pod: Arc<Pod>,
    pub is_object_deleted: bool,
    /// A resize that the node has not admitted. `pod` then has the resources from before the resize.
    pub pending: Option<Pending>,
}

impl PodUpdate {
    pub fn new(pod: Arc<Pod>, is_object_deleted: bool) -> Self {
        Self {
            pod,
            is_object_deleted,
            pending: None,
        }
    }
}

/// The state that a pod's actor starts from: what the runtime already has, and the result of admission.
pub(crate) struct InitialState {
    /// The pod's containers that already exist in the runtime.
    pub found: Vec<RuntimeContainer>,
    pub sandbox: Option<caravel_runtime::Sandbox>,
    pub refused: Option<Refusal>,
}

/// The executors that carry out steps, shared by all pods.
pub(crate) struct Executors {
    pub images: ImagePuller,
    pub volumes: Volumes,
    pub sandboxes: Sandboxes,
    pub network: SandboxNetwork,
    pub containers: Containers,
    pub storage: StorageMonitor,
    pub logs: PodLogs,
    /// The deadlines of the pods that may run only while the node renews its Lease.
    pub fencing: Arc<Ledger>,
    pub status: StatusWriter,
}

/// The node's state that an actor itself reads and writes.
#[derive(Clone)]
pub(crate) struct NodeHandles {
    pub paths: PodPaths,
    pub pods: Pods,
    pub events: Events,
    pub health: watch::Receiver<Health>,
    /// The pods that the node wants stopped for an eviction or a shutdown, by UID.
    pub stop_requests: watch::Sender<BTreeMap<String, StopRequest>>,
}

enum StepResult {
    Sandbox(Result<CreatedSandbox, StepError<SandboxError>>),
    Volumes(Result<BTreeMap<String, PathBuf>, StepError<VolumesError>>),
    /// The container's name, the image in its spec when the step began, and the result.
    Image(String, String, Result<(), ImageError>),
    Started(Box<Start>, Result<Running, StartError>),
    /// The container's name, its ID, and the result of its postStart hook.
    Hooked(String, String, Result<(), StepError<ActionError>>),
    /// The container's ID, and the result.
    Stopped(String, Result<(), StepError<RuntimeError>>),
    CleanedUp,
    Deleted,
    /// The status that was sent, and the API server's response.
    Wrote(Box<PodStatus>, Result<Box<Pod>, StepError<kube::Error>>),
    /// The error message of each volume that could not be updated.
    Refreshed(Vec<String>),
    Resized(Box<Change>, Result<(), StepError<ResizeError>>),
    /// The pod has exceeded a storage limit. These are the eviction's message and grace period.
    OverLimit(String, i64),
    /// The step has nothing to record.
    Finished,
}

/// Whether a container has passed its startup probe, and the tasks that probe it.
type Probing = (watch::Sender<bool>, Vec<(ProbeType, AbortHandle)>);

pub(crate) struct Actor {
    executors: Arc<Executors>,
    node: NodeHandles,
    pod: Arc<Pod>,
    /// The state of the pod's sandbox, containers and steps, from which `plan` decides.
    observed: Observed,
    netns: Option<PathBuf>,
    volumes: BTreeMap<String, PathBuf>,
    last_status: Option<PodStatus>,
    /// Tracks whether the API server has the current status.
    reported: Reported,
    is_writing_status: bool,
    /// Until this time, a status that is not Ready is held back. See `UNREADY_HOLD`.
    hold_unready_until: Option<Timestamp>,
    /// The token bucket for status writes, which was last refilled at `token_at`.
    tokens: u32,
    token_at: Instant,
    /// The steps and probes that are running.
    jobs: JoinSet<StepResult>,
    /// The SIGKILL deadline of each container that is being stopped, by ID.
    deadlines: BTreeMap<String, watch::Sender<Instant>>,
    probe_tasks: BTreeMap<String, Probing>,
    /// The channel on which probes report that their result has changed.
    verdicts: (mpsc::Sender<Verdict>, mpsc::Receiver<Verdict>),
    /// The channel that reports containers whose mount of a network volume has gone stale.
    lost_mounts: (mpsc::Sender<LostMount>, mpsc::Receiver<LostMount>),
    /// The back-offs for which an Event has been emitted, so that each gets only one.
    reported_backoffs: BTreeSet<String>,
    /// Consecutive failures to get each container's image, by container name.
    image_failures: BTreeMap<String, u32>,
    /// Consecutive failures to set up the sandbox or the volumes.
    setup_failures: u32,
    /// Stop signals of the images, by container name.
    stop_signals: BTreeMap<String, String>,
    /// The last attempt to create the sandbox failed because the network was not ready.
    awaits_network: bool,
    /// The pod's labels, annotations or resources have changed, so its downward API volumes need a refresh.
    is_downward_api_stale: bool,
    /// When to retry a failed refresh of the volumes.
    refresh_at: Option<Instant>,
    refreshing: bool,
    /// When the actor first saw the pod, for the start-up latency metric. It is `None` once the pod has been Running.
    first_seen: Option<std::time::Instant>,
    /// When the containers' states were last read.
    inspected_at: Option<std::time::Instant>,
}

fn is_ready(status: Option<&PodStatus>) -> bool {
    let mut all = status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    all.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn is_not_found(error: &StepError<kube::Error>) -> bool {
    matches!(error, StepError::Failed(error) if code(error) == Some(404))
}

fn has_new_image(old: &PodSpec, new: &PodSpec) -> bool {
    let mut pairs = old.containers.iter().zip(&new.containers);
    pairs.any(|(old, new)| old.image != new.image)
}

/// The container's name and its image's stop signal, if the image has one.
fn labelled_stop_signal(container: &RuntimeContainer) -> Option<(String, String)> {
    let value_of = |key: &str| {
        container
            .labels()
            .get(key)
            .filter(|value| !value.is_empty())
    };
    let name = value_of(label::CONTAINER)?;
    let signal = value_of(label::STOP_SIGNAL)?;
    Some((name.clone(), signal.clone()))
}

impl Actor {
    pub fn new(
        executors: Arc<Executors>,
        node: NodeHandles,
        update: &PodUpdate,
        initial: InitialState,
    ) -> Self {
        let InitialState {
            found,
            sandbox,
            refused,
        } = initial;
        let pod = update.pod.clone();
        let host = executors.network.host_addresses();
        let node_ip = (host.ip, host.second_ip);
        let now = caravel_api::time::local();
        let mut observed = Observed {
            is_object_deleted: update.is_object_deleted,
            refused,
            // During a shutdown, the pod is suspended with a grace period of 0 seconds.
            suspended: node.health.borrow().is_shutting_down().then_some(0),
            ..recovery::recover(&pod, &found, sandbox.as_ref(), node_ip, now)
        };
        executors.images.adopt(&pod, &found);
        // Restore which existing containers were in their postStart hook or were stopping.
        if !observed.attempts.is_empty() {
            let directory = node.paths.directory(&pod);
            caravel_host::blocking(|| checkpoint::restore(&directory, &mut observed, now));
        }
        observed.resize.pending.clone_from(&update.pending);
        if observed.termination.is_none() && !caravel_pod::status::is_terminal(&pod) {
            // A previous daemon may have recorded on disk that the node terminates this pod.
            let uid = pod.metadata.uid();
            observed.termination =
                caravel_host::blocking(|| marker::termination(node.paths.data_dir(), uid));
        }
        let stop_signals = found.iter().filter_map(labelled_stop_signal).collect();
        Self {
            first_seen: observed.attempts.is_empty().then(std::time::Instant::now),
            inspected_at: None,
            reported: Reported::new(&pod),
            executors,
            node,
            awaits_network: false,
            pod,
            observed,
            netns: sandbox.and_then(|sandbox| sandbox.netns),
            volumes: BTreeMap::new(),
            last_status: None,
            is_writing_status: false,
            hold_unready_until: None,
            tokens: BURST,
            token_at: Instant::now(),
            jobs: JoinSet::new(),
            deadlines: BTreeMap::new(),
            probe_tasks: BTreeMap::new(),
            verdicts: mpsc::channel(64),
            lost_mounts: mpsc::channel(1),
            reported_backoffs: BTreeSet::new(),
            image_failures: BTreeMap::new(),
            setup_failures: 0,
            stop_signals,
            is_downward_api_stale: false,
            refresh_at: None,
            refreshing: false,
        }
    }

    /// Runs until the pod has terminated and is deleted. Dropping the future stops no container.
    pub async fn run(mut self, mut updates: watch::Receiver<PodUpdate>) {
        let mut exits = self.executors.containers.runtime().exits();
        let uid = self.uid().to_owned();
        let volumes_outdated = self.executors.volumes.changes(&uid);
        let mut stop_requests = self.node.stop_requests.subscribe();
        // This channel has the error, if any, of the node's latest attempt to renew its Lease.
        let mut lease_renewals = self.executors.fencing.attempts();
        let mut health_changes = self.node.health.clone();
        let mut network_changes = self.executors.network.changes();
        let connectivity = self.executors.status.connectivity().clone();
        let mut devices = self.executors.sandboxes.devices().counts();
        let log_directory = self.node.paths.log_directory(&self.pod);
        caravel_host::blocking(|| {
            // The marker is a symlink by which a later daemon finds this pod's directories.
            marker::create(self.node.paths.data_dir(), &uid, &log_directory);
            self.executors.logs.track(&self.pod);
        });
        // Take over the IP address and the probes of a pod that ran before this daemon started.
        self.adopt_address();
        self.adopt_probes();
        self.monitor_storage();
        self.monitor_pid_limit();
        self.check_fencing_annotation();
        loop {
            let began = std::time::Instant::now();
            // A node is standalone until it has registered with an API server.
            let is_standalone = connectivity.is_standalone();
            // 1. Update the observed state.
            self.inspect().await;
            let now = caravel_api::time::now_micro();
            // Track the progress of a `RestartAllContainers` rule.
            super::plan::restart_all::observe(&self.pod, &mut self.observed, now);
            self.observed.has_prepared_claims = self.executors.sandboxes.has_prepared_claims(&uid);
            let stop_request = stop_requests.borrow_and_update().get(&uid).cloned();
            if let Some(stop_request) = stop_request {
                self.apply_stop_request(stop_request, now);
            }
            self.replace_outdated_address(now);
            let renewal_error = lease_renewals.borrow_and_update().clone();
            self.update_fencing_permit(renewal_error, now);
            // 2. Report the status.
            let mut sync_at = self.report_status(now);
            self.measure_start();
            // 3. Plan the next steps, and start them. All containers share one grace period, which
            // counts from `terminating_since`.
            if plan::is_terminating(&self.pod, &self.observed, now)
                || self.observed.suspended.is_some()
            {
                self.observed.terminating_since.get_or_insert(now);
            }
            let steps = plan(&self.pod, &self.observed, now);
            // Update the node's list of pods, and tell it whether a container is about to start.
            let is_starting = steps.iter().any(|step| matches!(step, Step::Start { .. }));
            self.publish(is_starting);
            if self.observed.is_object_deleted && self.observed.cleaned {
                break;
            }
            for step in steps {
                if let Step::SyncAt(at) = step {
                    sync_at = Some(sync_at.map_or(at, |known: Timestamp| known.min(at)));
                } else {
                    self.start_step(step);
                }
            }
            self.refresh_volumes();
            metrics::observe(&METRICS.pod_worker, &["sync"], began);
            // 4. Wait for a change. An arm with an empty body only triggers the next sync.
            let next_sync = self.next_sync_time(sync_at, now);
            tokio::select! {
                changed = updates.changed() => {
                    if changed.is_err() { return }
                    let update = updates.borrow_and_update().clone();
                    self.apply_update(update);
                }
                Some(joined) = self.jobs.join_next() => {
                    match joined {
                        Ok(step_result) => self.record_result(step_result),
                        // The result is lost, so this actor must restart from the runtime's state.
                        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                        // The task was aborted, as a probe is when its container stops.
                        Err(_) => {}
                    }
                }
                Some(verdict) = self.verdicts.1.recv() => self.record_verdict(&verdict),
                Some(lost) = self.lost_mounts.1.recv() => self.restart_for_mount(&lost),
                () = own_exit(&mut exits, &uid) => {}
                () = volumes_outdated.notified() => {}
                Ok(()) = stop_requests.changed() => {}
                Ok(()) = lease_renewals.changed(), if self.observed.permit != Permit::NotFenced => {}
                Ok(()) = health_changes.changed() => {}
                Ok(()) = network_changes.changed() => {}
                () = connectivity.until_standalone_ends(), if is_standalone => {}
                Ok(()) = devices.changed(), if !self.observed.devices.is_empty() => {}
                () = tokio::time::sleep_until(next_sync) => {}
            }
        }
        self.retire(&uid).await;
    }

    /// Archives the logs of the deleted pod, and removes the node's records of it.
    async fn retire(&mut self, uid: &str) {
        let logs = self.executors.logs.clone();
        let pod = self.pod.clone();
        spawn_blocking(move || logs.retire(&pod)).await;
        caravel_host::blocking(|| marker::remove(self.node.paths.data_dir(), uid));
        self.node.pods.remove(self.uid());
        // Remove this pod's entry. Returning false avoids waking the other pods' actors.
        self.node.stop_requests.send_if_modified(|all| {
            all.remove(uid);
            false
        });
    }

    fn uid(&self) -> &str {
        self.pod.metadata.uid()
    }

    /// Returns when to sync next if nothing else happens. `sync_at` is the earliest time that the plan or the status has requested.
    fn next_sync_time(&self, sync_at: Option<Timestamp>, now: Timestamp) -> Instant {
        let instant_now = Instant::now();
        let mut next_sync = instant_now + RESYNC_PERIOD;
        if let Some(at) = sync_at {
            let wait = Duration::try_from(at.duration_since(now)).unwrap_or_default();
            next_sync = next_sync.min(instant_now + wait + Duration::from_millis(5));
        }
        if let Some(at) = self.refresh_at.filter(|at| *at > instant_now) {
            next_sync = next_sync.min(at);
        }
        // A Pod from the watch that predates the last status write is ignored until `trusted_at`.
        // Sync then, because the write may have been lost and must be repeated.
        if let Some(at) = self.reported.trusted_at().filter(|at| *at > instant_now) {
            next_sync = next_sync.min(at);
        }
        // If the current status is not written yet, sync when the next token is available.
        if !self.observed.is_status_written
            && !self.observed.is_object_deleted
            && !self.is_writing_status
            && self.executors.status.connectivity().can_report()
        {
            next_sync = next_sync.min(self.token_at + WRITE_EVERY);
        }
        next_sync.max(instant_now + Duration::from_millis(1))
    }

    /// The container with this name, including the limits that it inherits from the pod.
    fn container(&self, name: &str) -> Option<Container> {
        let spec = self.pod.spec.as_ref()?;
        let own = caravel_pod::spec::containers(spec).find(|container| container.name == name);
        own.map(|own| crate::container::qos::effective(spec, own))
            .or_else(|| order::ephemeral(spec).find(|container| container.name == name))
    }

    /// Computes the status, and writes it if it has changed. Returns when to compute it again, if
    /// the passing of time alone will change it.
    fn report_status(&mut self, now: Timestamp) -> Option<Timestamp> {
        let new = status(&self.pod, &self.observed, self.last_status.as_ref(), now);
        self.refill_tokens();
        // A status that the API server lacks is written, unless `UNREADY_HOLD` holds it back. The
        // write also waits for the previous write, for a token, and until the node can report.
        let is_node_ready = self.node.health.borrow().is_ready();
        self.observed.is_status_written =
            self.reported
                .is_current(&new, is_node_ready, Instant::now());
        let held_until =
            (self.hold_unready_until).filter(|until| now < *until && !is_ready(Some(&new)));
        let needs_write = !self.observed.is_status_written && !self.observed.is_object_deleted;
        let is_due = needs_write && held_until.is_none();
        if is_due
            && !self.is_writing_status
            && self.tokens > 0
            && self.executors.status.connectivity().can_report()
        {
            self.start_status_write(Box::new(new.clone()));
        }
        // Emit the Event `DeadlineExceeded` once, when the status first has that reason.
        let previous = self.last_status.as_ref().or(self.pod.status.as_ref());
        if new.reason.as_deref() == Some("DeadlineExceeded")
            && previous.is_none_or(|old| old.reason != new.reason)
        {
            let message = new.message.clone().unwrap_or_default();
            (self.node.events).pod(&self.pod, Kind::Normal, "DeadlineExceeded", message);
        }
        self.observed.start_time = new.start_time.as_ref().map(|time| time.0);
        self.last_status = Some(new);
        let back_off_at = self.report_pull_back_offs(now);
        held_until.into_iter().chain(back_off_at).min()
    }

    fn refill_tokens(&mut self) {
        let elapsed = self.token_at.elapsed();
        let earned =
            u32::try_from(elapsed.as_millis() / WRITE_EVERY.as_millis()).unwrap_or(u32::MAX);
        if earned > 0 {
            self.tokens = self.tokens.saturating_add(earned).min(BURST);
            self.token_at = Instant::now();
        }
    }

    fn start_status_write(&mut self, status: Box<PodStatus>) {
        self.tokens -= 1;
        self.is_writing_status = true;
        let revision = self.reported.newest_revision(&self.pod);
        self.reported.begin_write();
        self.spawn(move |executors, pod| async move {
            let result = unwind::catch_panic(executors.status.write(&pod, &status, revision)).await;
            // A failed write is not retried at once.
            if matches!(&result, Err(error) if !is_not_found(error)) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            StepResult::Wrote(status, result)
        });
    }

    /// Takes over a new version of the Pod, and reacts to its differences from the old one.
    fn apply_update(&mut self, update: PodUpdate) {
        self.observed.is_object_deleted |= update.is_object_deleted;
        let metadata_changed = self.pod.metadata.labels != update.pod.metadata.labels
            || self.pod.metadata.annotations != update.pod.metadata.annotations;
        if metadata_changed
            || self.pod.metadata.owner_references != update.pod.metadata.owner_references
        {
            caravel_host::blocking(|| self.executors.logs.track(&update.pod));
        }
        self.observed.resize.pending = update.pending;
        let specs = self.pod.spec.as_ref().zip(update.pod.spec.as_ref());
        let resized = specs.is_some_and(|(old, new)| caravel_pod::resize::is_resized(old, new));
        if resized {
            self.node.events.pod(
                &update.pod,
                Kind::Normal,
                "ResizeStarted",
                "Pod resize started",
            );
        }
        if metadata_changed || resized {
            self.is_downward_api_stale = true;
        }
        if let Some((old, new)) = specs {
            // A new image or new resources may fix a container, so its back-offs are reset.
            for name in backoff::reset_for_changed_containers(old, new, &mut self.observed) {
                self.image_failures.remove(&name);
            }
        }
        let was_ready = is_ready(self.last_status.as_ref());
        if was_ready && specs.is_some_and(|(old, new)| has_new_image(old, new)) {
            self.hold_unready_until = caravel_api::time::now_micro()
                .checked_add(UNREADY_HOLD)
                .ok();
        }
        self.reported.observe(update.pod.clone(), Instant::now());
        let old = std::mem::replace(&mut self.pod, update.pod);
        if old.metadata.annotations != self.pod.metadata.annotations {
            self.check_fencing_annotation();
        }
        // A datastore restore can bring back an earlier phase. A finished pod must stay finished,
        // although the runtime no longer has the exited containers that would prove it.
        if caravel_pod::status::is_terminal(&old) && !caravel_pod::status::is_terminal(&self.pod) {
            Arc::make_mut(&mut self.pod)
                .status
                .get_or_insert_default()
                .phase = Some(caravel_pod::status::phase(&old).to_owned());
        }
        // A second delete with a shorter grace period shortens the stops that are in progress.
        if self.pod.metadata.deletion_timestamp.is_some() {
            self.stop_within(plan::grace(&self.pod));
        }
    }

    /// Runs a step in a task of this actor. The step must catch its own panics with [`unwind`].
    fn spawn<F>(&mut self, step: impl FnOnce(Arc<Executors>, Arc<Pod>) -> F) -> AbortHandle
    where
        F: Future<Output = StepResult> + Send + 'static,
    {
        self.jobs
            .spawn(step(self.executors.clone(), self.pod.clone()))
    }
}

/// Returns when a container of this pod has exited, or when exit notifications were missed.
async fn own_exit(exits: &mut broadcast::Receiver<ContainerExit>, uid: &str) {
    loop {
        match exits.recv().await {
            Ok(exit) if exit.pod_uid != uid => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return,
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}
