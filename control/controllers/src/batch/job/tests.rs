//! Tests the writes of the Job controller, and that it counts each terminated pod exactly once,
//! wherever the controller is interrupted.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue. In a plan, `status job` is an update of the Job's status, and `update pod`
//! usually removes the pod's tracking finalizer.

use std::collections::BTreeMap;

use caravel_api::{ObjectName, time};
use caravel_store::Snapshot;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::fake::FakeExecutor;
use crate::testing::{cluster, plan};
use crate::{Action, Executor, Outcomes, ReconcileContext, Settings};

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}";

fn job(spec: &str, status: &str) -> String {
    format!(
        "
apiVersion: batch/v1
kind: Job
metadata: {{name: j, namespace: a, uid: j, generation: 1}}
spec:
  backoffLimit: 6
  selector: {{matchLabels: {{job: j}}}}
  template: {{metadata: {{labels: {{job: j}}}}, spec: {{restartPolicy: Never, containers: [{{name: c, image: i}}]}}}}
  {spec}
status: {{startTime: 2026-01-01T00:00:00Z, {status}}}
"
    )
}

/// A pod of the Job. `more` holds additional metadata fields. Unless they include `finalizers`, the
/// pod has the tracking finalizer.
fn pod(name: &str, phase: &str, more: &str) -> String {
    let finalizers = if more.contains("finalizers") {
        ""
    } else {
        "finalizers: [batch.kubernetes.io/job-tracking], "
    };
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: a, uid: {name}, labels: {{job: j}}, {finalizers}{more}
  ownerReferences: [{{apiVersion: batch/v1, kind: Job, name: j, uid: j, controller: true}}]}}
spec: {{nodeName: n, containers: [{{name: c, image: i}}]}}
status: {{phase: {phase}, conditions: [{{type: Ready, status: 'False', lastTransitionTime: 2026-01-01T00:00:55Z}}]}}
"
    )
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn each_job_state_gives_the_expected_plan() {
    let index = |index: i32| {
        format!("annotations: {{batch.kubernetes.io/job-completion-index: '{index}'}},")
    };
    let criteria_met = "conditions: [{type: SuccessCriteriaMet, status: 'True', reason: CompletionsReached, message: m}]";
    let work_queue = "parallelism: 2";
    let three_completions = "completions: 3\n  parallelism: 2";
    let indexed = "completions: 3\n  parallelism: 3\n  completionMode: Indexed";
    let per_index =
        "completions: 2\n  parallelism: 2\n  completionMode: Indexed\n  backoffLimitPerIndex: 1";
    // Each case has a description, the Job and its pods, and the expected plan. The time is
    // 00:01:00, and the pods became unready at 00:00:55.
    for (description, objects, expected) in [
        (
            "pods are started",
            vec![job(three_completions, "")],
            "create pod a/j-*\ncreate pod a/j-*\nstatus job a/j\n",
        ),
        (
            "a succeeded pod is replaced, is listed in uncountedTerminatedPods, and loses its finalizer",
            vec![
                job(three_completions, "active: 2, ready: 0, terminating: 0"),
                pod("p", "Succeeded", ""),
                pod("q", "Running", ""),
            ],
            "create pod a/j-*\nstatus job a/j\nupdate pod a/p\n",
        ),
        (
            "a listed pod is counted once its finalizer is removed",
            vec![
                job(
                    three_completions,
                    "active: 2, ready: 0, terminating: 0, uncountedTerminatedPods: {succeeded: [p]}",
                ),
                pod("p", "Succeeded", "finalizers: [],"),
                pod("q", "Running", ""),
                pod("r", "Running", ""),
            ],
            "status job a/j\n",
        ),
        (
            "the Job completes once its last pod is counted",
            vec![
                job("completions: 1\n  parallelism: 1", criteria_met),
                pod("p", "Succeeded", "finalizers: [],"),
            ],
            "status job a/j\nevent Normal Completed: Job completed\n",
        ),
        (
            "a failed pod is replaced after the back-off",
            vec![
                job("completions: 1\n  parallelism: 1", ""),
                pod("p", "Failed", ""),
            ],
            "status job a/j\nupdate pod a/p\nagain at 2026-01-01T00:01:05Z\n",
        ),
        (
            "a pod that the Job itself deleted is replaced without back-off",
            vec![
                job("completions: 1\n  parallelism: 1", ""),
                pod(
                    "p",
                    "Failed",
                    "finalizers: [], annotations: {caravel.io/job-dismissed: 'true'},",
                ),
            ],
            "create pod a/j-*\nstatus job a/j\n",
        ),
        (
            "a Job with an empty selector creates no pod",
            vec![job(three_completions, "").replace("{matchLabels: {job: j}}", "{}")],
            "event Warning InvalidSelector: the selector is empty: create the Job again with one\n",
        ),
        (
            "all pods are deleted when the backoff limit is exceeded",
            vec![
                job("completions: 2\n  parallelism: 2", "failed: 6"),
                pod("p", "Failed", ""),
                pod("q", "Running", ""),
            ],
            "delete pod a/q\nstatus job a/j\nupdate pod a/p\n",
        ),
        (
            "all pods are deleted when the deadline has passed",
            vec![
                job("completions: 1\n  activeDeadlineSeconds: 60", ""),
                pod("q", "Running", ""),
            ],
            "delete pod a/q\nstatus job a/j\n",
        ),
        (
            "the Job is requeued at its deadline",
            vec![
                job(
                    "completions: 1\n  parallelism: 1\n  activeDeadlineSeconds: 90",
                    "active: 1, ready: 0, terminating: 0, uncountedTerminatedPods: {}",
                ),
                pod("q", "Running", ""),
            ],
            "again at 2026-01-01T00:01:30Z\n",
        ),
        (
            "the pods of a suspended Job are deleted without counting as failures",
            vec![
                job("completions: 1\n  suspend: true", ""),
                pod("q", "Running", ""),
            ],
            "update pod a/q\ndelete pod a/q\nstatus job a/j\nevent Normal Suspended: Job suspended\n",
        ),
        (
            "a work queue Job creates no pod after a success",
            vec![
                job(work_queue, ""),
                pod("p", "Succeeded", ""),
                pod("q", "Running", ""),
            ],
            "status job a/j\nupdate pod a/p\n",
        ),
        (
            "each index has a pod",
            vec![job(indexed, ""), pod("p", "Running", &index(1))],
            "create pod a/j-0-*\ncreate pod a/j-2-*\nstatus job a/j\n",
        ),
        (
            "one of two pods with the same index is deleted",
            vec![
                job(indexed, ""),
                pod("p", "Running", &index(1)),
                pod("q", "Pending", &index(1)),
            ],
            "update pod a/q\ndelete pod a/q\nstatus job a/j\n",
        ),
        (
            "a failed pod keeps its finalizer until its index has a new pod",
            vec![
                job(per_index, ""),
                pod("p", "Failed", &index(1)),
                pod("q", "Running", &index(0)),
            ],
            "status job a/j\nagain at 2026-01-01T00:01:05Z\n",
        ),
        (
            "an index fails at its backoff limit, and the other indexes continue",
            vec![
                job(per_index, ""),
                pod(
                    "p",
                    "Failed",
                    "annotations: {batch.kubernetes.io/job-completion-index: '1', batch.kubernetes.io/job-index-failure-count: '1'},",
                ),
                pod("q", "Running", &index(0)),
            ],
            "status job a/j\nupdate pod a/p\n",
        ),
        (
            "another controller's Job is left alone",
            vec![job("managedBy: example.com/mine", "")],
            "",
        ),
        (
            "an orphan is adopted",
            vec![
                job(three_completions, ""),
                pod("p", "Running", "finalizers: [],")
                    .replace("uid: j, controller: true", "uid: j"),
            ],
            "update pod a/p\n",
        ),
        (
            "a terminating Job only removes the finalizers of its pods",
            vec![
                job(three_completions, "").replace(
                    "uid: j,",
                    "uid: j, deletionTimestamp: 2026-01-01T00:00:59Z,",
                ),
                pod("p", "Running", ""),
            ],
            "status job a/j\nupdate pod a/p\n",
        ),
    ] {
        let objects: Vec<String> = std::iter::once(NAMESPACE.to_owned())
            .chain(objects)
            .collect();
        assert_eq!(
            plan(&super::CONTROLLER, "a/j", &objects).await,
            expected,
            "{description}"
        );
    }
}

/// A simulation of a Job whose pods terminate at random, while its controller may crash between any two writes.
struct Simulation {
    random: StdRng,
    now: Timestamp,
    /// The final phase of each pod, by UID.
    final_phases: BTreeMap<String, &'static str>,
    /// Whether a user deletes pods.
    user_deletes_pods: bool,
}

fn the_job(cluster: &Snapshot) -> std::sync::Arc<Job> {
    cluster
        .get::<Job>(&ObjectName::new("a", "j"))
        .unwrap()
        .unwrap()
}

fn all_pods(cluster: &Snapshot) -> Vec<std::sync::Arc<Pod>> {
    cluster
        .all::<Pod>(Some("a"))
        .map(|pod| pod.unwrap())
        .collect()
}

impl Simulation {
    /// Reconciles the Job and applies the plan. It may stop at random between writes, as a crash
    /// would.
    async fn reconcile_job(
        &mut self,
        cluster: &Snapshot,
        executor: &FakeExecutor,
        epoch: caravel_store::Epoch,
    ) {
        // There are no outcomes of an earlier reconcile, as after a restart.
        let last = Outcomes::default();
        let context = ReconcileContext {
            last: &last,
            now: self.now,
            settings: &Settings::default(),
            leader_since: self.now,
            first_seen: &|_| Timestamp::UNIX_EPOCH,
        };
        let plan = (super::CONTROLLER.reconcile)(
            &cluster.clone().into(),
            &ObjectName::new("a", "j"),
            &context,
        )
        .unwrap();
        let writes = crate::engine::writes::action::flattened(plan.actions)
            .into_iter()
            .filter(|action| !matches!(action, Action::Emit(_)));
        for action in writes {
            let crashes = self.random.random_range(0..8) == 0;
            if crashes {
                return;
            }
            let result = executor.apply(epoch, "job-controller", action).await;
            if result.is_err() {
                return;
            }
        }
    }

    /// Changes one pod at random.
    async fn change_a_pod(
        &mut self,
        cluster: &Snapshot,
        executor: &FakeExecutor,
        epoch: caravel_store::Epoch,
    ) {
        let mut pods = all_pods(cluster);
        pods.retain(|pod| !crate::workload::pods::is_terminal(pod));
        if pods.is_empty() {
            return;
        }
        let mut pod = (*pods[self.random.random_range(0..pods.len())]).clone();
        if self.user_deletes_pods && self.random.random_range(0..6) == 0 {
            let _ = executor
                .apply(epoch, "somebody", Action::delete(&pod))
                .await;
            return;
        }
        let phase = ["Running", "Succeeded", "Succeeded", "Failed"][self.random.random_range(0..4)];
        let status = pod.status.get_or_insert_default();
        status.phase = Some(phase.to_owned());
        status.conditions = Some(vec![PodCondition {
            type_: "Ready".to_owned(),
            status: "False".to_owned(),
            last_transition_time: Some(time::time(self.now)),
            ..PodCondition::default()
        }]);
        let uid = pod.metadata.uid.clone().unwrap();
        if executor
            .apply(epoch, "n", Action::update_status(&pod))
            .await
            .is_ok()
            && phase != "Running"
        {
            self.final_phases.insert(uid, phase);
        }
    }
}

#[tokio::test]
async fn every_terminated_pod_counts_once_whatever_happens() {
    const LOW_BACKOFF_LIMIT: i32 = 2;
    for seed in 0..60 {
        let mut simulation = Simulation {
            random: StdRng::seed_from_u64(seed),
            now: time::now(),
            final_phases: BTreeMap::new(),
            user_deletes_pods: seed % 3 == 0,
        };
        let completions = simulation.random.random_range(1..6);
        let parallelism = simulation.random.random_range(1..5);
        let mode = ["NonIndexed", "Indexed"][simulation.random.random_range(0..2)];
        let limit = [LOW_BACKOFF_LIMIT, 1000][simulation.random.random_range(0..2)];
        let replacement_policy =
            ["Failed", "TerminatingOrFailed"][simulation.random.random_range(0..2)];
        let spec = format!(
            "completions: {completions}\n  parallelism: {parallelism}\n  completionMode: {mode}\n  podReplacementPolicy: {replacement_policy}"
        );
        let job = job(&spec, "").replace("backoffLimit: 6", &format!("backoffLimit: {limit}"));
        let (store, executor) = cluster(&[NAMESPACE, &job]).await;
        // The epoch is the leader's term, which every write of a controller carries.
        let epoch = store.leadership().borrow().unwrap();
        let mut status = JobStatus::default();
        for step in 0..5000 {
            let snapshot = store.snapshot();
            let new = the_job(&snapshot).status.clone().unwrap_or_default();
            assert!(
                new.succeeded >= status.succeeded && new.failed >= status.failed,
                "seed {seed}: a count decreased"
            );
            status = new;
            let active = all_pods(&snapshot)
                .into_iter()
                .filter(|pod| crate::workload::pods::is_active(pod));
            assert!(
                active.count() <= parallelism,
                "seed {seed}: more active pods than the parallelism allows"
            );
            if super::conditions::is_finished(&the_job(&snapshot)) {
                break;
            }
            assert!(
                step < 4999,
                "seed {seed}: the Job never finished: {status:?}"
            );
            if simulation.random.random_range(0..2) == 0 {
                simulation.reconcile_job(&snapshot, &executor, epoch).await;
            } else {
                simulation.change_a_pod(&snapshot, &executor, epoch).await;
            }
            simulation.now = time::after(simulation.now, simulation.random.random_range(0..200));
        }
        let complete = super::conditions::find(&status, "Complete").is_some();
        let count = |phase: &str| {
            i32::try_from(
                simulation
                    .final_phases
                    .values()
                    .filter(|final_phase| **final_phase == phase)
                    .count(),
            )
            .unwrap()
        };
        let (succeeded, failed) = (status.succeeded.unwrap_or(0), status.failed.unwrap_or(0));
        // Only a Job with the low backoff limit may fail.
        assert!(complete || limit == LOW_BACKOFF_LIMIT, "seed {seed}");
        assert!(
            !complete || succeeded == completions,
            "seed {seed}: {succeeded} of {completions}"
        );
        if complete && !simulation.user_deletes_pods {
            assert_eq!(
                (succeeded, failed),
                (count("Succeeded"), count("Failed")),
                "seed {seed}"
            );
        }
        let with_finalizer = all_pods(&store.snapshot())
            .into_iter()
            .filter(|pod| super::member::has_finalizer(pod));
        assert_eq!(
            with_finalizer.count(),
            0,
            "seed {seed}: pods still have the finalizer"
        );
    }
}
