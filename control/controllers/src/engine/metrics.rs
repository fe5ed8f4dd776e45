//! Exports the stable metrics of kube-controller-manager. A reconcile has no side effects and only
//! returns the actions (writes) to apply, so the metrics are derived from those actions and their
//! results.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use caravel_api::{ApiError, ObjectName, clock};
use caravel_exporter::prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec};
use caravel_exporter::{Families, NO_LABELS, doubling};
use caravel_store::{Epoch, Snapshot, Store};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;

use crate::engine::progress::Progress;
use crate::engine::writes::action::{Action, Batching};
use crate::engine::writes::executor::{Applied, Executor};

/// Limits the values of the `zone` label, since nodes choose their own zones. Evictions in further zones are counted
/// with an empty label.
const MAX_ZONES: usize = 256;

#[derive(Debug)]
pub struct Metrics {
    pub families: Families,
    pub progress: Arc<Progress>,
    job_syncs: IntCounterVec,
    job_sync_duration: HistogramVec,
    jobs_finished: IntCounterVec,
    job_pods_finished: IntCounterVec,
    creation_skew: Histogram,
    evictions: IntCounterVec,
    zones: Mutex<BTreeSet<String>>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut families = Families::default();
        let sync = &["completion_mode", "action", "result"];
        let evictions = families.counter(
            "node_collector_evictions_total",
            "Unhealthy nodes that were tainted to evict their pods.",
            &["zone"],
        );
        // Export the counter before the first eviction.
        evictions.with_label_values(&[""]).inc_by(0);
        Self {
            job_syncs: families.counter(
                "job_controller_job_syncs_total",
                "Reconciles of unfinished Jobs.",
                sync,
            ),
            job_sync_duration: families.histogram(
                "job_controller_job_sync_duration_seconds",
                "Duration of a Job's reconcile, with its writes.",
                sync,
                &doubling(0.004, 15),
            ),
            jobs_finished: families.counter(
                "job_controller_jobs_finished_total",
                "Jobs that completed or failed.",
                &["completion_mode", "result", "reason"],
            ),
            job_pods_finished: families.counter(
                "job_controller_job_pods_finished_total",
                "Finished pods that were counted in a Job's status.",
                &["completion_mode", "result"],
            ),
            creation_skew: families
                .histogram(
                    "cronjob_controller_job_creation_skew_duration_seconds",
                    "Delay from a CronJob's scheduled time to the creation of its Job.",
                    NO_LABELS,
                    &doubling(1.0, 10),
                )
                .with_label_values(NO_LABELS),
            evictions,
            zones: Mutex::default(),
            progress: Arc::default(),
            families,
        }
    }
}

/// Returns the labels `completion_mode` and `action` for a reconcile of a Job, or `None` if the Job
/// is finished or does not exist.
pub(crate) fn job_sync(
    snapshot: &Snapshot,
    key: &ObjectName,
    actions: &[Action],
) -> Option<[&'static str; 2]> {
    let job = snapshot.get::<Job>(key).ok().flatten()?;
    let action = if contains(actions, Batching::Delete) {
        "pods_deleted"
    } else if contains(actions, Batching::Create) {
        "pods_created"
    } else {
        "tracking"
    };
    if job.status.as_ref().and_then(final_condition).is_some() {
        return None;
    }
    Some([completion_mode(&job), action])
}

/// Whether any action, including those in a nested group, is of the `wanted` type, such as a create
/// or a delete.
fn contains(actions: &[Action], wanted: Batching) -> bool {
    actions.iter().any(|action| match action {
        Action::Isolated(group) => contains(group, wanted),
        single => single.batching() == wanted,
    })
}

fn completion_mode(job: &Job) -> &'static str {
    match job
        .spec
        .as_ref()
        .and_then(|spec| spec.completion_mode.as_deref())
    {
        Some("Indexed") => "Indexed",
        _ => "NonIndexed",
    }
}

fn final_condition(status: &JobStatus) -> Option<&JobCondition> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| {
        condition.status == "True" && (condition.type_ == "Complete" || condition.type_ == "Failed")
    })
}

/// Returns the reason if it is one that the Job controller sets, and otherwise an empty string.
/// Anyone who may write a Job's status can choose the reason, and could otherwise create any number
/// of label values.
fn known_reason(condition: &JobCondition) -> &'static str {
    let known = [
        "BackoffLimitExceeded",
        "CompletionsReached",
        "DeadlineExceeded",
        "FailedIndexes",
        "MaxFailedIndexesExceeded",
        "PodFailurePolicy",
        "SuccessPolicy",
    ];
    known
        .into_iter()
        .find(|reason| condition.reason.as_deref() == Some(*reason))
        .unwrap_or_default()
}

fn is_evicting(node: &Node) -> bool {
    let keys = [
        "node.kubernetes.io/not-ready",
        "node.kubernetes.io/unreachable",
    ];
    let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
    taints.any(|taint| taint.effect == "NoExecute" && keys.contains(&taint.key.as_str()))
}

/// The amounts that a write adds to counters if it succeeds.
type Increments = Vec<(IntCounter, u64)>;

impl Metrics {
    pub(crate) fn job_synced(&self, [mode, action]: [&str; 2], success: bool, took: Duration) {
        let labels = [mode, action, if success { "success" } else { "error" }];
        self.job_syncs.with_label_values(&labels).inc();
        self.job_sync_duration
            .with_label_values(&labels)
            .observe(took.as_secs_f64());
    }

    /// Computes the counter increments for an action, by comparing its object with the stored one.
    /// An update succeeds only if the object has not changed since the controller read it, so the
    /// stored object is the one that the update replaces.
    fn increments(&self, store: &Store, action: &Action) -> Option<Increments> {
        match action {
            Action::UpdateStatus {
                resource_type,
                name,
                object,
            } if resource_type.kind == "Job" => {
                let old = store.snapshot().get::<Job>(name).ok().flatten()?;
                Some(self.job_increments(&old, object.typed::<Job>()?.status.as_ref()?))
            }
            Action::Update {
                resource_type,
                name,
                object,
            } if resource_type.kind == "Node" => {
                let old = store.snapshot().get::<Node>(name).ok().flatten()?;
                let new = object.typed::<Node>()?;
                let starts_evicting = !is_evicting(&old) && is_evicting(new);
                starts_evicting.then(|| vec![(self.evictions_in_zone(new), 1)])
            }
            _ => None,
        }
    }

    fn job_increments(&self, job: &Job, new: &JobStatus) -> Increments {
        let mode = completion_mode(job);
        let old = job.status.clone().unwrap_or_default();
        let mut increments = Vec::new();
        for (result, before, after) in [
            ("succeeded", old.succeeded, new.succeeded),
            ("failed", old.failed, new.failed),
        ] {
            let added = after.unwrap_or(0).saturating_sub(before.unwrap_or(0));
            let counter = self.job_pods_finished.with_label_values(&[mode, result]);
            increments.push((counter, u64::try_from(added).unwrap_or(0)));
        }
        if let (None, Some(end)) = (final_condition(&old), final_condition(new)) {
            let result = if end.type_ == "Complete" {
                "succeeded"
            } else {
                "failed"
            };
            let labels = [mode, result, known_reason(end)];
            increments.push((self.jobs_finished.with_label_values(&labels), 1));
        }
        increments
    }

    fn evictions_in_zone(&self, node: &Node) -> IntCounter {
        let parts = crate::node::fields::zone_of(|key| {
            Some(node.metadata.labels.as_ref()?.get(key)?.as_str())
        });
        // Upstream joins the region and the zone with this separator.
        let zone = parts.join(":\0:");
        let mut zones = self.zones.lock();
        if parts != ["", ""] && zones.len() < MAX_ZONES {
            zones.insert(zone.clone());
        }
        self.evictions
            .with_label_values(&[zones.get(&zone).map_or("", String::as_str)])
    }
}

/// If the action creates a CronJob's Job, returns the time for which that Job was scheduled.
fn scheduled_time(action: &Action) -> Option<Timestamp> {
    match action {
        Action::Create {
            resource_type,
            object,
            ..
        } if resource_type.kind == "Job" => {
            let annotations = object.typed::<Job>()?.metadata.annotations.as_ref()?;
            annotations
                .get("batch.kubernetes.io/cronjob-scheduled-timestamp")?
                .parse()
                .ok()
        }
        _ => None,
    }
}

/// Wraps an executor, and updates the metrics after each successful write.
pub(crate) struct MeteredExecutor {
    pub inner: Arc<dyn Executor>,
    pub store: Store,
    pub metrics: Arc<Metrics>,
}

#[async_trait]
impl Executor for MeteredExecutor {
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        let increments = self.metrics.increments(&self.store, &action);
        let scheduled = scheduled_time(&action);
        let applied = self.inner.apply(epoch, identity, action).await?;
        for (counter, amount) in increments.into_iter().flatten() {
            counter.inc_by(amount);
        }
        if let Some(scheduled) = scheduled {
            let skew = clock::now().duration_since(scheduled);
            self.metrics.creation_skew.observe(skew.as_secs_f64());
        }
        Ok(applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cluster, name};

    fn parse<K: caravel_api::Kind>(yaml: &str) -> K {
        caravel_codec::from_value(&caravel_yaml::from_str::<serde_json::Value>(yaml).unwrap())
            .unwrap()
    }

    #[tokio::test]
    async fn a_change_is_counted_once_and_only_if_its_write_succeeds() {
        let job = |status: &str| {
            format!(
                "{{apiVersion: batch/v1, kind: Job, metadata: {{name: j, namespace: a}}, status: {{{status}}}}}"
            )
        };
        let node = |taint: &str| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, spec: {{taints: [{taint}]}}}}"
            )
        };
        let (store, fake_executor) = cluster(&[job("failed: 1"), node("")]).await;
        let epoch = store.leadership().borrow().unwrap();
        let failed = job(
            "failed: 3, conditions: [{type: Failed, status: 'True', reason: DeadlineExceeded}]",
        );
        let tainted = node("{key: node.kubernetes.io/unreachable, effect: NoExecute}");
        let due = job("").replace("name: j", "name: k, annotations: {batch.kubernetes.io/cronjob-scheduled-timestamp: '2020-01-01T01:00:00+01:00'}");
        let actions = [
            Action::update_status(&parse::<Job>(&failed)),
            Action::update(&parse::<Node>(&tainted)),
            Action::create(&parse::<Job>(&due)),
        ];
        let sync = || job_sync(&store.snapshot(), &name("a/j"), &actions);
        assert_eq!(sync(), Some(["NonIndexed", "pods_created"]));
        let metrics = Arc::<Metrics>::default();
        let executor = MeteredExecutor {
            inner: fake_executor.clone(),
            store: store.clone(),
            metrics: metrics.clone(),
        };
        // The columns are whether the writes fail, and the four `counts` below. The last round
        // repeats the same writes, which must not count again.
        for (refuses, expected) in [(true, [0; 4]), (false, [2, 1, 1, 1]), (false, [2, 1, 1, 1])] {
            for action in &actions {
                *fake_executor.refuse.lock() =
                    refuses.then(|| (action.to_string(), ApiError::internal("no")));
                let _ = executor.apply(epoch, "test", action.clone()).await;
            }
            let labels = ["NonIndexed", "failed", "DeadlineExceeded"];
            let counts = [
                metrics
                    .job_pods_finished
                    .with_label_values(&labels[..2])
                    .get(),
                metrics.jobs_finished.with_label_values(&labels).get(),
                metrics.evictions.with_label_values(&[""]).get(),
                metrics.creation_skew.get_sample_count(),
            ];
            assert_eq!(counts, expected);
        }
        assert_eq!(sync(), None);
    }
}
