//! Runs all controllers against an in-memory store.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::{ApiError, Kind, ObjectName, time};
use caravel_store::{Epoch, Snapshot, Store};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Event, Namespace, Pod, PodCondition};

use crate::fake::FakeExecutor;
use crate::testing::{cluster, eventually};
use crate::{Action, Applied, Executor, Settings};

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

/// Acts as a kubelet: it reports every pod as running and ready at once.
async fn fake_kubelet(store: Store, executor: Arc<FakeExecutor>) {
    let mut revisions = store.revisions();
    let epoch = store
        .leadership()
        .borrow()
        .expect("an in-memory store is always the leader");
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

fn is_rolled_out(snapshot: &Snapshot) -> bool {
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
async fn a_deployment_starts_rolls_out_and_is_deleted_with_its_namespace() {
    let (store, executor) = cluster(&[OBJECTS]).await;
    let epoch = store.leadership().borrow().unwrap();
    let settings = Settings {
        root_ca: "CA".to_owned(),
        ..Settings::default()
    };
    let controllers =
        caravel_host::spawn(super::run(store.clone(), executor.clone(), settings, epoch));
    let node = caravel_host::spawn(fake_kubelet(store.clone(), executor.clone()));

    eventually(&store, "three pods run", |snapshot| {
        images(snapshot) == ["v1", "v1", "v1"] && is_rolled_out(snapshot)
    })
    .await;
    eventually(&store, "the Endpoints list the three pods", |snapshot| {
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
    eventually(&store, "the Events are recorded", |snapshot| {
        let messages: Vec<String> = snapshot
            .all::<Event>(Some("a"))
            .filter_map(|event| event.unwrap().message.clone())
            .collect();
        messages.iter().any(|message| {
            message.starts_with("Scaled up replica set web-") && message.ends_with(" from 0 to 3")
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
        images(snapshot) == ["v2", "v2", "v2"] && is_rolled_out(snapshot)
    })
    .await;
    eventually(&store, "the old ReplicaSet is scaled to zero", |snapshot| {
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
        "the namespace and its pods are deleted",
        |snapshot| {
            snapshot
                .entry(&Namespace::resource_type().key("", "a"))
                .is_none()
                && snapshot.count(&Pod::resource_type().prefix(None)) == 0
        },
    )
    .await;
    controllers.abort();
    assert!(controllers.await.unwrap_err().is_cancelled());
    node.abort();
}

#[tokio::test]
async fn a_refused_pod_is_reported_and_retried() {
    let (store, executor) = cluster(&[OBJECTS]).await;
    *executor.refuse.lock() = Some((
        "create pod".to_owned(),
        caravel_api::ApiError::forbidden_because("", "pods", "", "exceeded quota"),
    ));
    let epoch = store.leadership().borrow().unwrap();
    let controllers = caravel_host::spawn(super::run(
        store.clone(),
        executor.clone(),
        Settings::default(),
        epoch,
    ));
    let replica_failure = |snapshot: &Snapshot| {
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
        replica_failure(snapshot).as_deref()
            == Some("FailedCreate pods is forbidden: exceeded quota")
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
        "the pods are created and the condition is removed",
        |snapshot| images(snapshot).len() == 3 && replica_failure(snapshot).is_none(),
    )
    .await;
    controllers.abort();
    assert!(controllers.await.unwrap_err().is_cancelled());
}

/// Panics when it first creates an object of each kind, Events included.
struct PanicsOnce {
    inner: Arc<FakeExecutor>,
    seen: parking_lot::Mutex<BTreeSet<String>>,
}

#[async_trait::async_trait]
impl Executor for PanicsOnce {
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        if let Action::Create { resource_type, .. } = &action {
            let kind = resource_type.prefix(None).start.as_str().to_owned();
            let is_first_of_kind = self.seen.lock().insert(kind);
            assert!(!is_first_of_kind, "injected");
        }
        self.inner.apply(epoch, identity, action).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_panics_is_retried_and_the_controllers_keep_running() {
    let (store, inner) = cluster(&[OBJECTS]).await;
    let executor = Arc::new(PanicsOnce {
        inner,
        seen: Default::default(),
    });
    let epoch = store.leadership().borrow().unwrap();
    let settings = Settings::default();
    let progress = settings.metrics.progress.clone();
    let controllers = caravel_host::spawn(super::run(store.clone(), executor, settings, epoch));
    eventually(&store, "pods and events are created", |snapshot| {
        images(snapshot).len() == 3 && snapshot.all::<Event>(Some("a")).count() > 0
    })
    .await;
    assert!(progress.has_panicked());
    assert!(!controllers.is_finished());
}
