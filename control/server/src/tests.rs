//! The real API, controllers and scheduler with simulated nodes, under faults chosen by a seed.
//!
//! The seed fixes the faults, not the order in which tasks run. `CARAVEL_SEEDS=100` plays more of them.
mod cluster;
mod datastore;
mod faulty_executor;
mod nodes;
mod overload;
mod workloads;

use cluster::Cluster;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::Node;
use nodes::{NODES, Nodes};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use std::time::Duration;

const STEPS_WITH_FAULTS: u32 = 120;
/// Far more than any seed needs: it only ends a run that never converges.
const STEPS_TO_CONVERGE: u32 = 4000;
const STEP: Duration = Duration::from_millis(30);

async fn disturb(cluster: &mut Cluster, nodes: &mut Nodes, random: &mut StdRng) {
    let node = NODES[random.random_range(0..NODES.len())];
    let rollout = json!({ "spec": { "template": { "metadata": { "annotations": { "version": random.random::<u8>().to_string() } } } } });
    match random.random_range(0..20) {
        0 => cluster.merge::<Deployment>("web", "", rollout).await,
        1 => cluster.merge::<StatefulSet>("db", "", rollout).await,
        2 => cluster.merge::<DaemonSet>("agent", "", rollout).await,
        3 | 4 => cluster.restart_controllers().await,
        5 => {
            nodes.silent.insert(node);
            let taints = json!([{ "key": workloads::FAILED, "effect": "NoExecute" }]);
            cluster
                .merge::<Node>(node, "", json!({ "spec": { "taints": taints } }))
                .await;
        }
        6..=9 => nodes.heal(cluster, node).await,
        _ => {}
    }
}

async fn play(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(seed).await;
    let mut nodes = Nodes::register(&cluster).await;
    workloads::create(&cluster).await;
    for _ in 0..STEPS_WITH_FAULTS {
        disturb(&mut cluster, &mut nodes, &mut random).await;
        nodes.step(&cluster).await;
        tokio::time::sleep(STEP).await;
    }
    cluster.executor.heal();
    for node in NODES {
        nodes.heal(&cluster, node).await;
    }
    let mut steps = 0;
    while let Some(what) = workloads::unsettled(&cluster.store.snapshot()) {
        steps += 1;
        assert!(
            steps < STEPS_TO_CONVERGE,
            "seed {seed} does not converge: {what}"
        );
        nodes.step(&cluster).await;
        tokio::time::sleep(STEP).await;
    }
    assert_eq!(cluster.executor.violation(), None, "seed {seed}");
    assert_eq!(nodes.completed, workloads::COMPLETIONS, "seed {seed}");
    cluster.stop().await;
}

#[tokio::test]
async fn workloads_keep_their_bounds_and_converge() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        Box::pin(play(seed)).await;
    }
}
