//! Deletes Events once `--event-ttl` has passed since they last occurred, in bounded batches. The deletions are
//! ordinary writes to the Raft log, so that all replicas agree.
//!
//! Upstream leaves this to etcd's leases. The controller has a single work queue key, which is
//! reconciled once a minute.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_store::{Entry, Index, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, Namespace};

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Deletion, Plan};
use crate::query::time_index;

pub const CONTROLLER: Controller = Controller {
    name: "event-expiry",
    // This identity is exempt from webhooks and policies, which could otherwise keep Events for ever.
    identity: "system:apiserver",
    workers: 1,
    // This watch serves to enqueue the key when the controller starts. That works because at least
    // one Namespace always exists.
    wakes: &[on::<Namespace>(|_| vec![ObjectName::cluster("events")])],
    reconcile,
};

/// A time index can group its objects by a prefix, which this index does not need.
const NO_GROUP: &str = "";

/// Events, sorted by creation time.
static BY_CREATION: Index<Event> = Index::of_meta(|meta| {
    vec![time_index::term(
        NO_GROUP,
        meta.created.unwrap_or(Timestamp::MIN),
    )]
});

const MAX_DELETIONS: usize = 256;
const PERIOD_SECONDS: i64 = 60;

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let cutoff = time::after(context.now, -context.settings.event_ttl_seconds);
    let is_expired = |entry: &&Arc<Entry>| last_seen(entry).is_none_or(|seen| seen <= cutoff);
    let created_before_cutoff = time_index::until(NO_GROUP, cutoff);
    let expired = cluster
        .lookup_range(
            &BY_CREATION,
            &created_before_cutoff.start..&created_before_cutoff.end,
        )
        .filter(is_expired)
        .take(MAX_DELETIONS)
        .map(|entry| Action::Delete {
            resource_type: Event::resource_type().into(),
            name: ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone()),
            how: Deletion {
                uid: entry.meta.uid.clone(),
                revision: Some(entry.revision),
                ..Deletion::default()
            },
            events: None,
        });
    let mut plan = Plan::of(expired.collect());
    // Reconcile again in a second if the batch was full, because more Events may have expired.
    plan.again(time::after(
        context.now,
        if plan.actions.len() == MAX_DELETIONS {
            1
        } else {
            PERIOD_SECONDS
        },
    ));
    Ok(plan)
}

/// When the Event last occurred. Returns `None` if the Event has no such time or cannot be decoded.
/// Such an Event expires by its creation time.
fn last_seen(entry: &Arc<Entry>) -> Option<Timestamp> {
    let event = entry.decode::<Event>().ok()?;
    let series = event
        .series
        .as_ref()
        .and_then(|series| series.last_observed_time.as_ref())
        .map(|time| time.0);
    let last = event.last_timestamp.as_ref().map(|time| time.0);
    series
        .max(last)
        .max(event.event_time.as_ref().map(|time| time.0))
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn old_events_are_deleted() {
        let event = |name: &str, created: &str, last: &str| {
            format!(
                "{{apiVersion: v1, kind: Event, metadata: {{name: {name}, namespace: a, uid: {name}, creationTimestamp: {created}}}, involvedObject: {{}}, lastTimestamp: {last}}}"
            )
        };
        // The test's clock shows 2026-01-01T00:01:00Z, and the TTL is one hour.
        let objects = [
            event("old", "2025-12-31T22:00:00Z", "2025-12-31T23:00:59Z"),
            event("repeated", "2025-12-31T22:00:00Z", "2025-12-31T23:30:00Z"),
            event("new", "2026-01-01T00:00:00Z", "2026-01-01T00:00:00Z"),
        ];
        assert_eq!(
            plan(&super::CONTROLLER, "events", &objects).await,
            "delete event a/old\nagain at 2026-01-01T00:02:00Z\n"
        );
    }
}
