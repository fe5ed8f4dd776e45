//! Checks that a Job's status counts each pod once. The status must never count more pods than have
//! finished. Once the Job is complete, the status must not count fewer either.

use std::collections::BTreeMap;

use anyhow::ensure;

use crate::invariants::objects::{Change, Object, count, items, number, text};

/// The pods of each Job, by the Job's UID and then by the pod's UID. The copy of each pod is the
/// last one that still had the job-tracking finalizer.
#[derive(Default)]
pub struct Jobs(BTreeMap<String, BTreeMap<String, Object>>);

impl Jobs {
    pub fn check(&mut self, change: &Change) -> anyhow::Result<()> {
        let object = &change.object;
        let mut finalizers = items(&object["metadata"]["finalizers"]);
        if finalizers.any(|finalizer| finalizer == "batch.kubernetes.io/job-tracking") {
            let pods = self.0.entry(text(&object.owner()["uid"]).to_owned());
            pods.or_default()
                .insert(object.uid().to_owned(), object.clone());
        }
        if object.kind() != "Job" {
            return Ok(());
        }
        let pods = self.0.entry(object.uid().to_owned()).or_default();
        let count_pods =
            |test: &dyn Fn(&Object) -> bool| count(pods.values().filter(|pod| test(pod)));
        let (name, status) = (object.name(), &object["status"]);
        let (succeeded, failed) = (number(&status["succeeded"]), number(&status["failed"]));

        let successes = count_pods(&|pod| pod.phase() == "Succeeded");
        ensure!(
            succeeded <= successes,
            "{name} counts {succeeded} successes, but had {successes}"
        );
        // A Job that has failed counts its active pods as failures.
        let ended =
            count_pods(&|pod| !pod.is_active() || object.is_condition_true("FailureTarget"));
        ensure!(
            succeeded + failed <= ended,
            "{name} counts {succeeded} successes and {failed} failures of {ended} pods"
        );
        if object.is_condition_true("Complete") && !object.is_terminating() {
            for (phase, counted) in [("Succeeded", succeeded), ("Failed", failed)] {
                // A pod that was deleted or disrupted may not have been counted with its final
                // phase.
                let certain = count_pods(&|pod| {
                    pod.phase() == phase
                        && !pod.is_terminating()
                        && !pod.is_condition_true("DisruptionTarget")
                });
                ensure!(
                    counted >= certain,
                    "{name} counts {counted} of {certain} pods that {phase}"
                );
            }
            let completions = number(&object["spec"]["completions"]);
            ensure!(
                succeeded >= completions,
                "{name} is complete with {succeeded} of {completions}"
            );
        }
        Ok(())
    }
}
