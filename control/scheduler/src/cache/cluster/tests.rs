//! Applies random changes of pods and nodes to the scheduler's cache, and compares the cache with a
//! simple model.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;

// There are few names, so that the changes often hit an existing object.
const NODE_NAMES: i32 = 6;
const POD_NAMES: i32 = 10;

#[test]
fn the_cache_tracks_nodes_and_priorities_and_stores_equal_labels_once() {
    let random = &mut StdRng::seed_from_u64(1);
    let mut cluster = Cluster::default();
    let mut expected_nodes = BTreeSet::new();
    for _ in 0..2000 {
        let node = format!("x{}", random.random_range(0..NODE_NAMES));
        let pod = format!("x{}", random.random_range(0..POD_NAMES));
        let object = json!({
            "metadata": {"name": pod, "namespace": "a", "labels": {"app": "web"}},
            "spec": {"containers": [], "nodeName": node, "priority": random.random_range(0..3)},
        });
        match random.random_range(0..4) {
            0 => cluster.set_pod(PodView::read(&caravel_codec::from_value(&object).unwrap()).info),
            1 => cluster.remove_pod(&ObjectName::new("a", pod)),
            2 => {
                cluster.set_node(
                    &caravel_codec::from_value(&json!({"metadata": {"name": node}})).unwrap(),
                );
                expected_nodes.insert(node);
            }
            _ => {
                cluster.remove_node(&node);
                expected_nodes.remove(&node);
            }
        }
        assert_eq!(
            BTreeSet::from_iter(cluster.nodes().map(|node| node.name.clone())),
            expected_nodes
        );
        // Unlike the method `nodes`, the field also has absent Nodes to which pods are bound.
        for node in cluster.nodes.values() {
            assert_eq!(node.exists, expected_nodes.contains(&node.name));
            assert!(node.exists || !node.pods.is_empty());
            let priorities = BTreeSet::from_iter(node.pods.values().map(|pod| pod.priority));
            assert!(node.pod_count_by_priority.keys().eq(&priorities));
        }
        // All pods have the same labels, so they must share one allocation.
        let copies = BTreeSet::from_iter(
            cluster
                .placed_pods
                .values()
                .map(|pod| Arc::as_ptr(&pod.labels)),
        );
        assert!(copies.len() <= 1);
    }
    assert!(
        size_of::<PodInfo>() <= 304,
        "PodInfo must stay small, because the cache has one for each pod"
    );
}

#[test]
fn removing_a_pod_with_a_huge_request_keeps_the_requests_of_the_others() {
    let mut cluster = Cluster::default();
    for (name, memory) in [("small", "1000"), ("huge", "9223372036854775807")] {
        let container = json!({"name": "c", "resources": {"requests": {"memory": memory}}});
        let object = json!({
            "metadata": {"name": name, "namespace": "a"},
            "spec": {"containers": [container], "nodeName": "n"},
        });
        cluster.set_pod(PodView::read(&caravel_codec::from_value(&object).unwrap()).info);
    }
    cluster.remove_pod(&ObjectName::new("a", "huge"));
    assert_eq!(cluster.nodes["n"].requested.memory, 1000);
}
