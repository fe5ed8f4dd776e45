//! One device and two pods, with the writes and the watch under the test's control.

use caravel_controllers::fake::FakeExecutor;
use caravel_store::Store;
use serde_json::{Value, json};

use super::*;
use crate::engine::step::{Outcome, Step};

struct Rig {
    store: Store,
    scheduler: Scheduler,
    now: Instant,
}

impl Rig {
    /// The first pod has been given the device.
    async fn new() -> (Rig, HeldPod, Grants) {
        let mut rig = Rig {
            store: Store::memory().await.unwrap(),
            scheduler: Scheduler::default(),
            now: Instant::now(),
        };
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}, "status": {"allocatable": {"pods": "9"}}});
        let node = rig.put(node).await;
        rig.scheduler.node_changed(&node, false, rig.now);
        let slice = json!({"driver": "d", "nodeName": "n", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}, "devices": [{"name": "only"}]});
        for (kind, spec) in [("DeviceClass", json!({})), ("ResourceSlice", slice)] {
            let entry = rig.put(json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": "x"}, "spec": spec})).await;
            rig.watch(&entry);
        }
        for name in ["a", "b"] {
            let entry = rig.put(claim(name, None)).await;
            rig.watch(&entry);
            let spec = json!({"containers": [], "resourceClaims": [{"name": "c", "resourceClaimName": name}]});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "ns", "uid": format!("pod-{name}")}, "spec": spec});
            let pod = rig.put(pod).await;
            rig.scheduler
                .pod_changed(&pod, false, &rig.store.snapshot(), rig.now);
        }
        let Some(Step {
            pod,
            work: Work::Claim(grants),
        }) = rig.scheduler.next(&rig.store.snapshot(), rig.now)
        else {
            panic!("the first pod gets the device");
        };
        assert_eq!(rig.steps(), "b waits");
        (rig, pod, grants)
    }

    async fn put(&self, object: Value) -> Arc<Entry> {
        let revision = FakeExecutor::new(self.store.clone())
            .put(&object)
            .await
            .unwrap();
        let snapshot = self.store.snapshot();
        let mut all = snapshot.list(&caravel_api::KeyRange::all());
        all.find(|it| it.revision == revision).unwrap().clone()
    }

    fn watch(&mut self, entry: &Arc<Entry>) {
        self.scheduler
            .devices_changed(entry, false, &self.store.snapshot(), self.now);
    }

    fn end(&mut self, pod: &HeldPod, claimed: Claimed) {
        self.scheduler.ended(
            pod,
            Outcome::Claimed(claimed),
            &self.store.snapshot(),
            self.now,
        );
    }

    /// After five minutes even a parked pod is tried again.
    fn steps(&mut self) -> String {
        self.now += Duration::from_secs(400);
        self.scheduler.flush(self.now);
        let steps = std::iter::from_fn(|| self.scheduler.next(&self.store.snapshot(), self.now));
        let lines = steps.map(|Step { pod, work }| {
            let verb = match work {
                Work::Claim(_) => "claims",
                Work::Bind(_) => "binds",
                _ => "waits",
            };
            format!("{} {verb}", pod.name().name)
        });
        lines.collect::<Vec<_>>().join(", ")
    }
}

fn claim(name: &str, grants: Option<&Grants>) -> Value {
    let reserved = json!([{"resource": "pods", "name": name, "uid": format!("pod-{name}")}]);
    let status = grants.map_or(
        json!({}),
        |it| json!({"allocation": it.claims[0].allocation, "reservedFor": reserved}),
    );
    json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "x"}}]}}, "status": status})
}

#[tokio::test]
async fn a_device_is_held_until_the_watch_shows_its_allocation() {
    let (mut rig, pod, grants) = Rig::new().await;
    let written = rig.put(claim("a", Some(&grants))).await;
    let result = Ok(["a".to_owned()].into());
    rig.end(
        &pod,
        Claimed {
            grants,
            revision: written.revision,
            result,
        },
    );
    assert_eq!(rig.steps(), "a binds, b waits");
    rig.watch(&written);
    assert_eq!(rig.steps(), "b waits");
    let deallocated = rig.put(claim("a", None)).await;
    rig.watch(&deallocated);
    assert_eq!(rig.steps(), "b claims");
}

#[tokio::test]
async fn a_deleted_pod_holds_its_device_until_the_write_has_failed() {
    let (mut rig, pod, grants) = Rig::new().await;
    let snapshot = rig.store.snapshot();
    rig.scheduler
        .pod_changed(&snapshot.by_uid("pod-a").unwrap(), true, &snapshot, rig.now);
    assert_eq!(rig.steps(), "b waits");
    rig.end(
        &pod,
        Claimed {
            grants,
            revision: Revision(0),
            result: Err("refused".to_owned()),
        },
    );
    assert_eq!(rig.steps(), "b claims");
}

#[tokio::test]
async fn each_write_is_decided_on_the_stored_claim() {
    let (_, pod, grants) = Rig::new().await;
    let mut other = claim("a", Some(&grants))["status"].clone();
    other["allocation"]["devices"]["results"][0]["device"] = "other".into();
    let allocated = json!({"allocation": grants.claims[0].allocation});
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
        let got = grants.claims[0].next_write(&stored, &pod.decode());
        let got = got.map_or_else(
            |why| why,
            |it| it.map_or("done".to_owned(), |it| it.to_string()),
        );
        assert!(got.contains(expected), "{got}, not {expected}");
    }
}
