//! Checks, after each write in a simulated cluster, the upper bounds on the number of pods: a
//! Deployment's surge, a Job's parallelism, and the namespace's quota. A `Change` is one write, and
//! `Objects` holds all objects.

use std::collections::BTreeMap;

use anyhow::ensure;

use crate::invariants::objects::{Change, Object, Objects, count, number, text};

/// Checks the bounds of Deployments and Jobs.
#[derive(Default)]
pub struct Surge {
    /// For each Deployment's UID, the highest `spec.replicas` since the controller last caught up
    /// with the Deployment's generation. The controller may still be acting on that value.
    highest_replicas: BTreeMap<String, i64>,
}

impl Surge {
    pub fn check(&mut self, objects: &Objects, change: &Change) -> anyhow::Result<()> {
        let object = &change.object;
        let replicas = |object: &Object| number(&object["spec"]["replicas"]);
        if object.kind() == "Deployment" {
            let highest = self
                .highest_replicas
                .entry(object.uid().to_owned())
                .or_default();
            let is_observed =
                object["status"]["observedGeneration"] == object["metadata"]["generation"];
            // The controller has seen the current spec, so earlier values no longer count.
            if is_observed {
                *highest = 0;
            }
            *highest = replicas(object).max(*highest);
        }
        // The bound comes from the written object's owner. An owner that was recreated under the
        // same name does not count.
        let reference = object.owner();
        let owner = objects.get(text(&reference["kind"]), text(&reference["name"]));
        let Some(owner) = owner.filter(|owner| reference["uid"] == owner.uid()) else {
            return Ok(());
        };
        let is_scaled_up = || replicas(object) > change.before.as_ref().map_or(0, replicas);
        let (actual, limit) = match owner.kind() {
            // One of the Deployment's ReplicaSets was scaled up. Together, they may have at most
            // the Deployment's replicas plus `maxSurge`.
            "Deployment" if is_scaled_up() => {
                let sets = objects
                    .list("ReplicaSet")
                    .filter(|set| set.owner() == reference);
                let surge = number(&owner["spec"]["strategy"]["rollingUpdate"]["maxSurge"]);
                (
                    sets.map(replicas).sum(),
                    self.highest_replicas[owner.uid()] + surge,
                )
            }
            // A pod of the Job was created. Terminating pods count towards `parallelism` only if
            // the Job must wait for a pod to fail before it replaces the pod.
            "Job" if change.before.is_none() => {
                let counts_terminating = owner["spec"]["podReplacementPolicy"] == "Failed";
                let pods = objects
                    .pods_of(owner)
                    .filter(|pod| pod.is_active() || (counts_terminating && !pod.is_finished()));
                (count(pods), number(&owner["spec"]["parallelism"]))
            }
            _ => return Ok(()),
        };
        ensure!(
            actual <= limit,
            "{} {} grows to {actual} pods, and may have {limit}",
            owner.kind(),
            owner.name()
        );
        Ok(())
    }
}

/// Checks the namespace's quota.
#[derive(Default)]
pub struct Quota {
    /// The pod limit that the API server must currently enforce. As in Kubernetes, a lower limit
    /// need not apply until the quota controller has copied it to the status.
    enforced: Option<i64>,
}

impl Quota {
    pub fn check(&mut self, objects: &Objects, change: &Change) -> anyhow::Result<()> {
        let object = &change.object;
        match (object.kind(), &change.before, self.enforced) {
            // The quota was updated. A higher limit applies at once, and any other limit applies
            // when it appears in the status.
            ("ResourceQuota", Some(before), _) => {
                let limit = text(&object["spec"]["hard"]["pods"]).parse()?;
                let is_copied_to_status = before["status"]["hard"] != object["status"]["hard"];
                let is_raised = self.enforced.is_some_and(|old| old < limit);
                if is_copied_to_status || is_raised {
                    self.enforced = Some(limit);
                }
            }
            // A pod was created while a limit is in force.
            ("Pod", None, Some(limit)) => {
                let active = count(objects.list("Pod").filter(|pod| pod.is_active()));
                ensure!(
                    active <= limit,
                    "{} is pod {active} under a quota of {limit}",
                    object.name()
                );
            }
            _ => {}
        }
        Ok(())
    }
}
