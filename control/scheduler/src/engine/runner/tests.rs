//! Runs the scheduling loop against an in-memory store and a fake executor, and checks bindings,
//! conditions and Events. The *executor* performs the scheduler's API writes, and the fake one also
//! logs them.

use caravel_api::ApiError;
use caravel_controllers::fake::FakeExecutor;
use caravel_controllers::{Action, Applied};
use caravel_controllers::{Controller, Settings, engine::runner::run_controllers, storage};
use serde_json::{Value, json};

use super::*;

const ONE_CPU: &str = "1";
const FOUR_CPUS: &str = "4";
const DEFAULT_PRIORITY: i32 = 0;
const LOW_PRIORITY: i32 = 1;
const HIGH_PRIORITY: i32 = 9;

struct TestCluster {
    store: Store,
    executor: Arc<FakeExecutor>,
    running: tokio::task::JoinHandle<TaskEnded>,
}

impl TestCluster {
    async fn start() -> TestCluster {
        Self::start_with(|executor| executor as Arc<dyn Executor>).await
    }

    /// Starts a scheduler that writes through a wrapper of the fake executor.
    async fn start_with(wrap: fn(Arc<FakeExecutor>) -> Arc<dyn Executor>) -> TestCluster {
        let store = Store::memory().await.unwrap();
        let executor = Arc::new(FakeExecutor::new(store.clone()));
        let runner = Runner {
            store: store.clone(),
            executor: wrap(executor.clone()),
            config: Arc::default(),
            metrics: Arc::default(),
        };
        let running = caravel_host::spawn(runner.run(store.leadership().borrow().unwrap()));
        TestCluster {
            store,
            executor,
            running,
        }
    }

    async fn create_node(&self, name: &str, cpu: &str) {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {"allocatable": {"cpu": cpu, "memory": "1Gi", "pods": "10"}}});
        self.executor.put(&node).await.unwrap();
    }

    /// Creates a pending pod in the namespace `ns`.
    async fn create_pod(&self, name: &str, cpu: &str, priority: i32) {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"priority": priority, "schedulerName": "default-scheduler", "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
        });
        self.executor.put(&pod).await.unwrap();
    }

    fn pod_json(&self, name: &str) -> Value {
        let entry = self
            .store
            .snapshot()
            .entry(&Pod::resource_type().key("ns", name));
        entry.map_or(Value::Null, |entry| {
            serde_json::from_slice(&entry.json).unwrap()
        })
    }

    /// Returns an object that must exist.
    fn stored_json<K: Kind>(&self, namespace: &str, name: &str) -> Value {
        let key = <K as Kind>::resource_type().key(namespace, name);
        let entry = self.store.snapshot().entry(&key).unwrap();
        serde_json::from_slice(&entry.json).unwrap()
    }

    /// Fails the test unless `condition` holds within 30 seconds.
    async fn wait_until(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !condition() {
            assert!(
                Instant::now() < deadline,
                "{what}: {:?}",
                self.executor.log.lock()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns each Event as `REASON MESSAGE`.
    fn events(&self) -> Vec<String> {
        let range = k8s_openapi::api::core::v1::Event::resource_type().prefix(None);
        let snapshot = self.store.snapshot();
        snapshot
            .list(&range)
            .map(|entry| serde_json::from_slice::<Value>(&entry.json).unwrap())
            .map(|event| {
                format!(
                    "{} {}",
                    event["reason"].as_str().unwrap(),
                    event["message"].as_str().unwrap()
                )
            })
            .collect()
    }

    async fn stop(self) {
        self.running.abort();
        assert!(self.running.await.unwrap_err().is_cancelled());
    }
}

#[tokio::test]
async fn a_pending_pod_is_bound_once_a_node_exists() {
    let cluster = TestCluster::start().await;
    cluster.create_pod("p", ONE_CPU, DEFAULT_PRIORITY).await;
    cluster
        .wait_until("the pod's condition has the reason", || {
            cluster.pod_json("p")["status"]["conditions"][0]["message"]
                == "no nodes available to schedule pods"
        })
        .await;
    cluster.create_node("n", FOUR_CPUS).await;
    cluster
        .wait_until("it is bound", || {
            cluster.pod_json("p")["spec"]["nodeName"] == "n"
        })
        .await;
    cluster
        .wait_until("events", || {
            let events = cluster.events();
            events.contains(&"FailedScheduling no nodes available to schedule pods".to_owned())
                && events.contains(&"Scheduled Successfully assigned ns/p to n".to_owned())
        })
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn pods_that_do_not_fit_together_are_not_bound_together() {
    let cluster = TestCluster::start().await;
    cluster.create_node("a", ONE_CPU).await;
    cluster.create_node("b", ONE_CPU).await;
    for name in ["p1", "p2", "p3"] {
        cluster.create_pod(name, ONE_CPU, DEFAULT_PRIORITY).await;
    }
    let bound_count = || {
        ["p1", "p2", "p3"]
            .iter()
            .filter(|name| cluster.pod_json(name)["spec"]["nodeName"].is_string())
            .count()
    };
    let unschedulable_count = || {
        ["p1", "p2", "p3"]
            .iter()
            .filter(|name| {
                cluster.pod_json(name)["status"]["conditions"][0]["reason"] == "Unschedulable"
            })
            .count()
    };
    cluster
        .wait_until("two are bound and one is unschedulable", || {
            bound_count() == 2 && unschedulable_count() == 1
        })
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_pod_of_higher_priority_preempts_another() {
    let cluster = TestCluster::start().await;
    cluster.create_node("n", ONE_CPU).await;
    cluster.create_pod("low", ONE_CPU, LOW_PRIORITY).await;
    cluster
        .wait_until("low is bound", || {
            cluster.pod_json("low")["spec"]["nodeName"] == "n"
        })
        .await;
    cluster.create_pod("high", ONE_CPU, HIGH_PRIORITY).await;
    cluster
        .wait_until("high is bound", || {
            cluster.pod_json("high")["spec"]["nodeName"] == "n"
        })
        .await;
    assert_eq!(cluster.pod_json("low"), Value::Null);
    cluster
        .wait_until("the preemption has an Event", || {
            cluster
                .events()
                .contains(&"Preempted Preempted by pod high on node n".to_owned())
        })
        .await;
    cluster.stop().await;
}

/// Three pods have `WaitForFirstConsumer` claims. One volume already exists on node b, and the
/// other two volumes are provisioned on their pod's node.
#[tokio::test]
async fn each_pod_is_bound_to_the_node_of_its_volume() {
    static CONTROLLERS: [Controller; 2] = [storage::claim::CONTROLLER, storage::volume::CONTROLLER];
    let cluster = TestCluster::start().await;
    let (executor, settings) = (cluster.executor.clone(), Settings::default());
    let binder = run_controllers(
        &CONTROLLERS,
        cluster.store.clone(),
        executor,
        settings,
        cluster.store.leadership().borrow().unwrap(),
    );
    let binder = caravel_host::spawn(binder);
    for name in ["a", "b"] {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"allocatable": {"cpu": "9", "memory": "1Gi", "pods": "10"}, "conditions": [{"type": "Ready", "status": "True"}]}});
        cluster.executor.put(&node).await.unwrap();
    }
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "s", "uid": "s"},
        "provisioner": "rancher.io/local-path", "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer"});
    cluster.executor.put(&class).await.unwrap();
    let existing_volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "existing", "uid": "existing"}, "spec": {
        "storageClassName": "s", "capacity": {"storage": "9Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/v"}, "persistentVolumeReclaimPolicy": "Retain",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]}}}});
    cluster.executor.put(&existing_volume).await.unwrap();
    let names = ["p1", "p2", "p3"];
    for name in names {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"storageClassName": "s", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}, "status": {"phase": "Pending"}});
        cluster.executor.put(&claim).await.unwrap();
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"schedulerName": "default-scheduler", "containers": [{"name": "c"}], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]},
        });
        cluster.executor.put(&pod).await.unwrap();
    }
    cluster
        .wait_until("all are bound", || {
            names
                .iter()
                .all(|name| cluster.pod_json(name)["spec"]["nodeName"].is_string())
        })
        .await;
    for name in names {
        // The volume is bound before the pod, and both are on the same node.
        let claim = cluster.stored_json::<PersistentVolumeClaim>("ns", name);
        let node = cluster.pod_json(name)["spec"]["nodeName"].clone();
        assert_eq!(claim["status"]["phase"], "Bound", "{name}");
        let volume_name = claim["spec"]["volumeName"].as_str().unwrap();
        let volume = cluster.stored_json::<PersistentVolume>("", volume_name);
        let affinity_term = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
        assert_eq!(
            affinity_term["matchExpressions"][0]["values"][0], node,
            "{name}"
        );
    }
    cluster.stop().await;
    binder.abort();
    assert!(binder.await.unwrap_err().is_cancelled());
}

#[tokio::test]
async fn a_claim_gets_the_smallest_volume_even_if_that_has_extra_access_modes() {
    let cluster = TestCluster::start().await;
    cluster.create_node("n", ONE_CPU).await;
    let volume = |name: &str, size: &str, modes: &[&str]| {
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name, "uid": name},
            "spec": {"storageClassName": "s", "capacity": {"storage": size}, "accessModes": modes}, "status": {"phase": "Available"}})
    };
    for object in [
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "s"},
            "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}),
        volume("large", "1Ti", &["ReadWriteOnce"]),
        volume("small", "1Gi", &["ReadWriteOnce", "ReadOnlyMany"]),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "c", "namespace": "ns", "uid": "c"},
            "spec": {"storageClassName": "s", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "ns", "uid": "p"}, "spec": {
            "schedulerName": "default-scheduler", "containers": [{"name": "c"}], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}}),
    ] {
        cluster.executor.put(&object).await.unwrap();
    }
    let reserved = || {
        let log = cluster.executor.log.lock();
        log.iter()
            .find_map(|line| Some(line.strip_prefix("update persistentvolume ")?.to_owned()))
    };
    cluster
        .wait_until("a volume is reserved", || reserved().is_some())
        .await;
    assert_eq!(reserved().unwrap(), "small");
    cluster.stop().await;
}

/// The number of panics that Events report.
fn reported_panics(cluster: &TestCluster) -> i32 {
    let snapshot = cluster.store.snapshot();
    let events = snapshot
        .all::<k8s_openapi::api::core::v1::Event>(None)
        .map(Result::unwrap);
    events
        .filter(|event| event.message.as_ref().unwrap().contains("panicked"))
        .map(|event| event.count.unwrap())
        .sum()
}

/// In tests, the scheduler panics on a pod whose name starts with `panic-in-STAGE`. The stages are
/// handling a `change` of the pod, an `attempt` to schedule it, and executing a resulting `step`.
#[tokio::test(start_paused = true)]
async fn a_pod_that_causes_a_panic_backs_off_and_holds_no_resources() {
    for name in ["panic-in-change", "panic-in-attempt", "panic-in-step"] {
        let cluster = TestCluster::start().await;
        cluster.create_node("n", ONE_CPU).await;
        cluster.create_pod(name, ONE_CPU, DEFAULT_PRIORITY).await;
        // The pod is tried after 0, 10 and 30 seconds.
        sleep(Duration::from_secs(45)).await;
        assert_eq!(reported_panics(&cluster), 3, "{name}");
        cluster.create_pod("good", ONE_CPU, DEFAULT_PRIORITY).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.pod_json("good")["spec"]["nodeName"], "n", "{name}");
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_or_a_claim_that_causes_a_panic_stops_no_pod() {
    for (api_version, kind, namespace) in [
        ("v1", "Node", None),
        ("v1", "PersistentVolumeClaim", Some("other")),
        ("resource.k8s.io/v1", "ResourceClaim", Some("other")),
    ] {
        let cluster = TestCluster::start().await;
        cluster.create_node("n", ONE_CPU).await;
        sleep(Duration::from_secs(1)).await;
        let metadata = json!({"name": "panic-in-change", "namespace": namespace, "uid": "u"});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        cluster.executor.put(&object).await.unwrap();
        cluster.create_pod("good", ONE_CPU, DEFAULT_PRIORITY).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.pod_json("good")["spec"]["nodeName"], "n", "{kind}");
        assert_eq!(reported_panics(&cluster), 1, "{kind}");
        cluster.stop().await;
    }
}

/// If several pods of a namespace cause panics, all its pending pods wait 5 s after each panic.
#[tokio::test(start_paused = true)]
async fn many_panicking_pods_delay_only_their_namespace() {
    let cluster = TestCluster::start().await;
    cluster.create_node("n", ONE_CPU).await;
    let create_in_bad_namespace = async |name: String, node: Option<&str>| {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "bad", "uid": name},
            "spec": {"priority": 9, "nodeName": node, "schedulerName": "default-scheduler", "containers": [{"name": "c"}]},
        });
        cluster.executor.put(&pod).await.unwrap();
    };
    // This pod is bound already. A bound pod is set aside only after its second panic, because the
    // scheduler would otherwise consider its resources free. So it panics twice at once.
    create_in_bad_namespace("panic-in-change".to_owned(), Some("n")).await;
    // The first of these pending pods to panic pauses the namespace, so the other 19 wait.
    for number in 0..20 {
        create_in_bad_namespace(format!("panic-in-attempt-{number}"), None).await;
    }
    // `good` is in the namespace `ns`, so the pause does not delay it.
    cluster.create_pod("good", ONE_CPU, DEFAULT_PRIORITY).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.pod_json("good")["spec"]["nodeName"], "n");
    assert_eq!(
        reported_panics(&cluster),
        3,
        "two on the bound pod, and one on a pending pod"
    );
    cluster.stop().await;
}

/// An executor that refuses a status update unless it was offloaded from the async workers.
struct OffloadedOnly(Arc<FakeExecutor>);

#[async_trait::async_trait]
impl Executor for OffloadedOnly {
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        if matches!(action, Action::UpdateStatus { .. }) {
            // Detect a worker by Tokio's cooperative budget, which runs out after 128 calls there.
            // On a blocking thread it never does.
            let has_budget =
                || futures::FutureExt::now_or_never(tokio::task::coop::consume_budget()).is_some();
            if !(0..1000).all(|_| has_budget()) {
                return Err(ApiError::internal("the write is not offloaded"));
            }
        }
        self.0.apply(epoch, identity, action).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_pod_with_a_long_string_is_written_off_the_worker_threads() {
    let cluster = TestCluster::start_with(|executor| Arc::new(OffloadedOnly(executor))).await;
    // With over 128 KiB of JSON, the pod counts as slow to encode. It takes under 1 MiB once
    // decoded, so `Entry::is_large` is false and cannot be the reason for the offloading. There is
    // no node, so the scheduler updates the pod's status.
    let text = "x".repeat(200_000);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "ns", "uid": "p"},
        "spec": {"schedulerName": "default-scheduler", "containers": [{"name": "c", "args": [text]}]},
    });
    cluster.executor.put(&pod).await.unwrap();
    cluster
        .wait_until("the pod has a condition", || {
            cluster.pod_json("p")["status"]["conditions"].is_array()
        })
        .await;
    cluster.stop().await;
}
