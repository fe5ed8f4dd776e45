//! The node's heartbeat: a Lease in kube-node-lease, renewed every 10 s. All that an idle node sends.
//!
//! Follows pkg/kubelet's use of component-helpers/apimachinery/lease.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::time;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};

use crate::sources::api::code;
use crate::world::World;

const NAMESPACE: &str = "kube-node-lease";
/// Seconds after which the node counts as gone.
const DURATION: i32 = 40;
/// After a first failure; doubled with each further one.
const AGAIN: Duration = Duration::from_millis(200);
/// The longest pause between failures: several of them must fit into the time after which the node counts as gone.
const MOST: Duration = Duration::from_secs(7);

pub(crate) async fn keep(world: Arc<World>) {
    let (mut failures, mut period) = (0, world.config.lease_renew);
    loop {
        failures = match renew(&world).await {
            Ok(lease) => {
                // The servers shorten the Lease where they wait less long.
                let seconds = lease
                    .spec
                    .and_then(|spec| spec.lease_duration_seconds)
                    .unwrap_or(DURATION);
                period = world
                    .config
                    .lease_renew
                    .min(Duration::from_secs(seconds.max(1).unsigned_abs().into()) / 4);
                0
            }
            Err(error) => {
                tracing::warn!(%error, "lease not renewed");
                failures + 1
            }
        };
        world
            .heartbeat
            .lock()
            .record(failures == 0, std::time::Instant::now());
        let pause = pause(period, failures);
        tokio::select! {
            () = world.shutdown.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Until the next renewal, after so many failures in a row.
fn pause(period: Duration, failures: u32) -> Duration {
    match failures {
        0 => period,
        _ => AGAIN
            .saturating_mul(1 << (failures - 1).min(8))
            .min(MOST)
            .min(period),
    }
}

async fn renew(world: &World) -> kube::Result<Lease> {
    let leases = world.api.namespaced::<Lease>(NAMESPACE);
    let name = &world.config.name;
    let now = time::micro_time(time::now_micro());
    let patch = serde_json::json!({"spec": {"holderIdentity": name, "leaseDurationSeconds": DURATION, "renewTime": now}});
    match world
        .api
        .heartbeat(leases.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
        .await
    {
        Err(error) if code(&error) == Some(404) => {
            // Of the Node as it is now: with one that was deleted its Lease goes, too.
            let nodes = caravel_client::Api::<Node>::all(world.api.client());
            let Some(node) = world.api.heartbeat(nodes.get_opt(name)).await? else {
                return Ok(Lease::default());
            };
            let owner = OwnerReference {
                api_version: "v1".into(),
                kind: "Node".into(),
                name: name.clone(),
                uid: node.metadata.uid.unwrap_or_default(),
                ..OwnerReference::default()
            };
            let lease = Lease {
                metadata: ObjectMeta {
                    name: Some(name.clone()),
                    namespace: Some(NAMESPACE.into()),
                    owner_references: Some(vec![owner]),
                    ..ObjectMeta::default()
                },
                spec: Some(LeaseSpec {
                    holder_identity: Some(name.clone()),
                    lease_duration_seconds: Some(DURATION),
                    renew_time: Some(now),
                    ..LeaseSpec::default()
                }),
            };
            world
                .api
                .heartbeat(leases.create(&PostParams::default(), &lease))
                .await
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_tried_again_long_before_the_node_counts_as_gone() {
        let period = Duration::from_secs(10);
        for (failures, expected) in [
            (0, 10_000),
            (1, 200),
            (2, 400),
            (6, 6_400),
            (7, 7_000),
            (u32::MAX, 7_000),
        ] {
            let expected = Duration::from_millis(expected);
            assert_eq!(pause(period, failures), expected, "{failures}");
        }
        assert_eq!(pause(Duration::from_secs(1), 9), Duration::from_secs(1));
    }
}
