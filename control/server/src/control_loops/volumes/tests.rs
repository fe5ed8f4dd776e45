//! Runs the leader's side of volume backups against a fake node, on a paused clock.
//!
//! To carry out an operation, such as a backup, the leader sends a *job* to the node. The node
//! responds with JSON lines. A node can test a backup in three ways:
//!
//! - A *check* is a part of every backup job. It confirms that the repository has all data files.
//! - A *read* is a part of some backup jobs. It reads back 1/30 of the repository, to find damage.
//! - A *verification* is an operation of its own. It restores a backup as a test.
//!
//! A claim has the fault `Unverified` until its last backup was either checked or verified.

mod groups;
mod holds;

use std::io;

use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY};
use caravel_api::{ObjectName, time};
use caravel_backup::job::{Job, Work};
use caravel_backup::operation::{Operation, Phase, Request};
use caravel_controllers::fake::FakeExecutor;
use caravel_controllers::storage::local_path::ON_NODE;
use caravel_store::Store;
use futures::FutureExt as _;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Event;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_util::bytes::Bytes;

use super::*;
use crate::start::simulation::{Nodes, Server};

const JOB_DURATION: Duration = Duration::from_secs(10);

/// Whether the node has checked the backup that it saved.
const CHECKED: bool = true;
const UNCHECKED: bool = false;

/// The responses of the fake node, and what it has observed.
#[derive(Default)]
struct Script {
    /// If this is empty, the node rejects the job as unknown, as a node of release 0.5.0 does.
    response_lines: Vec<Value>,
    jobs: Vec<Job>,
    running: usize,
    most_running: usize,
}

struct Fixture {
    server: Server,
    /// Writes objects directly to the store.
    executor: FakeExecutor,
    script: Arc<Mutex<Script>>,
    turns: Turns,
}

async fn respond(script: Arc<Mutex<Script>>, job: Job) -> io::Result<http::Response<Bytes>> {
    {
        let mut script = script.lock();
        script.jobs.push(job);
        script.running += 1;
        script.most_running = script.most_running.max(script.running);
    }
    sleep(JOB_DURATION).await;
    let mut script = script.lock();
    script.running -= 1;
    let lines = Vec::from_iter(script.response_lines.iter().map(Value::to_string)).join("\n");
    let (status, body) = if lines.is_empty() {
        (503, "unknown variant `Verify`".to_owned())
    } else {
        (200, lines)
    };
    Ok(http::Response::builder()
        .status(status)
        .body(body.into())
        .unwrap())
}

fn backup_json(id: &str) -> Value {
    json!({"id": id, "volume": "a", "time": "2020-01-01T00:00:00Z", "bytes": 0, "pauseMs": 5})
}

/// The node's response after it has saved the backup `1`.
fn saved(checked: bool, warning: Option<&str>) -> Vec<Value> {
    vec![
        json!({"Done": {"Saved": {"backup": backup_json("1"), "checked": checked, "warning": warning}}}),
    ]
}

/// The response if the volume is unchanged since the backup `1`, which the node has checked.
fn unchanged_and_checked() -> Vec<Value> {
    vec![json!({"Done": {"Current": {"backup": backup_json("1"), "warning": null}}})]
}

fn verified(id: &str) -> Vec<Value> {
    vec![json!({"Done": {"Verified": {"backup": backup_json(id), "was_compared": true}}})]
}

fn listed(id: &str) -> Vec<Value> {
    vec![json!({"Done": {"Listed": [backup_json(id)]}})]
}

fn failed() -> Vec<Value> {
    vec![json!({"Failed": "refused"})]
}

fn damaged() -> Vec<Value> {
    vec![json!("Damaged"), json!({"Failed": "lost"})]
}

impl Fixture {
    /// The claims `a`, `b` and `c` have volumes of the same names, and no pods.
    async fn start() -> Self {
        let store = Store::memory().await.unwrap();
        let script = Arc::<Mutex<Script>>::default();
        let shared = script.clone();
        let nodes = Nodes::new(move |_, request| {
            respond(
                shared.clone(),
                serde_json::from_slice(request.body()).unwrap(),
            )
        });
        let fixture = Self {
            server: Server::start(store.clone(), nodes).await.unwrap(),
            executor: FakeExecutor::new(store),
            script,
            turns: Turns::default(),
        };
        fixture.script.lock().response_lines = saved(CHECKED, None);
        fixture.set_repository("/first").await;
        let mut objects = vec![
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}, "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}),
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "kube-system", "name": "s"}, "data": {"password": "d29yZA=="}}),
        ];
        for name in ["a", "b", "c"] {
            let claim = json!({"namespace": "default", "name": name, "uid": name});
            objects.extend([
                json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": claim}),
                json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PATH, ON_NODE: "n"}},
                    "spec": {"storageClassName": "local", "local": {"path": "/data"}, "claimRef": claim}}),
            ]);
        }
        for object in &objects {
            fixture.executor.put(object).await.unwrap();
        }
        fixture
    }

    fn cluster(&self) -> Cluster {
        self.server.api().store().snapshot().into()
    }

    /// Sets the backup repository of the volumes' StorageClass.
    async fn set_repository(&self, repository: &str) {
        let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": LOCAL_PATH, "metadata": {"name": "local",
            "annotations": {"caravel.io/backup-repository": repository, "caravel.io/backup-secret": "s"}}});
        self.executor.put(&class).await.unwrap();
    }

    /// Stores a ready pod `name` that belongs to the StatefulSet `owner`.
    async fn put_pod(&self, name: &str, owner: &str, claims: &[&str]) {
        let volumes =
            Vec::from_iter(claims.iter().map(
                |claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}),
            ));
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": owner, "uid": owner, "controller": true});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "default", "name": name, "ownerReferences": [owner]},
            "spec": {"nodeName": "n", "containers": [], "volumes": volumes},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        self.executor.put(&pod).await.unwrap();
    }

    /// Stores a PodDisruptionBudget that selects all pods, and requires two of them to be healthy.
    async fn put_budget(&self, expected: i32, allowed: i32) {
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"namespace": "default", "name": "db"}, "spec": {"selector": {}},
            "status": {"observedGeneration": 9, "expectedPods": expected, "desiredHealthy": 2, "disruptionsAllowed": allowed}});
        self.executor.put(&budget).await.unwrap();
    }

    /// Runs an operation on the volume `name`, and returns the finished operation.
    async fn perform(&self, name: &str, request: Request) -> Operation {
        let read = || {
            self.cluster()
                .get::<PersistentVolume>(&ObjectName::cluster(name))
                .unwrap()
                .unwrap()
        };
        let operation = Operation::new(caravel_host::random::value(), request, "n");
        let mut volume = Box::new(PersistentVolume::clone(&read()));
        operation.write_to(&mut volume);
        let api = self.server.api();
        let record = Record {
            store: api.store().clone(),
            client: api.internal(UserInfo::apiserver(), None),
            volume: name.to_owned(),
            annotation: operation.request.annotation(),
            id: operation.id,
        };
        record.client.replace_volume(&volume).await.unwrap();
        driver::run((record, self.turns.clone()))
            .boxed_local()
            .await;
        Operation::of(&read(), operation.request.annotation()).unwrap()
    }

    /// The backup faults that the metrics report for the claim `a`, without their prefix `Backup`.
    fn faults(&self) -> String {
        let faults = &report::claims(&self.cluster(), time::now())[0].faults;
        Vec::from_iter(
            faults
                .iter()
                .map(|reason| format!("{reason:?}").replace("Backup", "")),
        )
        .join(" ")
    }
}

/// Describes a backup job, as in "later, read 1/30, save all". Any other job gives `NOT_A_BACKUP`.
///
/// - `first` or `later` says whether the volume has earlier backups.
/// - `read 1/30` is the part of the repository to read back, if any.
/// - `save all` means that every file must be saved again. It is shown only together with `read`.
fn describe_backup_job(work: &Work) -> String {
    let Work::Backup {
        has_backups,
        read_data,
        saves_all_files,
        ..
    } = work
    else {
        return NOT_A_BACKUP.to_owned();
    };
    let position = if *has_backups { "later" } else { "first" };
    let Some(part) = read_data else {
        return position.to_owned();
    };
    let save_all = if *saves_all_files { ", save all" } else { "" };
    format!("{position}, read {}/{}{save_all}", part.index, part.of)
}

/// One operation on the volume `a`, and its expected results.
struct Step {
    request: Request,
    node_response: Vec<Value>,
    /// The job that the leader must send, in the words of `describe_backup_job`.
    expected_job: &'static str,
    /// The claim's faults afterwards.
    expected_faults: &'static str,
}

const NOT_A_BACKUP: &str = "";
const NO_FAULTS: &str = "";
const VERIFY_NEWEST: Request = Request::Verify { backup: None };

fn verify(id: &str) -> Request {
    let backup = Some(id.to_owned());
    Request::Verify { backup }
}

#[tokio::test(start_paused = true)]
async fn a_claim_has_backup_faults_unless_its_last_backup_is_known_to_be_restorable() {
    let fixture = Fixture::start().boxed_local().await;
    // Each scenario continues from the state that the previous one has left.
    let scenarios = [
        ("/first", first_backups()),
        ("/first", failed_backup()),
        ("/first", backup_with_warning()),
        ("/first", mistyped_backup_id()),
        ("/first", damaged_repository()),
        ("/first", listings()),
        ("/second", new_repository()),
        ("/second", node_of_earlier_release()),
    ];
    for (scenario, (repository, steps)) in scenarios.into_iter().enumerate() {
        for (index, step) in steps.into_iter().enumerate() {
            fixture.set_repository(repository).await;
            fixture.script.lock().response_lines = step.node_response;
            let operation = fixture.perform("a", step.request).boxed_local().await;
            let job = fixture.script.lock().jobs.pop().unwrap();
            let work = describe_backup_job(&job.work);
            assert_eq!(
                (work.as_str(), fixture.faults().as_str()),
                (step.expected_job, step.expected_faults),
                "scenario {scenario}, step {index}: {operation:?}"
            );
        }
    }
}

/// The second backup job checks what the first one saved, and also does the read that is due. No
/// further read is due during the test, except after damage or in a new repository.
fn first_backups() -> Vec<Step> {
    vec![
        Step {
            request: Request::Backup,
            node_response: saved(UNCHECKED, None),
            expected_job: "first, read 1/30",
            expected_faults: "Unverified",
        },
        Step {
            request: Request::Backup,
            node_response: unchanged_and_checked(),
            expected_job: "later, read 1/30",
            expected_faults: NO_FAULTS,
        },
    ]
}

/// A failed backup puts the last good one, `1`, in doubt. Verifying that backup removes the doubt,
/// but verifying another one does not. `Failed` stays until a backup succeeds.
fn failed_backup() -> Vec<Step> {
    vec![
        Step {
            request: Request::Backup,
            node_response: failed(),
            expected_job: "later",
            expected_faults: "Failed Unverified",
        },
        Step {
            request: verify("0"),
            node_response: verified("0"),
            expected_job: NOT_A_BACKUP,
            expected_faults: "Failed Unverified",
        },
        Step {
            request: VERIFY_NEWEST,
            node_response: verified("1"),
            expected_job: NOT_A_BACKUP,
            expected_faults: "Failed",
        },
    ]
}

/// A warning lasts until the next backup.
fn backup_with_warning() -> Vec<Step> {
    vec![
        Step {
            request: Request::Backup,
            node_response: saved(CHECKED, Some("slow")),
            expected_job: "later",
            expected_faults: "Warning",
        },
        Step {
            request: Request::Backup,
            node_response: unchanged_and_checked(),
            expected_job: "later",
            expected_faults: NO_FAULTS,
        },
    ]
}

/// Failing to verify a backup that does not exist says nothing about the last backup.
fn mistyped_backup_id() -> Vec<Step> {
    vec![Step {
        request: verify("typo"),
        node_response: failed(),
        expected_job: NOT_A_BACKUP,
        expected_faults: NO_FAULTS,
    }]
}

/// After damage, backups save and read everything, until one of them is checked.
fn damaged_repository() -> Vec<Step> {
    vec![
        Step {
            request: VERIFY_NEWEST,
            node_response: damaged(),
            expected_job: NOT_A_BACKUP,
            expected_faults: "Damaged Unverified",
        },
        Step {
            request: Request::Backup,
            node_response: saved(UNCHECKED, None),
            expected_job: "later, read 1/1, save all",
            expected_faults: "Damaged Unverified",
        },
        Step {
            request: Request::Backup,
            node_response: saved(CHECKED, None),
            expected_job: "later, read 1/1, save all",
            expected_faults: NO_FAULTS,
        },
    ]
}

/// A failed listing puts the last backup, `1`, in doubt. A listing without that backup means
/// damage. Verifying that backup clears both faults.
fn listings() -> Vec<Step> {
    vec![
        Step {
            request: Request::List,
            node_response: listed("1"),
            expected_job: NOT_A_BACKUP,
            expected_faults: NO_FAULTS,
        },
        Step {
            request: Request::List,
            node_response: failed(),
            expected_job: NOT_A_BACKUP,
            expected_faults: "Unverified",
        },
        Step {
            request: Request::List,
            node_response: listed("0"),
            expected_job: NOT_A_BACKUP,
            expected_faults: "Damaged Unverified",
        },
        Step {
            request: verify("1"),
            node_response: verified("1"),
            expected_job: NOT_A_BACKUP,
            expected_faults: NO_FAULTS,
        },
    ]
}

/// In a new repository, the last backup's absence is not damage, and the backups start anew.
fn new_repository() -> Vec<Step> {
    vec![
        Step {
            request: Request::List,
            node_response: listed("0"),
            expected_job: NOT_A_BACKUP,
            expected_faults: "RepositoryChanged",
        },
        Step {
            request: Request::Backup,
            node_response: unchanged_and_checked(),
            expected_job: "first, read 1/30",
            expected_faults: NO_FAULTS,
        },
    ]
}

/// A node of release 0.5.0 rejects the job, which fails instead of being retried forever.
fn node_of_earlier_release() -> Vec<Step> {
    vec![Step {
        request: VERIFY_NEWEST,
        node_response: Vec::new(),
        expected_job: NOT_A_BACKUP,
        expected_faults: "Unverified",
    }]
}

#[tokio::test(start_paused = true)]
async fn a_warning_is_complete_in_the_operation_and_shortened_in_the_event() {
    let fixture = Fixture::start().boxed_local().await;
    fixture.script.lock().response_lines = saved(UNCHECKED, Some("/first is locked"));
    let operation = fixture.perform("a", Request::Backup).boxed_local().await;
    assert!(
        operation
            .message
            .ends_with("5 ms\nOld backups were not removed: /first is locked"),
        "{operation:?}"
    );
    let name = ObjectName::new("default", format!("a.{:08x}.warning", operation.id));
    let event = fixture.cluster().get::<Event>(&name).unwrap().unwrap();
    assert_eq!(
        event.message.as_deref(),
        Some("Old backups were not removed: `caravel doctor` shows the rest")
    );
}

#[tokio::test(start_paused = true)]
async fn the_metrics_name_the_claim_and_its_fault() {
    let fixture = Fixture::start().boxed_local().await;
    fixture.script.lock().response_lines = saved(UNCHECKED, None);
    fixture.perform("a", Request::Backup).boxed_local().await;
    let registry = caravel_exporter::Registry::new();
    registry
        .register(crate::datastore::metrics::StoreMetrics(
            fixture.server.api().store().clone(),
        ))
        .unwrap();
    let series = || {
        let text = String::from_utf8(registry.text().unwrap()).unwrap();
        let lines = text
            .lines()
            .filter_map(|line| line.strip_prefix("caravel_volume_backup_")?.split_once(' '));
        Vec::from_iter(lines.map(|(series, _)| series.to_owned()))
    };
    let claim = r#"namespace="default",persistentvolumeclaim="a""#;
    assert_eq!(
        series(),
        [
            format!(r#"fault{{{claim},reason="BackupUnverified"}}"#),
            format!("timestamp_seconds{{{claim}}}")
        ]
    );
    // A relative path is not a valid repository.
    fixture.set_repository("relative").await;
    assert_eq!(
        series(),
        [r#"setting_fault{reason="InvalidBackupPolicy",storageclass="local"}"#]
    );
}

#[tokio::test(start_paused = true)]
async fn replicas_pause_in_turn() {
    // A backup pauses the volume's pods, so pods that share a StatefulSet or a PodDisruptionBudget
    // take turns. The columns: the StatefulSets of the two pods, whether a budget selects both
    // pods, and how many of the three backups run at once.
    for (owners, has_budget, most_running) in [
        (["db", "db"], false, 2),
        (["db", "web"], true, 2),
        (["db", "web"], false, 3),
    ] {
        let fixture = Fixture::start().boxed_local().await;
        // The volumes of one pod need not take turns.
        fixture.put_pod("first", owners[0], &["a", "b"]).await;
        fixture.put_pod("second", owners[1], &["c"]).await;
        if has_budget {
            let (expected_pods, disruptions_allowed) = (3, 1);
            fixture.put_budget(expected_pods, disruptions_allowed).await;
        }
        let backups =
            ["a", "b", "c"].map(|name| fixture.perform(name, Request::Backup).boxed_local());
        for operation in join_all(backups).await {
            assert_eq!(operation.phase, Phase::Succeeded, "{operation:?}");
        }
        assert_eq!(
            fixture.script.lock().most_running,
            most_running,
            "{owners:?} {has_budget}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_budget_delays_a_backup_for_a_limited_time() {
    struct Case {
        replicas: i32,
        /// The budget's `expectedPods`.
        expected_pods: i32,
        /// Whether the budget allows a disruption a minute later.
        recovers: bool,
        waits: bool,
        violates_budget: bool,
    }
    let recovering = Case {
        replicas: 3,
        expected_pods: 3,
        recovers: true,
        waits: true,
        violates_budget: false,
    };
    let wait_runs_out = Case {
        recovers: false,
        violates_budget: true,
        ..recovering
    };
    // While a pod is being replaced, `expectedPods` is only 2. The StatefulSet wants 3 replicas, so
    // the budget can still recover, and the backup waits.
    let replacing_a_pod = Case {
        expected_pods: 2,
        ..recovering
    };
    // Both replicas must always be healthy, so waiting would not help.
    let never_allowed = Case {
        replicas: 2,
        expected_pods: 2,
        recovers: false,
        waits: false,
        violates_budget: true,
    };
    for case in [recovering, wait_runs_out, replacing_a_pod, never_allowed] {
        let Case {
            replicas,
            expected_pods,
            recovers,
            waits,
            violates_budget,
        } = case;
        let fixture = Fixture::start().boxed_local().await;
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"namespace": "default", "name": "db", "uid": "db"},
            "spec": {"replicas": replicas, "selector": {}, "template": {}}});
        fixture.executor.put(&set).await.unwrap();
        fixture.put_pod("first", "db", &["a"]).await;
        fixture.put_budget(expected_pods, 0).await;
        let backup = fixture.perform("a", Request::Backup).boxed_local().shared();
        assert_eq!(
            timeout(JOB_DURATION * 6, backup.clone()).await.is_err(),
            waits
        );
        assert_eq!(fixture.turns.waiting().contains("a"), waits);
        if recovers {
            fixture.put_budget(expected_pods, 1).await;
        }
        let message = backup.await.message;
        assert_eq!(
            message.contains("PodDisruptionBudget db did not allow"),
            violates_budget,
            "{message}"
        );
    }
}
