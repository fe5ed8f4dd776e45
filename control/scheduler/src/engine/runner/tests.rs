//! Runs the scheduling loop against an in-memory store and a fake executor, and checks bindings,
//! conditions and Events.

use caravel_controllers::fake::FakeExecutor;
use caravel_controllers::{Controller, Settings, engine::runner::run_controllers, storage};
use serde_json::{Value, json};

use super::*;

struct Lab {
    store: Store,
    executor: Arc<FakeExecutor>,
    running: tokio::task::JoinHandle<TaskEnded>,
}

impl Lab {
    async fn start() -> Lab {
        let store = Store::memory().await.unwrap();
        let executor = Arc::new(FakeExecutor::new(store.clone()));
        let runner = Runner {
            store: store.clone(),
            executor: executor.clone(),
            config: Arc::default(),
            metrics: Arc::default(),
        };
        let running = caravel_host::spawn(runner.run(store.leadership().borrow().unwrap()));
        Lab {
            store,
            executor,
            running,
        }
    }

    async fn node(&self, name: &str, cpu: &str) {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {"allocatable": {"cpu": cpu, "memory": "1Gi", "pods": "10"}}});
        self.executor.put(&node).await.unwrap();
    }

    async fn pod(&self, name: &str, cpu: &str, priority: i32) {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"priority": priority, "schedulerName": "default-scheduler", "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
        });
        self.executor.put(&pod).await.unwrap();
    }

    fn value(&self, name: &str) -> Value {
        let entry = self
            .store
            .snapshot()
            .entry(&Pod::resource_type().key("ns", name));
        entry.map_or(Value::Null, |entry| {
            serde_json::from_slice(&entry.json).unwrap()
        })
    }

    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !holds() {
            assert!(
                Instant::now() < deadline,
                "{what}: {:?}",
                self.executor.log.lock()
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    fn events(&self) -> Vec<String> {
        let range = k8s_openapi::api::core::v1::Event::resource_type().prefix(None);
        let events = self.store.snapshot();
        events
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
async fn a_pod_waits_for_a_node_and_gets_it() {
    let lab = Lab::start().await;
    lab.pod("p", "1", 0).await;
    lab.until("it is told", || {
        lab.value("p")["status"]["conditions"][0]["message"]
            == "no nodes available to schedule pods"
    })
    .await;
    lab.node("n", "4").await;
    lab.until("it is bound", || lab.value("p")["spec"]["nodeName"] == "n")
        .await;
    lab.until("events", || {
        let events = lab.events();
        events.contains(&"FailedScheduling no nodes available to schedule pods".to_owned())
            && events.contains(&"Scheduled Successfully assigned ns/p to n".to_owned())
    })
    .await;
    lab.stop().await;
}

#[tokio::test]
async fn pods_that_do_not_fit_together_are_not_bound_together() {
    let lab = Lab::start().await;
    lab.node("a", "1").await;
    lab.node("b", "1").await;
    for name in ["p1", "p2", "p3"] {
        lab.pod(name, "1", 0).await;
    }
    let placed = || {
        ["p1", "p2", "p3"]
            .iter()
            .filter(|name| lab.value(name)["spec"]["nodeName"].is_string())
            .count()
    };
    let refused = || {
        ["p1", "p2", "p3"]
            .iter()
            .filter(|name| lab.value(name)["status"]["conditions"][0]["reason"] == "Unschedulable")
            .count()
    };
    lab.until("two of three", || placed() == 2 && refused() == 1)
        .await;
    lab.stop().await;
}

#[tokio::test]
async fn a_pod_of_higher_priority_preempts_another() {
    let lab = Lab::start().await;
    lab.node("n", "1").await;
    lab.pod("low", "1", 1).await;
    lab.until("low is bound", || {
        lab.value("low")["spec"]["nodeName"] == "n"
    })
    .await;
    lab.pod("high", "1", 9).await;
    lab.until("high is bound", || {
        lab.value("high")["spec"]["nodeName"] == "n"
    })
    .await;
    assert_eq!(lab.value("low"), Value::Null);
    lab.until("it is told", || {
        lab.events()
            .contains(&"Preempted Preempted by pod high on node n".to_owned())
    })
    .await;
    lab.stop().await;
}

/// Three pods with `WaitForFirstConsumer` claims. One volume already exists on node b, and the others are provisioned
/// on their pod's node.
#[tokio::test]
async fn pods_and_volumes_come_together() {
    static CONTROLLERS: [Controller; 2] = [storage::claim::CONTROLLER, storage::volume::CONTROLLER];
    let lab = Lab::start().await;
    let (executor, settings) = (lab.executor.clone(), Settings::default());
    let binder = run_controllers(
        &CONTROLLERS,
        lab.store.clone(),
        executor,
        settings,
        lab.store.leadership().borrow().unwrap(),
    );
    let binder = caravel_host::spawn(binder);
    for name in ["a", "b"] {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"allocatable": {"cpu": "9", "memory": "1Gi", "pods": "10"}, "conditions": [{"type": "Ready", "status": "True"}]}});
        lab.executor.put(&node).await.unwrap();
    }
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "s", "uid": "s"},
        "provisioner": "rancher.io/local-path", "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer"});
    lab.executor.put(&class).await.unwrap();
    let there = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "there", "uid": "there"}, "spec": {
        "storageClassName": "s", "capacity": {"storage": "9Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": "/v"}, "persistentVolumeReclaimPolicy": "Retain",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]}}}});
    lab.executor.put(&there).await.unwrap();
    let names = ["p1", "p2", "p3"];
    for name in names {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"storageClassName": "s", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}, "status": {"phase": "Pending"}});
        lab.executor.put(&claim).await.unwrap();
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"schedulerName": "default-scheduler", "containers": [{"name": "c"}], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]},
        });
        lab.executor.put(&pod).await.unwrap();
    }
    let claim = |name: &str| -> Value {
        let resource_type = k8s_openapi::api::core::v1::PersistentVolumeClaim::resource_type();
        let entry = lab
            .store
            .snapshot()
            .entry(&resource_type.key("ns", name))
            .unwrap();
        serde_json::from_slice(&entry.json).unwrap()
    };
    lab.until("all are bound", || {
        names
            .iter()
            .all(|name| lab.value(name)["spec"]["nodeName"].is_string())
    })
    .await;
    for name in names {
        // The volume is bound before the pod, and both are on the same node.
        let (claim, node) = (claim(name), lab.value(name)["spec"]["nodeName"].clone());
        assert_eq!(claim["status"]["phase"], "Bound", "{name}");
        let volume = claim["spec"]["volumeName"].as_str().unwrap();
        let resource_type = k8s_openapi::api::core::v1::PersistentVolume::resource_type();
        let volume = lab
            .store
            .snapshot()
            .entry(&resource_type.key("", volume))
            .unwrap();
        let volume: Value = serde_json::from_slice(&volume.json).unwrap();
        let place = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0];
        assert_eq!(place["matchExpressions"][0]["values"][0], node, "{name}");
    }
    lab.stop().await;
    binder.abort();
    assert!(binder.await.unwrap_err().is_cancelled());
}

#[tokio::test]
async fn a_waiting_claim_gets_the_smallest_volume_whatever_its_access_modes() {
    let lab = Lab::start().await;
    lab.node("n", "1").await;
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
        lab.executor.put(&object).await.unwrap();
    }
    let reserved = || {
        let log = lab.executor.log.lock();
        log.iter()
            .find_map(|line| Some(line.strip_prefix("update persistentvolume ")?.to_owned()))
    };
    lab.until("a volume is reserved", || reserved().is_some())
        .await;
    assert_eq!(reserved().unwrap(), "small");
    lab.stop().await;
}

/// The number of panics that Events report.
fn panics(lab: &Lab) -> i32 {
    let snapshot = lab.store.snapshot();
    let events = snapshot
        .all::<k8s_openapi::api::core::v1::Event>(None)
        .map(Result::unwrap);
    events
        .filter(|event| event.message.as_ref().unwrap().contains("panicked"))
        .map(|event| event.count.unwrap())
        .sum()
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_causes_a_panic_backs_off_and_holds_no_resources() {
    for name in ["panic-in-change", "panic-in-attempt", "panic-in-step"] {
        let lab = Lab::start().await;
        lab.node("n", "1").await;
        lab.pod(name, "1", 0).await;
        // It is tried after 0, 10 and 30 seconds.
        sleep(Duration::from_secs(45)).await;
        assert_eq!(panics(&lab), 3, "{name}");
        lab.pod("good", "1", 0).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(lab.value("good")["spec"]["nodeName"], "n", "{name}");
        lab.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn many_bad_pods_delay_only_their_namespace() {
    let lab = Lab::start().await;
    lab.node("n", "1").await;
    let put = async |name: String, node: Option<&str>| {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "bad", "uid": name},
            "spec": {"priority": 9, "nodeName": node, "schedulerName": "default-scheduler", "containers": [{"name": "c"}]},
        });
        lab.executor.put(&pod).await.unwrap();
    };
    put("panic-in-change".to_owned(), Some("n")).await;
    for number in 0..20 {
        put(format!("panic-in-attempt-{number}"), None).await;
    }
    lab.pod("good", "1", 0).await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(lab.value("good")["spec"]["nodeName"], "n");
    assert_eq!(
        panics(&lab),
        3,
        "two on the bound pod, and one on a pending pod"
    );
    lab.stop().await;
}
