//! Executes the scheduler's *steps*. A step is the I/O that follows a decision about one pod: API
//! writes, or a call to extenders.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use caravel_api::{ApiError, Kind, NodeName, Revision, time};
use caravel_controllers::engine::writes::action::name_of;
use caravel_controllers::engine::writes::payload::is_slow_to_encode;
use caravel_controllers::{Action, Applied, Deletion, EventRecord, Executor};
use caravel_host::fair::FairSemaphore;
use caravel_host::memory::large_object_turn;
use caravel_store::{Epoch, Store};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::cache::pod::{SCHEDULER, needs_node, scheduler_of, uid_of};
use crate::config::Config;
use crate::engine::held_pod::StoredPod;
use crate::engine::step::{Outcome, Step, Work};
use crate::explain::PREEMPTION;
use crate::metrics::Metrics;
use crate::{engine::reporting, extender};

mod claims;

/// How long to wait for the local store to show a write.
const LOCAL_STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit of one write. It is longer than an admission webhook may take, so that the
/// webhook's failure policy applies and its error is reported.
const WRITE_TIMEOUT: Duration = Duration::from_secs(65);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The `retry_after_seconds` of a timeout error that suggests no delay.
const NO_RETRY_AFTER: i32 = 0;

/// Makes every write as the default scheduler's user. An Event is normally written as the user
/// named in its source, but here the source is a scheduler profile, which has no user.
pub struct AsScheduler(pub Arc<dyn Executor>);

#[async_trait]
impl Executor for AsScheduler {
    async fn apply(&self, epoch: Epoch, _user: &str, action: Action) -> Result<Applied, ApiError> {
        self.0.apply(epoch, SCHEDULER, action).await
    }
}

#[derive(Clone)]
pub struct StepExecutor {
    pub store: Store,
    /// Makes the API writes.
    pub executor: Arc<dyn Executor>,
    pub config: Arc<Config>,
    pub metrics: Arc<Metrics>,
    /// This leader's term. Writes carry it, so they are refused once there is another leader.
    pub epoch: Epoch,
    pub events: mpsc::Sender<EventRecord>,
    pub claim_locks: Arc<claims::ClaimLocks>,
    /// Limits the concurrent steps of pods whose objects are neither small nor large. Each
    /// namespace gets a fair share.
    pub medium_pod_permits: Arc<FairSemaphore<String>>,
}

impl StepExecutor {
    pub async fn execute(self, Step { pod, work }: Step) -> Outcome {
        let victims = match &work {
            Work::Preempt { victims, .. } => victims.as_slice(),
            _ => &[],
        };
        let namespace = &pod.entry.meta.namespace;
        // A decoded pod can take much memory, so limit the concurrent steps by the pod's size.
        // Large pods share their limit with the whole server, and small pods have none.
        let has_large_pod =
            victims.iter().any(|victim| victim.entry.is_large()) || pod.entry.is_large();
        let _large_permit = if has_large_pod {
            Some(large_object_turn("scheduler", namespace).await)
        } else {
            None
        };
        let _medium_permit = if !has_large_pod && !pod.is_small() {
            Some(self.medium_pod_permits.acquire(namespace).await)
        } else {
            None
        };
        let has_slow_pod = is_slow_to_encode(&pod.entry)
            || victims
                .iter()
                .any(|victim| is_slow_to_encode(&victim.entry));
        let step = self.perform(&pod, work);
        if has_slow_pod {
            // Decoding and encoding such a pod would block the worker thread.
            caravel_host::offload(step).await
        } else {
            step.await
        }
    }

    async fn perform(&self, pod: &StoredPod, work: Work) -> Outcome {
        let pod = pod.decode();
        #[cfg(test)]
        crate::engine::quarantine::inject_panic("step", &name_of(&*pod));
        let extenders = &self.config.extenders;
        match work {
            Work::Bind(node) => Outcome::Bound(self.bind_and_report(&pod, &node).await),
            Work::ReserveVolumes(actions) => {
                Outcome::VolumesReserved(self.write_all(actions).await)
            }
            Work::AllocateDevices(grants) => {
                Outcome::DevicesAllocated(self.claim(&pod, grants).await)
            }
            Work::ReleaseDevices(actions) => {
                let result = self.write_all(actions).await;
                if let Err(error) = result
                    && !is_outdated(&error)
                {
                    self.emit(reporting::failed(
                        &pod,
                        &format!("releasing resource claims: {error}"),
                    ));
                }
                Outcome::DevicesReleased
            }
            Work::EmitEvent(event) => {
                self.emit(*event);
                Outcome::Reported(Ok(()))
            }
            Work::ReportFailure(event, status_writes) => {
                self.emit(*event);
                Outcome::Reported(self.write_all(status_writes).await)
            }
            Work::Preempt {
                node,
                message,
                victims,
            } => {
                self.emit(reporting::failed(&pod, &message));
                let result = self.preempt(&pod, &node, &message, &victims).await;
                if let Err(error) = result
                    && !is_outdated(&error)
                {
                    self.emit(reporting::failed(&pod, &format!("{PREEMPTION}{error}")));
                }
                Outcome::Preempted
            }
            Work::RankByExtenders(nodes) => Outcome::NodesRanked(
                extender::rank(extenders, &pod, nodes, &self.store.snapshot()).await,
            ),
            Work::ReviewByExtenders(proposal, message) => Outcome::VictimsReviewed(
                extender::review(extenders, &pod, proposal, &self.store.snapshot()).await,
                message,
            ),
        }
    }

    /// Binds the pod, and reports the result as a metric and an Event.
    async fn bind_and_report(&self, pod: &Pod, node: &str) -> Result<(), ApiError> {
        let began = Instant::now();
        let result = self.bind(pod, node).await;
        let status = if result.is_ok() { "Success" } else { "Error" };
        self.metrics
            .extension_point("Bind", scheduler_of(pod), status, began);
        match &result {
            Ok(()) => self.emit(reporting::scheduled(pod, node)),
            Err(error) if is_outdated(error) => {}
            Err(error) => {
                tracing::warn!(pod = %name_of(pod), %error, "not bound");
                self.emit(reporting::failed(
                    pod,
                    &format!("binding rejected: {error}"),
                ));
            }
        }
        result
    }

    async fn bind(&self, pod: &Pod, node: &str) -> Result<(), ApiError> {
        // An extender with a `bindVerb` binds the pod in place of the scheduler.
        let binder = self
            .config
            .extenders_of(pod)
            .find(|extender| !extender.bind_verb.is_empty());
        if let Some(binder) = binder {
            match binder.bind(pod, node).await {
                Ok(Some(())) => return self.wait_until_bound(pod).await,
                // The call failed, but the extender is ignorable, so bind the pod without it.
                Ok(None) => {}
                Err(error) => return Err(ApiError::internal(error)),
            }
        }
        let action = Action::Bind {
            pod: name_of(pod),
            uid: uid_of(pod).into(),
            node: NodeName::new(node),
        };
        let result = self.write(action).await.map(drop);
        if result.as_ref().is_err_and(|error| error.code == 504) {
            // The write timed out, and may still be committed. Wait for its outcome, so that the
            // scheduler keeps the pod assumed on the node in the meantime.
            self.store.await_undecided_writes().await;
        }
        result
    }

    /// Waits until the store shows the binding. An extender that reports success without binding
    /// must not keep the pod assumed for ever.
    async fn wait_until_bound(&self, pod: &Pod) -> Result<(), ApiError> {
        let stored = || {
            self.store
                .snapshot()
                .by_uid(uid_of(pod))?
                .decode::<Pod>()
                .ok()
        };
        let deadline = Instant::now() + LOCAL_STORE_TIMEOUT;
        while stored().is_some_and(|pod| needs_node(&pod)) {
            if Instant::now() >= deadline {
                return Err(ApiError::timeout(
                    "the extender reported success but did not bind the pod",
                    NO_RETRY_AFTER,
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Nominates `node` for the pod, and then marks each victim as disrupted and deletes it.
    async fn preempt(
        &self,
        pod: &Pod,
        node: &str,
        message: &str,
        victims: &[StoredPod],
    ) -> Result<(), ApiError> {
        let nominated = reporting::unscheduled(
            pod,
            reporting::UNSCHEDULABLE,
            message,
            Some(node),
            time::now(),
        );
        // `nominated` is `None` if the pod's status needs no change.
        if let Some(action) = nominated.map(|updated| Action::update_status(&updated)) {
            self.write(action).await?;
        }
        for victim in victims {
            // Read the victim again, since its status may have changed since the decision.
            let stored = self.store.snapshot().by_uid(victim.uid());
            let Some(victim) = stored.and_then(|entry| entry.decode::<Pod>().ok()) else {
                continue;
            };
            let mark_disrupted =
                Action::update_status(&reporting::disrupted(&victim, pod, time::now()));
            let how = Deletion {
                uid: uid_of(&victim).into(),
                ..Deletion::default()
            };
            let delete = Action::Delete {
                resource_type: Pod::resource_type().into(),
                name: name_of(&*victim),
                how,
                events: None,
            };
            match self.write_all(vec![mark_disrupted, delete]).await {
                Ok(()) => self.emit(reporting::preempted(&victim, pod, node)),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Performs the writes in order and stops at the first error. After a success, it waits until
    /// the local store shows them.
    async fn write_all(&self, actions: Vec<Action>) -> Result<(), ApiError> {
        let mut newest = Revision(0);
        for action in actions {
            let revision = self.write(action).await?;
            newest = newest.max(revision);
        }
        let _ = self
            .store
            .at_least(newest, Instant::now() + LOCAL_STORE_TIMEOUT)
            .await;
        Ok(())
    }

    /// Like [`Self::apply`], but returns only the revision of the write.
    async fn write(&self, action: Action) -> Result<Revision, ApiError> {
        self.apply(action).await.map(|applied| applied.revision)
    }

    /// Makes one API write, within [`WRITE_TIMEOUT`].
    async fn apply(&self, mut action: Action) -> Result<Applied, ApiError> {
        // A deferred action is a create or an update whose object has not been built yet.
        if let Action::Deferred(deferred) = &action {
            action = caravel_host::blocking(|| deferred.build());
        }
        match timeout(
            WRITE_TIMEOUT,
            self.executor.apply(self.epoch, SCHEDULER, action),
        )
        .await
        {
            Ok(result) => result,
            Err(_) => Err(ApiError::timeout(
                "the write took too long; it may have been committed",
                NO_RETRY_AFTER,
            )),
        }
    }

    pub fn emit(&self, record: EventRecord) {
        // Events are best effort, so this one is dropped if the queue is full.
        if self.events.try_send(record).is_err() {
            tracing::debug!("an event was dropped");
        }
    }
}

/// Whether a write failed because its object has changed or is gone, which needs no Event.
fn is_outdated(error: &ApiError) -> bool {
    error.is_conflict() || error.is_not_found()
}
