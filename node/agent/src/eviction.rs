//! Ends pods, one at a time, while the machine is short of memory, before the kernel chooses for itself.
//!
//! Follows `pkg/kubelet/eviction`: first those that use more than they requested, then by priority, then by how much more.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Quantity;
use caravel_pod::spec::{CRITICAL, priority};
use caravel_pod::{resources, status};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::events::Kind;
use crate::machine;
use crate::static_pods::is_static;
use crate::world::World;

const EVERY: Duration = Duration::from_secs(10);

struct Candidate {
    uid: String,
    priority: i32,
    /// Bytes.
    used: i64,
    requested: i64,
}

/// Until the daemon ends.
pub(crate) async fn keep(world: Arc<World>, node: Node) {
    let least = world.config.least_memory.of(world.machine.memory);
    loop {
        tokio::select! {
            () = world.shutdown.cancelled() => return,
            () = tokio::time::sleep(EVERY) => {}
        }
        let Some(available) = machine::meminfo("MemAvailable:").filter(|free| *free < least) else {
            continue;
        };
        world.events.node(
            &node,
            Kind::Warning,
            "EvictionThresholdMet",
            "Attempting to reclaim memory",
        );
        if let Some(victim) = first(candidates(&world).await) {
            let kib = |bytes: i64| format!("{}Ki", bytes / 1024);
            let message = format!(
                "The node was low on resource: memory. Threshold quantity: {}, available: {}. The pod was using {}, request is {}.",
                kib(least),
                kib(available),
                kib(victim.used),
                kib(victim.requested)
            );
            world.evicted.send_replace(Some((victim.uid, message)));
        }
    }
}

/// Returns why, once this pod has to go.
pub(crate) async fn until_chosen(world: &World, pod: &Pod) -> String {
    let mut chosen = world.evicted.subscribe();
    loop {
        if let Some((uid, why)) = &*chosen.borrow_and_update()
            && pod.metadata.uid.as_ref() == Some(uid)
        {
            return why.clone();
        }
        // The world holds the sender.
        let _ = chosen.changed().await;
    }
}

async fn candidates(world: &World) -> Vec<Candidate> {
    let mut all = Vec::new();
    for view in world.pods.list() {
        let Some(spec) = view
            .pod
            .spec
            .as_ref()
            .filter(|_| status::is_active(&view.pod))
        else {
            continue;
        };
        let stats = world.runtime.pod_stats(&view.uid).await.unwrap_or_default();
        all.push(Candidate {
            uid: view.uid.clone(),
            priority: priority(spec),
            used: i64::try_from(stats.memory_working_set).unwrap_or(i64::MAX),
            requested: resources::requests(spec)
                .get("memory")
                .map_or(0, Quantity::value),
        });
    }
    all
}

/// Critical and static pods stay, and so do those that would free nothing.
fn first(all: Vec<Candidate>) -> Option<Candidate> {
    let may_go = all
        .into_iter()
        .filter(|one| one.priority < CRITICAL && !is_static(&one.uid) && one.used > 0);
    may_go.min_by_key(|one| {
        (
            one.used <= one.requested,
            one.priority,
            Reverse(one.used - one.requested),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_goes_first() {
        let of_manifest = "0123456789abcdef0123456789abcdef";
        for (pods, expected) in [
            (
                vec![("within", 0, 90, 100), ("above", 5, 2, 1)],
                Some("above"),
            ),
            (vec![("high", 5, 900, 0), ("low", 0, 1, 0)], Some("low")),
            (
                vec![("little", 0, 110, 100), ("much", 0, 50, 0)],
                Some("much"),
            ),
            (
                vec![
                    ("critical", CRITICAL, 9, 0),
                    (of_manifest, 0, 9, 0),
                    ("idle", 0, 0, 0),
                ],
                None,
            ),
        ] {
            let candidate = |(uid, priority, used, requested): (&str, i32, i64, i64)| Candidate {
                uid: uid.to_owned(),
                priority,
                used,
                requested,
            };
            let chosen = first(pods.into_iter().map(candidate).collect());
            assert_eq!(chosen.map(|one| one.uid).as_deref(), expected);
        }
    }
}
