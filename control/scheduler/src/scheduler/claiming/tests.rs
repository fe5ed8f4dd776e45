//! Tests that a DRA device is never given to two pods. There is one device, and two pods `a` and
//! `b`, each with a ResourceClaim that is named like the pod. Each test controls when the write of
//! an allocation finishes, and when the watch reports that write.

use caravel_controllers::fake::FakeExecutor;
use caravel_store::Store;
use serde_json::{Value, json};

use super::*;
use crate::engine::step::{Outcome, Step};

/// The values of the argument that tells the scheduler whether an object was deleted.
const DELETED: bool = true;
const NOT_DELETED: bool = false;

struct Fixture {
    store: Store,
    scheduler: Scheduler,
    now: Instant,
}

impl Fixture {
    /// Sets up the cluster, and lets the scheduler choose the device for `a`. Returns that pod, and
    /// its `Grants`, the allocation that is yet to be written.
    async fn new() -> (Fixture, StoredPod, Grants) {
        let mut fixture = Fixture {
            store: Store::memory().await.unwrap(),
            scheduler: Scheduler::default(),
            now: Instant::now(),
        };
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}, "status": {"allocatable": {"pods": "9"}}});
        let node = fixture.put(node).await;
        fixture
            .scheduler
            .node_changed(&node, NOT_DELETED, fixture.now);
        let slice = json!({"driver": "d", "nodeName": "n", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}, "devices": [{"name": "only"}]});
        for (kind, spec) in [("DeviceClass", json!({})), ("ResourceSlice", slice)] {
            let entry = fixture.put(json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": "x"}, "spec": spec})).await;
            fixture.deliver_event(&entry);
        }
        for name in ["a", "b"] {
            let entry = fixture.put(claim(name, None)).await;
            fixture.deliver_event(&entry);
            let spec = json!({"containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": name}]});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "ns", "uid": format!("pod-{name}")}, "spec": spec});
            let pod = fixture.put(pod).await;
            fixture.scheduler.pod_changed(
                &pod,
                NOT_DELETED,
                &fixture.store.snapshot(),
                fixture.now,
            );
        }
        let Some(Step {
            pod,
            work: Work::AllocateDevices(grants),
        }) = fixture
            .scheduler
            .next(&fixture.store.snapshot(), fixture.now)
        else {
            panic!("the first pod gets the device");
        };
        assert_eq!(fixture.steps(), "b waits");
        (fixture, pod, grants)
    }

    async fn put(&self, object: Value) -> Arc<Entry> {
        let revision = FakeExecutor::new(self.store.clone())
            .put(&object)
            .await
            .unwrap();
        let snapshot = self.store.snapshot();
        let mut all = snapshot.list(&caravel_api::KeyRange::all());
        all.find(|entry| entry.revision == revision)
            .unwrap()
            .clone()
    }

    /// Passes a watch event about `entry` to the scheduler.
    fn deliver_event(&mut self, entry: &Arc<Entry>) {
        self.scheduler
            .devices_changed(entry, NOT_DELETED, &self.store.snapshot(), self.now);
    }

    /// Tells the scheduler the result of writing the pod's allocation.
    fn finish_write(&mut self, pod: &StoredPod, allocation_outcome: AllocationOutcome) {
        self.scheduler.process_outcome(
            pod,
            Outcome::DevicesAllocated(allocation_outcome),
            &self.store.snapshot(),
            self.now,
        );
    }

    /// Returns what the scheduler does next for each pod. It first advances the clock by over five
    /// minutes, after which every unschedulable pod is retried.
    fn steps(&mut self) -> String {
        self.now += Duration::from_secs(400);
        self.scheduler.flush(self.now);
        let steps = std::iter::from_fn(|| self.scheduler.next(&self.store.snapshot(), self.now));
        let lines = steps.map(|Step { pod, work }| {
            let verb = match work {
                Work::AllocateDevices(_) => "claims",
                Work::Bind(_) => "binds",
                _ => "waits",
            };
            format!("{} {verb}", pod.name().name)
        });
        lines.collect::<Vec<_>>().join(", ")
    }
}

/// The ResourceClaim of the pod `name`. With `grants`, it is allocated and reserved for that pod.
fn claim(name: &str, grants: Option<&Grants>) -> Value {
    let reserved = json!([{"resource": "pods", "name": name, "uid": format!("pod-{name}")}]);
    let status = grants.map_or(
        json!({}),
        |grants| json!({"allocation": grants.claims[0].allocation, "reservedFor": reserved}),
    );
    json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "x"}}]}}, "status": status})
}

#[tokio::test]
async fn a_device_is_held_until_the_watch_shows_its_allocation() {
    let (mut fixture, pod, grants) = Fixture::new().await;
    let written = fixture.put(claim("a", Some(&grants))).await;
    // The result lists the names of the pod's claims.
    let result = Ok(["a".to_owned()].into());
    fixture.finish_write(
        &pod,
        AllocationOutcome {
            grants,
            revision: written.revision,
            result,
        },
    );
    assert_eq!(fixture.steps(), "a binds, b waits");
    fixture.deliver_event(&written);
    assert_eq!(fixture.steps(), "b waits");
    let deallocated = fixture.put(claim("a", None)).await;
    fixture.deliver_event(&deallocated);
    assert_eq!(fixture.steps(), "b claims");
}

#[tokio::test]
async fn a_deleted_pod_holds_its_device_until_the_write_has_failed() {
    let (mut fixture, pod, grants) = Fixture::new().await;
    let snapshot = fixture.store.snapshot();
    fixture.scheduler.pod_changed(
        &snapshot.by_uid("pod-a").unwrap(),
        DELETED,
        &snapshot,
        fixture.now,
    );
    assert_eq!(fixture.steps(), "b waits");
    fixture.finish_write(
        &pod,
        AllocationOutcome {
            grants,
            revision: Revision(0),
            result: Err("refused".to_owned()),
        },
    );
    assert_eq!(fixture.steps(), "b claims");
}

#[tokio::test]
async fn the_next_write_depends_on_the_stored_claim() {
    let (_, pod, grants) = Fixture::new().await;
    let mut other = claim("a", Some(&grants))["status"].clone();
    other["allocation"]["devices"]["results"][0]["device"] = "other".into();
    let allocated = json!({"allocation": grants.claims[0].allocation});
    // Each case is the stored claim's metadata and status, and a part of the expected result.
    // `update` adds the finalizer, `status` writes the allocation or the reservation, and `done`
    // means that no write is needed. The last two results are errors.
    for (metadata, status, expected) in [
        (json!({"uid": "a"}), json!({}), "update"),
        (
            json!({"uid": "a", "finalizers": [claims::FINALIZER]}),
            json!({}),
            "status",
        ),
        (json!({"uid": "a"}), allocated, "status"),
        (
            json!({"uid": "a"}),
            claim("a", Some(&grants))["status"].clone(),
            "done",
        ),
        (json!({"uid": "a"}), other, "allocated elsewhere"),
        (json!({"uid": "new"}), json!({}), "deleted"),
    ] {
        let stored =
            serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap();
        let got = match grants.claims[0].next_write(&stored, &pod.decode()) {
            Ok(Some(action)) => action.to_string(),
            Ok(None) => "done".to_owned(),
            Err(why) => why,
        };
        assert!(got.contains(expected), "{got}, not {expected}");
    }
}
