//! Sends the writes that one reconcile returned (its *plan*), and records which ones the API server
//! refused. A refusal normally stops the plan. Nothing is retried here, because a failure causes
//! another reconcile.
//!
//! Creates are sent in batches of 1, 2, 4, ... (upstream's `slowStartBatch`), so that a quota
//! refuses one pod and not five hundred. Deletes and pod updates are sent concurrently.
//!
//! A plan with large objects needs a *turn*: one of a few permits that limit memory use. A turn has
//! a deadline, at which the plan stops and leaves its remaining work to the next reconcile.

use std::time::Duration;
use std::vec;

use caravel_api::{ApiError, Revision};
use caravel_store::Epoch;
use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Batching, WriteEvents};
use crate::engine::writes::executor::{Applied, Executor};
use crate::engine::writes::outcomes::{Attempt, Outcomes, Verb};

/// The batch size of deletes and of pod updates.
const BATCH_SIZE: usize = 32;
const MAX_CREATE_BATCH: usize = 128;
/// The maximum batch size during a turn.
const BATCH_SIZE_IN_TURN: usize = 4;
/// The number of a batch's writes that start in one poll. A write is admitted, validated and
/// encoded before it first waits, which can take milliseconds even for a small object.
const WRITES_PER_POLL: usize = 2;
/// A batch is closed once its objects take this much memory.
const BATCH_BYTES: usize = 2 << 20;
/// The timeout of one write. It is longer than an admission webhook's timeout, so that the
/// webhook's failure policy applies and the webhook's error is reported.
const WRITE_TIMEOUT: Duration = Duration::from_secs(65);

/// The result of one action. It is `Ok(None)` if nothing was written. An error comes with the
/// action's verb and target.
type WriteResult = Result<Option<Applied>, (Attempt, Box<ApiError>)>;

/// The result of executing a plan.
#[derive(Debug, Default)]
pub struct Executed {
    pub outcomes: Outcomes,
    /// The newest revision that was written. The next reconcile needs a snapshot that is at least
    /// this new.
    pub revision: Revision,
    /// Whether a write timed out and may still be committed. The next reconcile must wait until the
    /// write's outcome is known.
    pub has_timed_out: bool,
    /// The plan stopped because an object to update had been deleted. This does not count as a
    /// refusal.
    pub was_target_deleted: bool,
    /// The plan stopped because its turn expired. This does not count as a refusal.
    pub is_interrupted: bool,
    turn_ends: Option<Instant>,
}

impl Executed {
    /// Adds the result of one action, and returns whether the action succeeded.
    fn record(&mut self, result: WriteResult) -> bool {
        let (attempt, error) = match result {
            Ok(Some(applied)) => {
                self.revision = self.revision.max(applied.revision);
                return true;
            }
            Ok(None) => return true,
            Err(failure) => failure,
        };
        // The object to update was deleted. (`apply_one` has already filtered out the harmless
        // cases, such as a delete.)
        if attempt.verb != Verb::Create && error.is_not_found() {
            self.was_target_deleted = true;
        } else {
            self.has_timed_out |= error.code == 504; // Gateway Timeout
            self.outcomes.refused.push((attempt, *error));
        }
        false
    }

    /// Whether the plan must stop before `next` because its turn has expired. A plan always makes
    /// one write first, so that it makes progress. It stops only before the actions that occur by
    /// the hundreds: deletes, and `Deferred` writes, whose object is built just before it is sent.
    fn must_yield(&self, next: &Action) -> bool {
        let has_written = self.revision > Revision(0);
        has_written
            && matches!(next, Action::Deferred(_) | Action::Delete { .. })
            && self.turn_ends.is_some_and(|end| Instant::now() >= end)
    }
}

/// Applies plans for one controller. Each write carries the leader's epoch, so it is refused once
/// another server has become the leader.
pub struct Execution<'a> {
    pub executor: &'a dyn Executor,
    pub epoch: Epoch,
    pub identity: &'static str,
    pub events: &'a mpsc::Sender<EventRecord>,
}

impl Execution<'_> {
    /// Executes a plan. `turn_ends` is the deadline of the turn that the caller holds, if any.
    pub async fn plan(&self, actions: Vec<Action>, turn_ends: Option<Instant>) -> Executed {
        let executed = Executed {
            turn_ends,
            ..Executed::default()
        };
        self.resume(executed, actions).await
    }

    /// Executes a plan with large objects. `turn` waits for the permit, and yields it with its
    /// deadline.
    pub async fn plan_in_turn<T>(
        &self,
        mut actions: Vec<Action>,
        turn: impl Future<Output = (T, Instant)>,
    ) -> Executed {
        // One large pod must not delay the failover of a node's other pods. So the independent
        // (`Isolated`) groups at the plan's start run at once, unless they have a large object.
        let isolated = actions
            .iter()
            .take_while(|action| matches!(action, Action::Isolated(_)))
            .count();
        let ordinary = actions
            .extract_if(..isolated, |group| !group.is_large())
            .collect();
        let mut executed = self.plan(ordinary, None).await;
        if executed.has_timed_out {
            return executed;
        }
        let (_permit, end) = turn.await;
        executed.turn_ends = Some(end);
        self.resume(executed, actions).await
    }

    /// Applies actions, and adds their results to `executed`. Each of these methods splits the
    /// actions further, and calls the next one for each part:
    ///
    /// ```text
    /// resume             splits into isolated groups and the actions between them
    /// apply_in_order     splits into runs of one type, such as 7 consecutive creates
    /// apply_in_batches   splits a run into batches, such as 1, 2 and 4 creates
    /// apply_batch        calls apply_one for all actions of a batch concurrently
    /// ```
    async fn resume(&self, mut executed: Executed, actions: Vec<Action>) -> Executed {
        let mut rest = actions.into_iter().peekable();
        while let Some(action) = rest.next() {
            let continues = if let Action::Isolated(group) = action {
                // A refusal stops only this group. A timeout or an expired turn stops the plan.
                self.apply_in_order(group, &mut executed).await;
                !executed.has_timed_out && !executed.is_interrupted
            } else {
                let mut actions = vec![action];
                while let Some(next) = rest.next_if(|next| !matches!(next, Action::Isolated(_))) {
                    actions.push(next);
                }
                self.apply_in_order(actions, &mut executed).await
            };
            if !continues {
                break;
            }
        }
        executed
    }

    /// Applies actions in order, and returns whether all were applied. Consecutive creates, deletes
    /// or pod updates form one run. Any other action is `Batching::Alone`, and is a run by itself.
    /// After a refusal, no further run starts.
    async fn apply_in_order(&self, actions: Vec<Action>, executed: &mut Executed) -> bool {
        let mut rest = actions.into_iter().peekable();
        while let Some(action) = rest.next() {
            let batching = action.batching();
            let has_same_batching =
                |next: &Action| batching != Batching::Alone && next.batching() == batching;
            let mut same_batching = vec![action];
            while let Some(next) = rest.next_if(has_same_batching) {
                same_batching.push(next);
            }
            if !self.apply_in_batches(same_batching, executed).await {
                return false;
            }
        }
        true
    }

    /// Applies actions that all have the same [`Batching`], one batch after another. The actions of
    /// a batch run concurrently. Returns whether all were applied.
    async fn apply_in_batches(&self, actions: Vec<Action>, executed: &mut Executed) -> bool {
        let is_slow_start = actions[0].batching() == Batching::Create;
        let mut size = if is_slow_start { 1 } else { BATCH_SIZE };
        let mut rest = actions.into_iter();
        let mut all_applied = true;
        loop {
            let Some(next) = rest.as_slice().first() else {
                return all_applied;
            };
            if executed.must_yield(next) {
                executed.is_interrupted = true;
                return false;
            }
            let results = if executed.turn_ends.is_some() {
                // Building and encoding large objects would block the worker thread. That applies
                // to deletes too, because a deletion decodes its object.
                caravel_host::offload(self.apply_batch(&mut rest, size.min(BATCH_SIZE_IN_TURN)))
                    .await
            } else {
                self.apply_batch(&mut rest, size).await
            };
            for result in results {
                let succeeded = executed.record(result);
                all_applied &= succeeded;
            }
            // Creates stop after a refusal. Deletes and pod updates are independent of each other,
            // so only a timeout stops them.
            if !all_applied && (is_slow_start || executed.has_timed_out) {
                return false;
            }
            if is_slow_start {
                size = (size * 2).min(MAX_CREATE_BATCH);
            }
        }
    }

    /// Builds the next batch of at most `size` actions, and applies them concurrently.
    async fn apply_batch(&self, rest: &mut vec::IntoIter<Action>, size: usize) -> Vec<WriteResult> {
        let actions = take_batch(rest, size).into_iter().enumerate();
        let writes = actions.map(|(index, action)| async move {
            // The starts are staggered, so that the worker's other tasks run between them.
            for _ in 0..index / WRITES_PER_POLL {
                tokio::task::yield_now().await;
            }
            self.apply_one(action).await
        });
        join_all(writes).await
    }

    /// Applies one action, and emits the Event that its [`WriteEvents`] describe for success or
    /// failure.
    async fn apply_one(&self, mut action: Action) -> WriteResult {
        let write_events = match action {
            Action::Emit(record) => {
                self.emit(record);
                return Ok(None);
            }
            Action::Create { ref mut events, .. } | Action::Delete { ref mut events, .. } => {
                events.take()
            }
            _ => None,
        };
        let line = action.to_string();
        let attempt = Attempt::of(&action);
        let is_unbatched_update = action.batching() == Batching::Alone
            && matches!(attempt.verb, Verb::Update | Verb::UpdateStatus);
        tracing::debug!(controller = self.identity, action = line, "carrying out");
        let result = timeout(
            WRITE_TIMEOUT,
            self.executor.apply(self.epoch, self.identity, action),
        )
        .await
        .unwrap_or_else(|_| {
            Err(ApiError::timeout(
                "the write took too long; it may have been committed",
                0,
            ))
        });
        match result {
            Ok(applied) => {
                if let Some(write_events) = write_events {
                    self.emit(event_for(&write_events, self.identity, Ok(&applied.name)));
                }
                Ok(Some(applied))
            }
            // The object to update was deleted. The rest of the plan may rely on this update, so
            // the plan must stop.
            Err(error) if is_unbatched_update && error.is_not_found() => {
                Err((attempt, Box::new(error)))
            }
            // The object no longer exists. For a delete, that was the goal. For the remaining
            // verbs, such as a pod update, no later action depends on the write.
            Err(error) if attempt.verb != Verb::Create && error.is_not_found() => Ok(None),
            Err(error) => {
                if let Some(write_events) = write_events {
                    self.emit(event_for(&write_events, self.identity, Err(&error)));
                }
                if error.is_conflict() {
                    tracing::debug!(controller = self.identity, action = line, %error, "decided on an old state");
                } else {
                    tracing::warn!(controller = self.identity, action = line, %error, "refused");
                }
                Err((attempt, Box::new(error)))
            }
        }
    }

    fn emit(&self, record: EventRecord) {
        // An empty reason means that this result is not to be reported.
        if record.reason.is_empty() {
            return;
        }
        if let Err(error) = self.events.try_send(record) {
            tracing::debug!(controller = self.identity, %error, "an event was dropped: the recorder is behind");
        }
    }
}

/// Builds the next `size` actions, or fewer if their objects are large.
fn take_batch(rest: &mut impl Iterator<Item = Action>, size: usize) -> Vec<Action> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < size
        && bytes < BATCH_BYTES
        && let Some(action) = rest.next().map(Action::built)
    {
        // Measuring an object encodes it. That is skipped for the last object of a batch, whose
        // size decides nothing.
        let more_may_follow = batch.len() + 1 < size && rest.size_hint().1 != Some(0);
        if more_may_follow
            && let Action::Create { object, .. } | Action::Update { object, .. } = &action
        {
            bytes += object.size();
        }
        batch.push(action);
    }
    batch
}

/// Builds the Event for a write's result, which is the object's name or the error.
fn event_for(
    events: &WriteEvents,
    component: &str,
    result: Result<&str, &ApiError>,
) -> EventRecord {
    let about = events.about.clone();
    match result {
        Ok(name) => {
            let (reason, template) = (events.on_success.0, &events.on_success.1);
            EventRecord::normal(about, component, reason, template.replace("{name}", name))
        }
        Err(error) => {
            let (reason, template) = (events.on_failure.0, &events.on_failure.1);
            let message = template.replace("{error}", &error.to_string());
            EventRecord::warning(about, component, reason, message)
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ObjectReference;

    use super::*;
    use crate::testing::cluster;

    fn create(name: &str) -> Action {
        let resource_type = caravel_api::kinds::by_kind("", "v1", "ConfigMap").unwrap();
        let object = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "a"}});
        let note = WriteEvents {
            about: ObjectReference::default(),
            on_success: ("Made", "Made {name}".to_owned()),
            on_failure: ("Refused", "Error: {error}".to_owned()),
        };
        Action::Create {
            resource_type: resource_type.into(),
            namespace: "a".to_owned(),
            object: object.into(),
            events: None,
        }
        .with_events(note)
    }

    #[tokio::test]
    async fn creates_start_slowly_and_stop_at_the_first_refusal() {
        // The columns are the action that is refused, the number of creates that are sent, and the
        // Events.
        for (refused, attempts, expected_events) in [
            (
                "create configmap a/m0",
                1,
                vec!["Warning Refused: Error: quota".to_owned()],
            ),
            (
                "create configmap a/m2",
                3,
                [
                    "Normal Made: Made m0",
                    "Normal Made: Made m1",
                    "Warning Refused: Error: quota",
                ]
                .map(str::to_owned)
                .to_vec(),
            ),
            (
                "nothing",
                8,
                (0..8)
                    .map(|at| format!("Normal Made: Made m{at}"))
                    .collect(),
            ),
        ] {
            let (store, executor) = cluster(&[] as &[&str]).await;
            *executor.refuse.lock() = Some((
                refused.to_owned(),
                ApiError::forbidden_because("", "", "", "quota"),
            ));
            let (events, mut records) = mpsc::channel(64);
            let epoch = store.leadership().borrow().unwrap();
            let actions: Vec<Action> = (0..8).map(|at| create(&format!("m{at}"))).collect();
            let executed = Execution {
                executor: &*executor,
                epoch,
                identity: "test",
                events: &events,
            }
            .plan(actions, None)
            .await;
            assert_eq!(executor.log.lock().len(), attempts, "{refused}");
            assert_eq!(executed.outcomes.refused.is_empty(), refused == "nothing");
            let mut emitted: Vec<String> = std::iter::from_fn(|| records.try_recv().ok())
                .map(|record| record.to_string().replace("forbidden: ", ""))
                .collect();
            // Concurrent creates emit their Events in any order.
            emitted.sort();
            assert_eq!(emitted, expected_events);
        }
    }

    #[tokio::test]
    async fn nothing_is_built_after_the_first_refusal() {
        use std::sync::Arc;
        use std::sync::atomic::{AtomicUsize, Ordering};

        let (store, executor) = cluster(&[] as &[&str]).await;
        let quota = ApiError::forbidden_because("", "", "", "quota");
        *executor.refuse.lock() = Some(("create configmap a/m4".to_owned(), quota));
        let built = Arc::new(AtomicUsize::new(0));
        let actions = (0..500).map(|at| {
            let built = built.clone();
            Action::create_later(move || {
                built.fetch_add(1, Ordering::Relaxed);
                create(&format!("m{at}"))
            })
        });
        let execution = Execution {
            executor: &*executor,
            epoch: store.leadership().borrow().unwrap(),
            identity: "test",
            events: &mpsc::channel(64).0,
        };
        execution.plan(actions.collect(), None).await;
        // The refused `m4` is in the third batch, so only three batches are built.
        assert_eq!(built.load(Ordering::Relaxed), 1 + 2 + 4);
    }

    #[tokio::test]
    async fn a_plan_stops_at_the_update_of_a_deleted_object() {
        use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

        let (mut volume, mut pod) = (PersistentVolume::default(), Pod::default());
        volume.metadata.name = Some("v".to_owned());
        pod.metadata.name = Some("p".to_owned());
        pod.metadata.namespace = Some("a".to_owned());
        for (first, stops_the_plan) in [
            (Action::update(&volume), true),
            (Action::update_status(&volume), true),
            (Action::delete(&volume), false),
            (Action::update(&pod), false),
        ] {
            let (store, executor) = cluster(&[] as &[&str]).await;
            let execution = Execution {
                executor: &*executor,
                epoch: store.leadership().borrow().unwrap(),
                identity: "test",
                events: &mpsc::channel(64).0,
            };
            let executed = execution.plan(vec![first.clone(), create("m")], None).await;
            assert_eq!(executed.was_target_deleted, stops_the_plan, "{first}");
            assert_eq!(executor.log.lock().len() == 1, stops_the_plan, "{first}");
            assert!(executed.outcomes.refused.is_empty(), "{first}");
        }
    }

    /// A plan whose turn has already expired still makes one write, and then stops.
    #[tokio::test]
    async fn a_plan_whose_time_slice_has_expired_makes_one_write_and_then_stops() {
        let (store, executor) = cluster(&[] as &[&str]).await;
        let actions = (0..500).map(|at| Action::create_later(move || create(&format!("m{at}"))));
        let execution = Execution {
            executor: &*executor,
            epoch: store.leadership().borrow().unwrap(),
            identity: "test",
            events: &mpsc::channel(64).0,
        };
        let executed = execution
            .plan(actions.collect(), Some(Instant::now()))
            .await;
        assert!(executed.is_interrupted && executed.outcomes.refused.is_empty());
        assert_eq!(executor.log.lock().len(), 1);
    }

    /// Blocks its thread, as encoding a large object does, until another task has run.
    struct BlockingExecutor;

    #[async_trait::async_trait]
    impl Executor for BlockingExecutor {
        async fn apply(&self, _: Epoch, _: &str, _: Action) -> Result<Applied, ApiError> {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver
                .recv_timeout(Duration::from_secs(20))
                .map_err(ApiError::internal)?;
            Ok(Applied {
                revision: Revision(1),
                name: String::new(),
            })
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_large_object_is_written() {
        let (store, _) = cluster(&[] as &[&str]).await;
        let epoch = store.leadership().borrow().unwrap();
        // The plan is spawned, so that it runs on the only worker thread.
        let plan = tokio::spawn(async move {
            let execution = Execution {
                executor: &BlockingExecutor,
                epoch,
                identity: "test",
                events: &mpsc::channel(64).0,
            };
            let turn_ends = Some(Instant::now() + WRITE_TIMEOUT);
            execution.plan(vec![create("large")], turn_ends).await
        });
        assert_eq!(plan.await.unwrap().revision, Revision(1));
    }

    #[tokio::test]
    async fn one_poll_starts_only_a_few_writes_of_a_batch() {
        let (store, executor) = cluster(&[] as &[&str]).await;
        let execution = Execution {
            executor: &*executor,
            epoch: store.leadership().borrow().unwrap(),
            identity: "test",
            events: &mpsc::channel(64).0,
        };
        let actions = (0..127).map(|at| create(&format!("m{at}")));
        let mut plan = Box::pin(execution.plan(actions.collect(), None));
        let started = || executor.log.lock().len();
        std::future::poll_fn(|context| {
            let before = started();
            let poll = plan.as_mut().poll(context);
            // The end of one batch and the start of the next can share a poll.
            assert!(started() - before <= 2 * WRITES_PER_POLL);
            poll
        })
        .await;
        assert_eq!(started(), 127);
    }

    #[tokio::test]
    async fn ordinary_groups_do_not_wait_for_the_turn_of_a_large_one() {
        let (store, executor) = cluster(&[] as &[&str]).await;
        let large = Action::create_later(|| create("large")).large_if(true);
        let groups = [large, create("ordinary")].map(|action| Action::Isolated(vec![action]));
        let execution = Execution {
            executor: &*executor,
            epoch: store.leadership().borrow().unwrap(),
            identity: "test",
            events: &mpsc::channel(64).0,
        };
        let turn = async {
            assert_eq!(*executor.log.lock(), ["create configmap a/ordinary"]);
            ((), Instant::now() + WRITE_TIMEOUT)
        };
        execution.plan_in_turn(groups.into(), turn).await;
        assert_eq!(executor.log.lock().len(), 2);
    }

    #[test]
    fn large_objects_make_small_batches() {
        // Each case has the size of each object, and the expected number of objects in a batch.
        // The object that takes the batch past `BATCH_BYTES` (2 MiB) is the batch's last.
        for (bytes, expected) in [(10, 128), (1_000_000, 3), (3_000_000, 1)] {
            let name = "x".repeat(bytes);
            let one = Action::create_later(move || create(&name));
            assert_eq!(take_batch(&mut std::iter::repeat(one), 128).len(), expected);
        }
    }
}
