//! Checks that the number of store entries that are read to schedule a pod does not grow with the
//! number of unrelated objects.

use std::time::Duration;

use caravel_api::Kind;
use caravel_controllers::fake::FakeExecutor;
use caravel_store::{Store, visits};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::Value;

use super::*;

/// The objects of one tenant, where `@` stands for the tenant's name. Each tenant has one node,
/// whose CPU is fully requested by a pod of low priority. The pod to schedule belongs to the tenant
/// `own`, and all other tenants are unrelated.
const TENANT: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: @, labels: {team: @}}}
{apiVersion: v1, kind: Node, metadata: {name: @, labels: {host: @}, annotations: {caravel.io/local-path-space: '{\"\": {\"device\": 1, \"capacity\": 100, \"available\": 100}}'}}, status: {allocatable: {pods: '9', cpu: '1'}}}
{apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: @}, spec: {drivers: [{name: csi.test, nodeID: @, allocatable: {count: 9}}]}}
{apiVersion: v1, kind: Service, metadata: {name: @, namespace: ns}, spec: {selector: {tier: web, app: @}}}
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: @, namespace: ns}, spec: {selector: {matchLabels: {app: @}}}}
{apiVersion: v1, kind: PersistentVolume, metadata: {name: @, annotations: {local.path.provisioner/selected-node: @}}, spec: {storageClassName: csi, capacity: {storage: '1'}, csi: {driver: csi.test, volumeHandle: @}, claimRef: {namespace: ns, name: @, uid: @}}}
{apiVersion: v1, kind: PersistentVolume, metadata: {name: free-@}, spec: {storageClassName: @}}
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: @, namespace: ns, uid: @, annotations: {pv.kubernetes.io/bind-completed: 'yes'}}, spec: {storageClassName: csi, volumeName: @}}
{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: @}, spec: {attacher: csi.test, nodeName: @, source: {persistentVolumeName: @}}}
{apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: @, namespace: ns}, storageClassName: @, capacity: '9', nodeTopology: {}}
{apiVersion: v1, kind: Pod, metadata: {name: @, namespace: ns, uid: pod-@, labels: {tier: web, app: @}}, spec: {nodeName: @, containers: [{name: c, resources: {requests: {cpu: '1'}}}], volumes: [{name: v, persistentVolumeClaim: {claimName: @}}]}}";

const SHARED: &str = "
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: csi.test}, spec: {storageCapacity: true}}
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: own}, provisioner: csi.test, volumeBindingMode: WaitForFirstConsumer}
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local}, provisioner: rancher.io/local-path, volumeBindingMode: WaitForFirstConsumer}
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: new-csi, namespace: ns}, spec: {storageClassName: own, resources: {requests: {storage: '1'}}}}
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: new-local, namespace: ns}, spec: {storageClassName: local, resources: {requests: {storage: '1'}}}}";

async fn put(store: &Store, lines: &str) {
    for line in lines.trim().lines() {
        let object: Value = caravel_yaml::from_str(line).unwrap();
        FakeExecutor::new(store.clone()).put(&object).await.unwrap();
    }
}

/// Schedules the pending pod with a new scheduler. Returns the number of store entries that were
/// read for that pod, and the scheduler's next action.
fn schedule(snapshot: &Snapshot) -> (u64, &'static str) {
    let mut scheduler = Scheduler::default();
    let now = Instant::now();
    let is_deleted = false;
    for node in snapshot.list(&Node::resource_type().prefix(None)) {
        scheduler.node_changed(node, is_deleted, now);
    }
    let pods = snapshot.list(&Pod::resource_type().prefix(None));
    let (placed, waiting): (Vec<_>, Vec<_>) = pods.partition(|pod| pod.meta.node.is_some());
    for pod in placed {
        scheduler.pod_changed(pod, is_deleted, snapshot, now);
    }
    // `visits` counts the store entries that this thread has read.
    let before = visits();
    scheduler.pod_changed(waiting[0], is_deleted, snapshot, now);
    let step = scheduler.next(snapshot, now + Duration::from_secs(1));
    let work = match step.unwrap().work {
        Work::Bind(_) => "bind",
        Work::ReserveVolumes(_) => "reserve",
        Work::Preempt { .. } => "preempt",
        _ => "other",
    };
    (visits() - before, work)
}

#[tokio::test]
async fn scheduling_reads_no_unrelated_objects() {
    let claim = |name: &str| {
        format!(
            "containers: [], volumes: [{{name: v, persistentVolumeClaim: {{claimName: {name}}}}}]"
        )
    };
    let with_affinity = "containers: [], affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: \
        [{topologyKey: host, labelSelector: {matchLabels: {app: own}}, namespaces: [ns], namespaceSelector: {matchLabels: {team: own}}}]}}";
    let preempts = "priority: 9, nodeSelector: {host: own}, containers: [{name: c, resources: {requests: {cpu: '1'}}}]";
    // Each case has the spec of the pod to schedule, and the expected action. "reserve" means that
    // the scheduler first selects the node for provisioning a volume.
    let cases = [
        ("containers: []".to_owned(), "bind"),
        (with_affinity.to_owned(), "bind"),
        (claim("own"), "bind"),
        (claim("new-csi"), "reserve"),
        (claim("new-local"), "reserve"),
        (preempts.to_owned(), "preempt"),
    ];
    let mut costs = Vec::new();
    for unrelated in [4, 60] {
        let store = Store::memory().await.unwrap();
        put(&store, SHARED).await;
        put(&store, &TENANT.replace('@', "own")).await;
        for number in 0..unrelated {
            // The names sort both before and after `own`.
            let name = format!("{}{number}", ["a", "z"][number % 2]);
            put(&store, &TENANT.replace('@', &name)).await;
        }
        for (spec, expected) in &cases {
            let metadata = "name: new, namespace: ns, uid: new, labels: {tier: web, app: own}";
            put(
                &store,
                &format!(
                    "{{apiVersion: v1, kind: Pod, metadata: {{{metadata}}}, spec: {{{spec}}}}}"
                ),
            )
            .await;
            // The first run builds the indexes.
            schedule(&store.snapshot());
            let (cost, work) = schedule(&store.snapshot());
            assert_eq!(work, *expected, "{spec}");
            costs.push(cost);
        }
    }
    let (with_few_tenants, with_many_tenants) = costs.split_at(cases.len());
    assert_eq!(with_few_tenants, with_many_tenants);
}
