//! Tests the StatefulSet controller. Tables check the writes of single reconciles. A simulation
//! checks that two pods of the same name never run at the same time. In it, users and nodes act at
//! random, and the controller may read stale snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{ObjectName, time};
use caravel_store::{Snapshot, Store};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::member;
use crate::fake::FakeExecutor;
use crate::testing::{cluster, decide, plan};
use crate::workload::pods;
use crate::{Action, Executor, Settings};

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}";
const OWNER: &str = "ownerReferences: [{apiVersion: apps/v1, kind: StatefulSet, name: s, uid: s, controller: true}]";

/// The StatefulSet `a/s`, with further fields in its `spec`. The finalizer `test/process` keeps a
/// deleted pod until the simulated node has stopped its process.
fn set(spec: &str) -> String {
    format!(
        "
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: s, namespace: a, uid: s, generation: 1}}
spec:
  selector: {{matchLabels: {{app: s}}}}
  template: {{metadata: {{labels: {{app: s}}, finalizers: [test/process]}}, spec: {{containers: [{{name: c, image: new}}]}}}}
  {spec}
status: {{replicas: 0, currentRevision: s-old}}
"
    )
}

fn revision(name: &str, number: i64) -> String {
    format!(
        "
apiVersion: apps/v1
kind: ControllerRevision
metadata: {{name: s-{name}, namespace: a, uid: r-{name}, labels: {{app: s}}, {OWNER}}}
revision: {number}
data: {{spec: {{template: {{$patch: replace, metadata: {{labels: {{app: s}}, finalizers: [test/process]}}, spec: {{containers: [{{name: c, image: {name}}}]}}}}}}}}
"
    )
}

/// A pod that is ready (`+`), not ready (`-`), pending (`?`), terminating (`~`) or failed (`!`).
fn pod(ordinal: i64, revision: &str, state: char) -> String {
    let phase = match state {
        '!' => "Failed",
        '?' => "Pending",
        _ => "Running",
    };
    let ready = if "-?".contains(state) {
        "False"
    } else {
        "True"
    };
    let deletion = if state == '~' {
        "deletionTimestamp: 2026-01-01T00:00:00Z, "
    } else {
        ""
    };
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: s-{ordinal}, namespace: a, uid: p{ordinal}, {deletion}labels: {{app: s, controller-revision-hash: s-{revision}, statefulset.kubernetes.io/pod-name: s-{ordinal}, apps.kubernetes.io/pod-index: '{ordinal}'}}, {OWNER}}}
spec: {{containers: [{{name: c, image: i}}]}}
status: {{phase: {phase}, conditions: [{{type: Ready, status: '{ready}', lastTransitionTime: 2026-01-01T00:00:30Z}}]}}
"
    )
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn pods_are_created_and_deleted_by_the_policy() {
    let three = "replicas: 3";
    let parallel = "replicas: 3\n  podManagementPolicy: Parallel";
    let new = |states: &str| -> Vec<(i64, &'static str, char)> {
        (0..)
            .zip(states.chars())
            .map(|(at, state)| (at, "new", state))
            .collect()
    };
    let old = |states: &str| -> Vec<(i64, &'static str, char)> {
        (0..)
            .zip(states.chars())
            .map(|(at, state)| (at, "old", state))
            .collect()
    };
    // Each case has a description, the set's spec, its pods, and the expected creations and
    // deletions. A pod is an ordinal, a revision and a state (see `pod`). `new("+-")` is short for
    // pods 0 and 1 of the revision `new`. The set's template is `new`, its current revision is
    // `old`, and `bad` is from an abandoned rollout.
    for (story, spec, pods, expected) in [
        (
            "the lowest ordinal is created first",
            three,
            vec![],
            "create s-0",
        ),
        (
            "the next pod is created once the previous one is ready",
            three,
            new("+"),
            "create s-1",
        ),
        (
            "no pod is created while the previous one is unready",
            three,
            new("-"),
            "",
        ),
        (
            "no pod is created while the previous one is terminating",
            three,
            new("~"),
            "",
        ),
        (
            "Parallel creates all pods at once",
            parallel,
            vec![],
            "create s-0, create s-1, create s-2",
        ),
        (
            "ordinals begin at ordinals.start",
            "replicas: 2\n  ordinals: {start: 5}",
            vec![],
            "create s-5",
        ),
        ("a failed pod is replaced", three, new("+!+"), "delete s-1"),
        (
            "a missing pod is created before a surplus pod is deleted",
            "replicas: 2",
            vec![(0, "new", '+'), (2, "new", '+')],
            "create s-1",
        ),
        (
            "a scale-down deletes the highest ordinal first",
            "replicas: 1",
            new("+++"),
            "delete s-2",
        ),
        (
            "a scale-down waits for a terminating pod",
            "replicas: 1",
            new("++~"),
            "",
        ),
        (
            "the only unready surplus pod is deleted",
            "replicas: 1",
            new("++-"),
            "delete s-2",
        ),
        (
            "an unready surplus pod is kept while a lower one is unready too",
            "replicas: 1",
            new("+--"),
            "",
        ),
        (
            "the higher of two failed surplus pods is deleted",
            "replicas: 1",
            new("+!!"),
            "delete s-2",
        ),
        (
            "a lower failed pod does not block a scale-down",
            "replicas: 1",
            new("+!-"),
            "delete s-2",
        ),
        (
            "a failed surplus pod is deleted although a lower one is unready",
            "replicas: 1",
            new("+-!"),
            "delete s-2",
        ),
        (
            "Parallel deletes all surplus pods at once",
            "replicas: 1\n  podManagementPolicy: Parallel",
            new("+++"),
            "delete s-2, delete s-1",
        ),
        (
            "the next pod waits for minReadySeconds",
            "replicas: 2\n  minReadySeconds: 60",
            new("+"),
            "",
        ),
        (
            "an update begins at the highest ordinal",
            three,
            old("+++"),
            "delete s-2",
        ),
        (
            "an update continues once the updated pod is ready",
            three,
            vec![(0, "old", '+'), (1, "old", '+'), (2, "new", '+')],
            "delete s-1",
        ),
        (
            "an update waits while the updated pod is unready",
            three,
            vec![(0, "old", '+'), (1, "old", '+'), (2, "new", '-')],
            "",
        ),
        (
            "a pod of an abandoned template is replaced",
            three,
            vec![(0, "old", '+'), (1, "old", '+'), (2, "bad", '-')],
            "delete s-2",
        ),
        (
            "a pod of an abandoned template is kept while the newest template fails too",
            three,
            vec![(0, "old", '+'), (1, "bad", '-'), (2, "new", '-')],
            "",
        ),
        (
            "a pod of an abandoned template is kept with OnDelete",
            "replicas: 1\n  updateStrategy: {type: OnDelete}",
            vec![(0, "bad", '-')],
            "",
        ),
        (
            "a pod of an abandoned template is kept below the partition",
            "replicas: 1\n  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}",
            vec![(0, "bad", '-')],
            "",
        ),
        (
            "a pod that never started is replaced even if it has the current revision",
            three,
            old("?"),
            "delete s-0",
        ),
        (
            "a pod that never started is not replaced before higher ones",
            three,
            old("+?+"),
            "",
        ),
        (
            "an update waits for an old pod that runs but is unready",
            three,
            old("++-"),
            "",
        ),
        (
            "an update stops at the partition",
            "replicas: 3\n  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 2}}",
            vec![(0, "old", '+'), (1, "old", '+'), (2, "new", '+')],
            "",
        ),
        (
            "an update replaces maxUnavailable pods at a time",
            "replicas: 3\n  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 2}}",
            old("+++"),
            "delete s-2, delete s-1",
        ),
        (
            "OnDelete replaces no pod",
            "replicas: 3\n  updateStrategy: {type: OnDelete}",
            old("+++"),
            "",
        ),
        (
            "Parallel replaces unready old pods at once",
            "replicas: 3\n  podManagementPolicy: Parallel\n  updateStrategy: {rollingUpdate: {partition: 0}}",
            old("+--"),
            "delete s-2, delete s-1",
        ),
    ] {
        let mut objects = vec![
            NAMESPACE.to_owned(),
            set(spec),
            revision("old", 1),
            revision("new", 2),
        ];
        objects.extend(
            pods.iter()
                .map(|(ordinal, revision, state)| pod(*ordinal, revision, *state)),
        );
        let text = plan(&super::CONTROLLER, "a/s", &objects).await;
        let pod_writes: Vec<String> = text
            .lines()
            .filter(|line| line.contains(" pod a/"))
            .map(|line| line.replace("pod a/", ""))
            .collect();
        assert_eq!(pod_writes.join(", "), expected, "{story}: {text}");
    }
}

#[tokio::test]
async fn claims_are_created_first_and_follow_the_retention_policy() {
    let set_with_policy = |policy: &str, replicas: i64| {
        set(&format!(
            "replicas: {replicas}\n  persistentVolumeClaimRetentionPolicy: {policy}\n  volumeClaimTemplates: [{{metadata: {{name: d}}, spec: {{}}}}]"
        ))
    };
    let claim = |owner: &str| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: d-s-0, namespace: a, uid: c, ownerReferences: [{owner}]}}}}"
        )
    };
    let set_reference = "{apiVersion: apps/v1, kind: StatefulSet, name: s, uid: s, controller: true, blockOwnerDeletion: true}";
    let pod_reference = |uid: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, name: s-0, uid: {uid}, controller: true, blockOwnerDeletion: true}}"
        )
    };
    let (retain, delete) = (
        "{whenDeleted: Retain, whenScaled: Retain}",
        "{whenDeleted: Delete, whenScaled: Delete}",
    );
    for (case, objects, expected) in [
        (
            "the claim is created before the pod",
            vec![set_with_policy(retain, 1)],
            "create persistentvolumeclaim a/d-s-0",
        ),
        (
            "the pod is created once its claim exists",
            vec![set_with_policy(retain, 1), claim("")],
            "create pod a/s-0",
        ),
        (
            "a claim that will be deleted with the previous pod is not reused",
            vec![set_with_policy(delete, 1), claim(&pod_reference("gone"))],
            "",
        ),
        (
            "with whenDeleted: Delete, the set becomes the claim's owner",
            vec![set_with_policy(delete, 1), claim(""), pod(0, "new", '+')],
            "update persistentvolumeclaim a/d-s-0",
        ),
        (
            "a claim with the right owner is not updated",
            vec![
                set_with_policy(delete, 1),
                claim(set_reference),
                pod(0, "new", '+'),
            ],
            "",
        ),
        (
            "with whenScaled: Delete, a surplus pod becomes the claim's owner",
            vec![
                set_with_policy(delete, 0),
                claim(set_reference),
                pod(0, "new", '+'),
            ],
            "update persistentvolumeclaim a/d-s-0, delete pod a/s-0",
        ),
        (
            "with Retain, the claim of a surplus pod is not changed",
            vec![set_with_policy(retain, 0), claim(""), pod(0, "new", '+')],
            "delete pod a/s-0",
        ),
        (
            "a claim that an earlier set of the same name owns is left alone",
            vec![
                set_with_policy(delete, 1),
                claim(&set_reference.replace("uid: s", "uid: t")),
                pod(0, "new", '+'),
            ],
            "event Warning ConflictingController: PersistentVolumeClaim d-s-0 has a conflicting OwnerReference that acts as a manging controller, the retention policy is ignored for this claim",
        ),
    ] {
        let mut all = vec![NAMESPACE.to_owned(), revision("new", 1)];
        all.extend(objects);
        let text = plan(&super::CONTROLLER, "a/s", &all).await;
        let actions: Vec<&str> = text
            .lines()
            .filter(|line| !line.starts_with("status"))
            .collect();
        assert_eq!(actions.join(", "), expected, "{case}");
    }
}

/// A simulation of a set, its users, and nodes whose processes are slow to exit.
struct Simulation {
    store: Store,
    executor: Arc<FakeExecutor>,
    snapshots: Vec<Snapshot>,
    /// Maps a pod name to the UID of the pod whose process is running under that name.
    processes: BTreeMap<String, String>,
    random: StdRng,
}

impl Simulation {
    /// Applies a write as the current leader, and returns whether it succeeded.
    async fn apply(&mut self, action: Action) -> bool {
        let epoch = self.store.leadership().borrow().unwrap();
        let done = self.executor.apply(epoch, "test", action).await.is_ok();
        self.snapshots.push(self.store.snapshot());
        done
    }

    fn pods(&self) -> Vec<Arc<Pod>> {
        let pods = self.store.snapshot();
        pods.all::<Pod>(Some("a")).map(Result::unwrap).collect()
    }

    fn set(&self) -> StatefulSet {
        let found = self
            .store
            .snapshot()
            .get::<StatefulSet>(&ObjectName::new("a", "s"));
        (*found.unwrap().unwrap()).clone()
    }

    async fn change_set_or_delete_pod(&mut self) {
        let pods = self.pods();
        if !pods.is_empty() && self.random.random_bool(0.3) {
            let victim = &pods[self.random.random_range(0..pods.len())];
            self.apply(Action::delete(&**victim)).await;
            return;
        }
        let mut set = self.set();
        let spec = &mut set.spec;
        if self.random.random_bool(0.5) {
            spec.replicas = Some(self.random.random_range(0..5));
        } else {
            let image = format!("v{}", self.random.random_range(0..3));
            spec.template.spec.as_mut().unwrap().containers[0].image = Some(image);
        }
        let rolling = spec
            .update_strategy
            .get_or_insert_default()
            .rolling_update
            .get_or_insert_default();
        rolling.max_unavailable = Some(IntOrString::Int(self.random.random_range(1..3)));
        self.apply(Action::update(&set)).await;
    }

    /// Starts a pod's process, or stops the process if the pod is terminating.
    async fn step_node(&mut self) {
        let pods = self.pods();
        if pods.is_empty() {
            return;
        }
        let mut pod = (*pods[self.random.random_range(0..pods.len())]).clone();
        let (name, uid) = (
            pod.metadata.name.clone().unwrap(),
            pod.metadata.uid.clone().unwrap(),
        );
        if pod.metadata.deletion_timestamp.is_some() {
            self.processes.remove(&name);
            pod.metadata.finalizers = None;
            self.apply(Action::update(&pod)).await;
            return;
        }
        let running = self.processes.insert(name.clone(), uid.clone());
        assert!(
            running.is_none_or(|other| other == uid),
            "{name} has two processes"
        );
        let status = pod.status.get_or_insert_default();
        let fails = self.random.random_bool(0.1);
        status.phase = Some(if fails { "Failed" } else { "Running" }.to_owned());
        status.conditions = Some(vec![PodCondition {
            type_: "Ready".to_owned(),
            status: if fails { "False" } else { "True" }.to_owned(),
            last_transition_time: Some(time::time(crate::testing::now())),
            ..PodCondition::default()
        }]);
        self.apply(Action::update_status(&pod)).await;
    }

    /// Reconciles a snapshot that is at most `max_lag` writes old, and applies its writes until one
    /// is refused. If `max_lag` is not zero, it may also stop at random, like a controller that
    /// crashes.
    async fn reconcile(&mut self, max_lag: usize) {
        let back = self
            .random
            .random_range(0..=max_lag.min(self.snapshots.len() - 1));
        let snapshot = &self.snapshots[self.snapshots.len() - 1 - back];
        let plan = decide(&super::CONTROLLER, snapshot, "a/s", &Settings::default());
        for action in plan.actions {
            if !self.apply(action).await || (max_lag > 0 && self.random.random_bool(0.1)) {
                break;
            }
        }
    }

    /// Whether the set has exactly the pods that its spec requires.
    fn is_done(&self) -> bool {
        let (set, pods) = (self.set(), self.pods());
        let spec = &set.spec;
        let image = spec.template.spec.as_ref().unwrap().containers[0]
            .image
            .as_ref();
        let good = |pod: &Arc<Pod>| {
            pods::is_ready(pod)
                && pod.metadata.deletion_timestamp.is_none()
                && pod.spec.as_ref().unwrap().containers[0].image.as_ref() == image
        };
        let status = set.status.as_ref().unwrap();
        let wanted = spec.replicas.unwrap();
        pods.len() == wanted as usize
            && pods.iter().all(good)
            && (0..i64::from(wanted))
                .zip(&pods)
                .all(|(at, pod)| pod.metadata.name == Some(member::name(&set, at)))
            && status.available_replicas == Some(wanted)
            && status.current_revision == status.update_revision
    }
}

#[tokio::test]
async fn two_pods_of_the_same_name_never_run_at_once() {
    for seed in 0..8 {
        let policy = ["OrderedReady", "Parallel"][seed as usize % 2];
        let set = set(&format!(
            "replicas: 3\n  podManagementPolicy: {policy}\n  updateStrategy: {{type: RollingUpdate, rollingUpdate: {{partition: 0}}}}"
        ));
        let (store, executor) = cluster(&[NAMESPACE.to_owned(), set]).await;
        let mut simulation = Simulation {
            snapshots: vec![store.snapshot()],
            store,
            executor,
            processes: BTreeMap::new(),
            random: StdRng::seed_from_u64(seed),
        };
        for _ in 0..150 {
            match simulation.random.random_range(0..10) {
                0 => simulation.change_set_or_delete_pod().await,
                1..6 => simulation.step_node().await,
                _ => simulation.reconcile(5).await,
            }
        }
        let mut steps = 0;
        while !simulation.is_done() {
            simulation.step_node().await;
            simulation.reconcile(0).await;
            steps += 1;
            assert!(
                steps < 2000,
                "seed {seed}: the set never converged: {:#?}",
                simulation.set().status
            );
        }
    }
}
