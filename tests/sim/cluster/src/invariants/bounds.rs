//! Checks, after each write in a simulated cluster, the upper bounds on the number of pods: a
//! Deployment's surge, a Job's parallelism, and the namespace's quota. A `Change` is one write, and
//! `Objects` holds all objects.

use std::collections::BTreeMap;

use anyhow::ensure;

use crate::invariants::objects::{Change, Object, Objects, count, number, text};

/// For each Deployment's UID, the highest `spec.replicas` since the controller last caught up with
/// the Deployment's generation. The controller may still be acting on that older, higher value.
#[derive(Default)]
pub struct Surge(BTreeMap<String, i64>);

impl Surge {
    pub fn check(&mut self, objects: &Objects, change: &Change) -> anyhow::Result<()> {
        let object = &change.object;
        let replicas = |object: &Object| number(&object["spec"]["replicas"]);
        if object.kind() == "Deployment" {
            let most = self.0.entry(object.uid().to_owned()).or_default();
            let is_observed =
                object["status"]["observedGeneration"] == object["metadata"]["generation"];
            *most = replicas(object).max(if is_observed { 0 } else { *most });
        }
        let reference = object.owner();
        let owner = objects.get(text(&reference["kind"]), text(&reference["name"]));
        let Some(owner) = owner.filter(|owner| reference["uid"] == owner.uid()) else {
            return Ok(());
        };
        let (actual, limit) = match owner.kind() {
            // One of the Deployment's ReplicaSets was scaled up.
            "Deployment" if replicas(object) > change.before.as_ref().map_or(0, replicas) => {
                let sets = objects
                    .list("ReplicaSet")
                    .filter(|set| set.owner() == reference);
                let surge = number(&owner["spec"]["strategy"]["rollingUpdate"]["maxSurge"]);
                (sets.map(replicas).sum(), self.0[owner.uid()] + surge)
            }
            // A pod of the Job was created.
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

/// The ResourceQuota's pod limit that the API server must currently enforce. As in Kubernetes, a
/// lower limit need not apply until the quota controller has copied it to the status.
#[derive(Default)]
pub struct Quota(Option<i64>);

impl Quota {
    pub fn check(&mut self, objects: &Objects, change: &Change) -> anyhow::Result<()> {
        let object = &change.object;
        match (object.kind(), &change.before, self.0) {
            ("ResourceQuota", Some(before), _) => {
                let limit = text(&object["spec"]["hard"]["pods"]).parse()?;
                if before["status"]["hard"] != object["status"]["hard"]
                    || self.0.is_some_and(|old| old < limit)
                {
                    self.0 = Some(limit);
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
