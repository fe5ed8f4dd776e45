//! Checks that a rollout or a drain never leaves an application fewer ready pods than its update
//! strategy or its PodDisruptionBudget allows.
//!
//! A controller may act on a state that has just changed, so a strict check would fail on correct
//! behavior. When the rollout or drain deletes a ready pod, the check is therefore:
//!
//! ```text
//! ready + excused >= minimum
//! ```
//!
//! - `excused` counts the missing pods that the rollout or drain is not to blame for.
//! - `minimum` is the lowest of the recent minimums, since a controller may still see an old spec.
//!
//! For example, take a minimum of 3 with 4 ready pods. If one pod crashes just as the rollout
//! deletes another, 2 pods are ready and 1 is excused, so the check passes.
//!
//! Both numbers are reset once the application is *at rest*: its statuses are current, and it has
//! not changed for [`REST`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;

use crate::cluster::world::State;
use crate::host::system::now;
use crate::invariants::objects::{Change, Object, Objects, count, number, text};

/// After this long without a change, no controller still acts on an older state.
const REST: Duration = Duration::from_secs(8);

#[derive(Clone, Copy)]
pub enum Disruption {
    Rollout,
    Drain,
}

/// The state of the check for each application.
#[derive(Default)]
pub struct Availability(BTreeMap<String, AppState>);

#[derive(Clone, Copy, Default)]
struct Allowance {
    /// The number of pods that must be ready.
    minimum: i64,
    /// The number of missing pods that count as ready, because this disruption did not cause them.
    excused: i64,
}

#[derive(Default)]
struct AppState {
    allowance: Allowance,
    /// This is `None` while the application's statuses are not current.
    next_rest: Option<NextRest>,
}

/// The time at which an application will be at rest unless it changes first, and its allowance from
/// then on.
#[derive(Clone, Copy)]
struct NextRest {
    at: Duration,
    allowance: Allowance,
}

impl Availability {
    /// Updates the allowance of the application that `change` belongs to. If `disruption` has just
    /// deleted a ready pod, also checks that enough pods remain.
    pub fn check(
        &mut self,
        disruption: Disruption,
        state: &State,
        change: &Change,
    ) -> anyhow::Result<()> {
        let (objects, app) = (&state.objects, change.object.app());
        // Check for rest only when a Lease is written. Such a write proves that the cluster has a
        // quorum, without which the controllers cannot catch up.
        if change.object.kind() == "Lease" {
            self.renew_allowances_at_rest();
        }
        // `app` is the object's label of that name. Objects without it belong to no application.
        if app.is_empty() {
            return Ok(());
        }
        let app_state = self.0.entry(app.to_owned()).or_default();
        let ready = count_ready(objects, app);
        let minimum = disruption.minimum(objects, app);
        // Each write to one of the application's objects restarts the wait for rest. If no further
        // write follows, the current minimum and the pods missing now become the new allowance.
        let excused = (minimum - ready).max(0);
        app_state.next_rest = statuses_are_current(objects, app).then(|| NextRest {
            at: now() + REST,
            allowance: Allowance { minimum, excused },
        });
        // Until then, a controller may still act on an older spec, so the lowest minimum applies.
        let allowance = &mut app_state.allowance;
        allowance.minimum = allowance.minimum.min(minimum);
        if !stops_serving(change) {
            return Ok(());
        }
        let pod = &change.object;
        let is_disrupted = pod.is_terminating() && disruption.has_deleted(state, pod);
        if !is_disrupted {
            // The pod was lost to another cause, such as a crash.
            allowance.excused += 1;
            return Ok(());
        }
        // A scale-down need not keep the minimum, so all pods that are missing now are excused.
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

    fn renew_allowances_at_rest(&mut self) {
        for app_state in self.0.values_mut() {
            if let Some(rest) = app_state.next_rest
                && rest.at <= now()
            {
                app_state.allowance = rest.allowance;
                app_state.next_rest = None;
            }
        }
    }
}

/// Whether a pod stops *serving*, which means being ready and neither terminating nor finished.
fn stops_serving(change: &Change) -> bool {
    let was_serving = change.before.as_ref().is_some_and(Object::is_serving);
    let is_still_serving = change.object.is_serving() && !change.is_deletion;
    was_serving && !is_still_serving
}

impl Disruption {
    /// The number of ready pods that this disruption must leave to `app`, by the current spec.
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
            // The object is a PodDisruptionBudget.
            _ => number(&spec["minAvailable"]),
        }
    }

    /// Whether this kind of disruption is what deleted `pod`.
    fn has_deleted(self, state: &State, pod: &Object) -> bool {
        let is_evicted = pod.condition("DisruptionTarget")["reason"] == "EvictionByEvictionAPI";
        match (self, state.deleters.get(pod.uid())) {
            // This matches the ReplicaSet, StatefulSet and DaemonSet controllers.
            (Self::Rollout, Some(deleter)) => !is_evicted && deleter.ends_with("set-controller"),
            // `deleters` records only controllers' and users' direct deletions, and no evictions.
            (Self::Drain, None) => is_evicted,
            _ => false,
        }
    }
}

/// Counts an application's ready pods. A DaemonSet counts at most once per node, because a surge
/// pod on one node does not make up for a missing pod on another.
fn count_ready(objects: &Objects, app: &str) -> i64 {
    let counted_by = match objects.get("DaemonSet", app) {
        Some(_) => Object::node,
        None => Object::name,
    };
    let distinct: BTreeSet<_> = objects.serving(app).map(counted_by).collect();
    count(distinct.iter())
}

/// Whether `pod` is deleted by the scale-down of a `Parallel` StatefulSet, which is not a rollout.
/// As in Kubernetes, such a scale-down deletes a surplus pod even if it is the only ready one.
fn is_scaled_away(objects: &Objects, pod: &Object) -> bool {
    let ordinal = text(&pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"]).parse::<i64>();
    objects.get("StatefulSet", pod.app()).is_some_and(|set| {
        set["spec"]["podManagementPolicy"] == "Parallel"
            && ordinal.is_ok_and(|ordinal| ordinal >= number(&set["spec"]["replicas"]))
    })
}

/// Whether the controllers have caught up with the application's pods. Injected write failures can
/// delay that for any length of time.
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
