//! Runs every controller on the leader, under its epoch: takes a key from the work queue, reconciles it against a snapshot,
//! executes the plan, and waits until its own writes are visible before that key is reconciled again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, clock, time};
use caravel_store::{Epoch, Store, Undecodable};
use jiff::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::CONTROLLERS;
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext};
use crate::engine::events::EventRecord;
use crate::engine::execution::Execution;
use crate::engine::executor::Executor;
use crate::engine::metrics::{self, MeteredExecutor};
use crate::engine::offload::{Offload, Panicked};
use crate::engine::outcomes::Outcomes;
use crate::engine::queue::Queue;
use crate::engine::recorder;
use crate::engine::revision_clock::RevisionClock;
use crate::engine::wakes::{Inbox, Wakes};
use crate::settings::Settings;

/// How long to wait until this replica shows what it wrote.
const SHOWN_WITHIN: Duration = Duration::from_secs(10);
/// The delay after a plan that ended at a deleted object. Not zero, since a webhook can answer 404 for ever.
const REPLAN_AFTER: Duration = Duration::from_secs(1);
/// How often to check whether nodes can write at all.
const LISTEN: Duration = Duration::from_secs(1);

struct Leadership {
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    epoch: Epoch,
    since: Timestamp,
    sightings: RevisionClock,
    offload: Offload,
    events: mpsc::Sender<EventRecord>,
    /// Signals that the clock was set, which moves every time that a key waits for.
    clock_set: watch::Sender<()>,
}

/// Runs every controller while this replica leads, until `cancel`.
pub async fn run(
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    cancel: CancellationToken,
) {
    run_controllers(CONTROLLERS, store, executor, settings, cancel).await;
}

/// As [`run`], with another list of controllers (a test's).
pub async fn run_controllers(
    controllers: &'static [Controller],
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    cancel: CancellationToken,
) {
    for controller in controllers {
        // Known on every server, and empty where it does not lead.
        drop(settings.queues.of(controller.name));
    }
    let mut leadership = store.leadership();
    loop {
        let epoch = *leadership.borrow_and_update();
        let mut tasks = JoinSet::new();
        if let Some(epoch) = epoch {
            tracing::info!(
                ?epoch,
                controllers = controllers.len(),
                "this server leads: starting the controllers"
            );
            let (events, records) = mpsc::channel(recorder::WAITING);
            let leader = Arc::new(Leadership {
                store: store.clone(),
                executor: Arc::new(MeteredExecutor {
                    inner: executor.clone(),
                    store: store.clone(),
                    metrics: settings.metrics.clone(),
                }),
                settings: settings.clone(),
                epoch,
                since: time::now(),
                sightings: RevisionClock::new(settings.sight()),
                offload: Offload::new(),
                events,
                clock_set: watch::Sender::new(()),
            });
            tasks.spawn(recorder::record(
                store.clone(),
                executor.clone(),
                epoch,
                records,
            ));
            tasks.spawn(listen(leader.clone()));
            tasks.spawn(watch_clock(leader.clone()));
            let mut wakes = Wakes::default();
            for controller in controllers {
                tasks.spawn(control(
                    controller,
                    leader.clone(),
                    wakes.subscribe(controller),
                ));
            }
            tasks.spawn(wakes.follow(store.clone()));
        }
        let ended = tokio::select! {
            () = cancel.cancelled() => true,
            changed = leadership.changed() => changed.is_err(),
            never = settings.metrics.progress.watch(&mut tasks) => match never {},
        };
        tasks.shutdown().await;
        if ended {
            return;
        }
    }
}

/// No node is silent while none can write: without a majority, or with full disks. Afterwards each has its whole time again.
async fn listen(leader: Arc<Leadership>) {
    loop {
        let now = Instant::now();
        if leader.store.takes_writes() {
            leader
                .sightings
                .note(leader.store.snapshot().revision(), now);
        } else {
            leader.sightings.forgive(now);
        }
        sleep(LISTEN).await;
    }
}

async fn watch_clock(leader: Arc<Leadership>) {
    loop {
        let before = clock::Reading::new(clock::system());
        sleep(LISTEN).await;
        if !clock::agree(before.now(), clock::system()) {
            leader.clock_set.send_replace(());
        }
    }
}

/// What is remembered of a key between two decisions on it.
#[derive(Default)]
struct Last {
    outcomes: Outcomes,
    /// Since when each thing is waited for.
    since: BTreeMap<String, Instant>,
}

impl Last {
    fn is_empty(&self) -> bool {
        self.outcomes == Outcomes::default() && self.since.is_empty()
    }

    fn outcomes(&self, now: Instant) -> Outcomes {
        let waited = self.since.iter();
        Outcomes {
            waited: waited
                .map(|(what, since)| (what.clone(), now.saturating_duration_since(*since)))
                .collect(),
            ..self.outcomes.clone()
        }
    }
}

/// The result of reconciling one key.
struct ReconcileResult {
    key: ObjectName,
    last: Last,
    success: bool,
    /// It wrote something before it lost a race. A key with many objects may do so often, and is not failing.
    progressed: bool,
    again: Option<Instant>,
    took: Duration,
}

async fn control(controller: &'static Controller, leader: Arc<Leadership>, inbox: Arc<Inbox>) {
    let mut queue = Queue::default();
    let metric = leader.settings.queues.of(controller.name);
    let mut last: BTreeMap<ObjectName, Last> = BTreeMap::new();
    let mut workers: JoinSet<ReconcileResult> = JoinSet::new();
    let mut clock_set = leader.clock_set.subscribe();

    loop {
        queue.wake(Instant::now());
        while let Some(key) = queue.take(controller.workers) {
            metric.waited(queue.last_wait());
            let last = last.remove(&key).unwrap_or_default();
            workers.spawn(work(controller, leader.clone(), key, last));
        }
        queue.tell(&metric);
        // The ages of running reconciles are metrics.
        let refresh = (!workers.is_empty()).then(|| Instant::now() + Duration::from_secs(1));
        let due = [queue.note_stalls(Instant::now()), queue.next_due(), refresh]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            keys = inbox.take() => {
                queue.wake(Instant::now());
                keys.into_iter().for_each(|key| queue.add(key));
            }
            Some(worked) = workers.join_next(), if !workers.is_empty() => match worked {
                Ok(worked) => {
                    metric.worked(worked.took);
                    leader.settings.metrics.progress.record_run();
                    if !worked.last.is_empty() {
                        last.insert(worked.key.clone(), worked.last);
                    }
                    if worked.progressed {
                        queue.forget(&worked.key);
                    }
                    queue.done(&worked.key, worked.success, worked.again, Instant::now());
                }
                Err(error) => {
                    tracing::error!(controller = controller.name, %error, "a worker ended badly");
                    leader.settings.metrics.progress.record_panic();
                }
            },
            Ok(()) = clock_set.changed() => queue.wake_all(),
            () = sleep_until(due) => {}
        }
    }
}

async fn work(
    controller: &'static Controller,
    leader: Arc<Leadership>,
    key: ObjectName,
    mut last: Last,
) -> ReconcileResult {
    let began = Instant::now();
    let decision = {
        let (leader, key, outcomes) = (leader.clone(), key.clone(), last.outcomes(began));
        move || decide(controller, &leader, &key, &outcomes)
    };
    let before = leader.store.snapshot().revision();
    let plan = leader.offload.run(&key.namespace, decision).await.unwrap_or_else(|Panicked| {
        tracing::error!(controller = controller.name, %key, "the reconcile panicked; this is a bug");
        leader.settings.metrics.progress.record_panic();
        None
    });
    let Some(plan) = plan else {
        return ReconcileResult {
            key,
            last,
            success: false,
            progressed: false,
            again: None,
            took: began.elapsed(),
        };
    };
    last.since.retain(|what, _| plan.waits.contains(what));
    for what in plan.waits {
        last.since.entry(what).or_insert(began);
    }
    let again = plan.again_at.map(instant);
    let carry_out = Execution {
        executor: &*leader.executor,
        epoch: leader.epoch,
        identity: controller.identity,
        events: &leader.events,
    };
    let is_job = controller.name == crate::batch::job::CONTROLLER.name;
    let job_sync = is_job.then(|| metrics::job_sync(&leader.store.snapshot(), &key, &plan.actions));
    let mut done = carry_out.plan(plan.actions).await;
    done.outcomes.tried = plan.tried;
    if done.unknown {
        // What may have happened must be seen before the next decision.
        let _ = leader.store.fresh_snapshot().await;
    }
    let _ = leader
        .store
        .at_least(done.revision, Instant::now() + SHOWN_WITHIN)
        .await;
    let replan = done.vanished.then(|| Instant::now() + REPLAN_AFTER);
    let again = again.into_iter().chain(replan).min();
    let success = done.outcomes.refused.is_empty();
    if let Some(labels) = job_sync.flatten() {
        leader
            .settings
            .metrics
            .job_synced(labels, success, began.elapsed());
    }
    let mut refusals = done.outcomes.refused.iter();
    let progressed = done.revision > before && refusals.all(|(_, error)| error.is_conflict());
    last.outcomes = done.outcomes;
    ReconcileResult {
        key,
        last,
        success,
        progressed,
        again,
        took: began.elapsed(),
    }
}

fn decide(
    controller: &Controller,
    leader: &Leadership,
    key: &ObjectName,
    last: &Outcomes,
) -> Option<crate::Plan> {
    let snapshot = Cluster::from(leader.store.snapshot());
    let (at, now) = (Instant::now(), time::now());
    leader.sightings.note(snapshot.revision(), at);
    let context = ReconcileContext {
        last,
        now,
        settings: &leader.settings,
        since: leader.since,
        seen: &|revision| {
            let age = leader.sightings.age(revision, at).as_secs();
            time::after(now, -i64::try_from(age).unwrap_or(i64::MAX))
        },
    };
    let log = |error: &Undecodable| tracing::error!(controller = controller.name, %key, %error, "cannot reconcile");
    (controller.reconcile)(&snapshot, key, &context)
        .inspect_err(log)
        .ok()
}

fn instant(at: Timestamp) -> Instant {
    let wait = at.as_millisecond() - clock::now().as_millisecond();
    Instant::now() + Duration::from_millis(u64::try_from(wait).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use caravel_api::{Kind, ObjectName, time};
    use caravel_store::{Snapshot, Store};
    use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
    use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Event, Namespace, Pod, PodCondition};
    use tokio_util::sync::CancellationToken;

    use crate::fake::FakeExecutor;
    use crate::testing::{cluster, eventually};
    use crate::{Action, Executor, Settings};

    const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: n}, spec: {finalizers: [kubernetes]}, status: {phase: Active}}
---
{apiVersion: v1, kind: Node, metadata: {name: n1, uid: n1}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: a, uid: s}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: a, uid: d, generation: 1}
spec:
  replicas: 3
  progressDeadlineSeconds: 600
  selector: {matchLabels: {app: web}}
  strategy: {type: RollingUpdate}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: v1}]}}
";

    /// Runs every pod at once, and ends those that are deleted.
    async fn make_believe_node(store: Store, executor: Arc<FakeExecutor>) {
        let mut revisions = store.revisions();
        let epoch = store.leadership().borrow().expect("a memory store leads");
        loop {
            let snapshot = store.snapshot();
            for pod in snapshot.all::<Pod>(None).filter_map(Result::ok) {
                if pod
                    .status
                    .as_ref()
                    .is_some_and(|status| status.pod_ip.is_some())
                {
                    continue;
                }
                let mut pod = (*pod).clone();
                let status = pod.status.get_or_insert_default();
                status.phase = Some("Running".to_owned());
                status.pod_ip = Some("10.42.0.9".to_owned());
                let ready = PodCondition {
                    type_: "Ready".to_owned(),
                    status: "True".to_owned(),
                    last_transition_time: Some(time::time(time::now())),
                    ..PodCondition::default()
                };
                status.conditions = Some(vec![ready]);
                let _ = executor
                    .apply(epoch, "n1", Action::update_status(&pod))
                    .await;
            }
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    fn images(snapshot: &Snapshot) -> Vec<String> {
        let pods = snapshot.all::<Pod>(Some("a")).filter_map(Result::ok);
        let mut images: Vec<String> = pods
            .filter_map(|pod| pod.spec.as_ref()?.containers[0].image.clone())
            .collect();
        images.sort();
        images
    }

    fn deployment(snapshot: &Snapshot) -> Arc<Deployment> {
        snapshot.get(&ObjectName::new("a", "web")).unwrap().unwrap()
    }

    fn settled(snapshot: &Snapshot) -> bool {
        let status = deployment(snapshot).status.clone().unwrap_or_default();
        let wanted = deployment(snapshot).spec.replicas;
        status.observed_generation == deployment(snapshot).metadata.generation
            && (
                status.replicas,
                status.available_replicas,
                status.updated_replicas,
            ) == (wanted, wanted, wanted)
    }

    #[tokio::test]
    async fn a_deployment_lives_rolls_and_goes_with_its_namespace() {
        let (store, executor) = cluster(&[OBJECTS]).await;
        let cancel = CancellationToken::new();
        let settings = Settings {
            root_ca: "CA".to_owned(),
            ..Settings::default()
        };
        let controllers = tokio::spawn(super::run(
            store.clone(),
            executor.clone(),
            settings,
            cancel.clone(),
        ));
        let node = tokio::spawn(make_believe_node(store.clone(), executor.clone()));
        let epoch = store.leadership().borrow().unwrap();

        eventually(&store, "three pods run", |snapshot| {
            images(snapshot) == ["v1", "v1", "v1"] && settled(snapshot)
        })
        .await;
        eventually(&store, "the service shows them", |snapshot| {
            let endpoints = snapshot
                .get::<Endpoints>(&ObjectName::new("a", "web"))
                .unwrap();
            endpoints.is_some_and(|endpoints| {
                endpoints
                    .subsets
                    .iter()
                    .flatten()
                    .flat_map(|subset| subset.addresses.iter().flatten())
                    .count()
                    == 3
            })
        })
        .await;
        eventually(&store, "the CA is published", |snapshot| {
            snapshot
                .get::<ConfigMap>(&ObjectName::new("a", "kube-root-ca.crt"))
                .unwrap()
                .is_some()
        })
        .await;
        eventually(&store, "it is told", |snapshot| {
            let messages: Vec<String> = snapshot
                .all::<Event>(Some("a"))
                .filter_map(|event| event.unwrap().message.clone())
                .collect();
            messages.iter().any(|message| {
                message.starts_with("Scaled up replica set web-")
                    && message.ends_with(" from 0 to 3")
            }) && messages
                .iter()
                .filter(|message| message.starts_with("Created pod: web-"))
                .count()
                == 3
        })
        .await;

        let mut new = (*deployment(&store.snapshot())).clone();
        new.spec.template.spec.as_mut().unwrap().containers[0].image = Some("v2".to_owned());
        new.metadata.resource_version = None;
        executor
            .apply(epoch, "test", Action::update(&new))
            .await
            .unwrap();
        eventually(&store, "the new image is rolled out", |snapshot| {
            images(snapshot) == ["v2", "v2", "v2"] && settled(snapshot)
        })
        .await;
        eventually(&store, "the old set is kept at nothing", |snapshot| {
            let mut sizes: Vec<_> = snapshot
                .all::<ReplicaSet>(Some("a"))
                .map(|set| set.unwrap().spec.replicas)
                .collect();
            sizes.sort();
            sizes == [Some(0), Some(3)]
        })
        .await;

        let namespace = store
            .snapshot()
            .get::<Namespace>(&ObjectName::cluster("a"))
            .unwrap()
            .unwrap();
        executor
            .apply(epoch, "test", Action::delete(&*namespace))
            .await
            .unwrap();
        eventually(
            &store,
            "the namespace is gone with all that was in it",
            |snapshot| {
                snapshot
                    .entry(&Namespace::resource_type().key("", "a"))
                    .is_none()
                    && snapshot.count(&Pod::resource_type().prefix(None)) == 0
            },
        )
        .await;
        cancel.cancel();
        controllers.await.unwrap();
        node.abort();
    }
    #[tokio::test]
    async fn a_refused_pod_is_told_of_and_tried_again() {
        let (store, executor) = cluster(&[OBJECTS]).await;
        *executor.refuse.lock() = Some((
            "create pod".to_owned(),
            caravel_api::ApiError::forbidden_because("", "pods", "", "exceeded quota"),
        ));
        let cancel = CancellationToken::new();
        let controllers = tokio::spawn(super::run(
            store.clone(),
            executor.clone(),
            Settings::default(),
            cancel.clone(),
        ));
        let condition = |snapshot: &Snapshot| {
            let status = deployment(snapshot).status.clone().unwrap_or_default();
            let failure = status
                .conditions
                .into_iter()
                .flatten()
                .find(|condition| condition.type_.as_deref() == Some("ReplicaFailure"));
            failure.map(|failure| {
                format!(
                    "{} {}",
                    failure.reason.unwrap_or_default(),
                    failure.message.unwrap_or_default()
                )
            })
        };
        eventually(&store, "the failure is a condition", |snapshot| {
            condition(snapshot).as_deref() == Some("FailedCreate pods is forbidden: exceeded quota")
        })
        .await;
        eventually(&store, "the failure is an event", |snapshot| {
            let messages: Vec<String> = snapshot
                .all::<Event>(Some("a"))
                .filter_map(|event| event.unwrap().message.clone())
                .collect();
            messages.contains(&"Error creating: pods is forbidden: exceeded quota".to_owned())
        })
        .await;
        *executor.refuse.lock() = None;
        eventually(
            &store,
            "the pods are made and the condition goes",
            |snapshot| images(snapshot).len() == 3 && condition(snapshot).is_none(),
        )
        .await;
        cancel.cancel();
        controllers.await.unwrap();
    }
}
