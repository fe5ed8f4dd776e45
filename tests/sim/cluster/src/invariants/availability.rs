//! A rollout or a drain never leaves fewer ready pods than its strategy or its budget allows.
//!
//! A controller may act on a state that has just changed. So the check goes by the lowest minimum since the application was last
//! at rest, and excuses the pods that were missing then or were lost to other causes since.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;

use crate::host::system::now;
use crate::objects::{Change, Object, Objects, count, number, text};
use crate::world::State;

/// After this long without a change, no decision is still in flight.
const REST: Duration = Duration::from_secs(8);

#[derive(Clone, Copy)]
pub enum Disruption {
    Rollout,
    Drain,
}

#[derive(Default)]
pub struct Availability(BTreeMap<String, Ledger>);

#[derive(Clone, Copy, Default)]
struct Allowance {
    minimum: i64,
    excused: i64,
}

#[derive(Default)]
struct Ledger {
    allowance: Allowance,
    /// The allowance that applies from this time on, unless the application changes first.
    at_rest: Option<(Duration, Allowance)>,
}

impl Availability {
    pub fn check(
        &mut self,
        disruption: Disruption,
        state: &State,
        change: &Change,
    ) -> anyhow::Result<()> {
        let (objects, app) = (&state.objects, change.object.app());
        // A heartbeat shows that writes are committed, so time without a quorum does not count as rest.
        if change.object.kind() == "Lease" {
            for ledger in self.0.values_mut() {
                if let Some((_, allowance)) = ledger.at_rest.take_if(|(since, _)| *since <= now()) {
                    ledger.allowance = allowance;
                }
            }
        }
        if app.is_empty() {
            return Ok(());
        }
        let ledger = self.0.entry(app.to_owned()).or_default();
        let (ready, minimum) = (ready(objects, app), disruption.minimum(objects, app));
        let excused = (minimum - ready).max(0);
        ledger.at_rest = statuses_are_current(objects, app)
            .then(|| (now() + REST, Allowance { minimum, excused }));
        let allowance = &mut ledger.allowance;
        allowance.minimum = allowance.minimum.min(minimum);

        let pod = &change.object;
        let was_serving = change.before.as_ref().is_some_and(Object::is_serving);
        if !was_serving || (pod.is_serving() && !change.is_deletion) {
            return Ok(());
        }
        if !pod.is_terminating() || !disruption.deleted(state, pod) {
            allowance.excused += 1;
            return Ok(());
        }
        if matches!(disruption, Disruption::Rollout) && is_scaled_away(objects, pod) {
            allowance.excused = allowance.excused.max(allowance.minimum - ready);
        }
        let Allowance { minimum, excused } = *allowance;
        ensure!(
            ready + excused >= minimum,
            "deleting {} leaves {ready} ready pods; {minimum} are required, and {excused} are missing for other reasons",
            pod.name()
        );
        Ok(())
    }
}

impl Disruption {
    fn minimum(self, objects: &Objects, app: &str) -> i64 {
        let kinds: &[&str] = match self {
            Self::Rollout => &["Deployment", "StatefulSet", "DaemonSet"],
            Self::Drain => &["PodDisruptionBudget"],
        };
        let Some(object) = kinds.iter().find_map(|kind| objects.get(kind, app)) else {
            return 0;
        };
        let spec = &object["spec"];
        let unavailable =
            |strategy: &str| number(&spec[strategy]["rollingUpdate"]["maxUnavailable"]);
        match object.kind() {
            "Deployment" if spec["strategy"]["type"] == "Recreate" => 0,
            "Deployment" => number(&spec["replicas"]) - unavailable("strategy"),
            "StatefulSet" => number(&spec["replicas"]) - 1,
            "DaemonSet" => {
                let untainted = objects
                    .list("Node")
                    .filter(|node| node["spec"]["taints"][0].is_null());
                count(untainted) - unavailable("updateStrategy")
            }
            _ => number(&spec["minAvailable"]),
        }
    }

    fn deleted(self, state: &State, pod: &Object) -> bool {
        let is_evicted = pod.condition("DisruptionTarget")["reason"] == "EvictionByEvictionAPI";
        match (self, state.deleters.get(pod.uid())) {
            (Self::Rollout, Some(deleter)) => !is_evicted && deleter.ends_with("set-controller"),
            (Self::Drain, None) => is_evicted,
            _ => false,
        }
    }
}

/// A DaemonSet counts once on each node, since a surge pod does not replace the pod of another node.
fn ready(objects: &Objects, app: &str) -> i64 {
    let place = match objects.get("DaemonSet", app) {
        Some(_) => Object::node,
        None => Object::name,
    };
    let places: BTreeSet<_> = objects.serving(app).map(place).collect();
    count(places.iter())
}

/// As upstream, a `Parallel` StatefulSet deletes a surplus ordinal even if it is the only ready pod. That is no rollout.
fn is_scaled_away(objects: &Objects, pod: &Object) -> bool {
    let ordinal = text(&pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"]).parse::<i64>();
    objects.get("StatefulSet", pod.app()).is_some_and(|set| {
        set["spec"]["podManagementPolicy"] == "Parallel"
            && ordinal.is_ok_and(|ordinal| ordinal >= number(&set["spec"]["replicas"]))
    })
}

/// Whether the controllers have caught up. A refused write can delay that for any time.
fn statuses_are_current(objects: &Objects, app: &str) -> bool {
    let is_observed = |object: &Object| {
        object["status"]["observedGeneration"] == object["metadata"]["generation"]
    };
    let set_is_current = |set: &Object| {
        let active = count(objects.pods_of(set).filter(|pod| pod.is_active()));
        let ready = count(objects.pods_of(set).filter(|pod| pod.is_serving()));
        active <= number(&set["spec"]["replicas"])
            && ready == number(&set["status"]["readyReplicas"])
    };
    let budget_is_current =
        |budget: &Object| budget["status"]["currentHealthy"] == count(objects.serving(app));
    objects.of_app("ReplicaSet", app).all(set_is_current)
        && objects.get("Deployment", app).is_none_or(is_observed)
        && objects
            .get("PodDisruptionBudget", app)
            .is_none_or(budget_is_current)
}
