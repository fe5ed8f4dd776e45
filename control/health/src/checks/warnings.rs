//! Finds the Warning events that keep repeating. This is the last health check, and catches the
//! faults that no specific check knows. A `Scan` is one run of the checks: it reads the objects,
//! and collects the findings.

use crate::checks::pods;
use crate::events::{self, Event, SKEW_SECONDS, SPAM_FILTER_BURST};
use crate::object::AnyObject;
use crate::report::{Finding, Reference};
use crate::scan::Scan;
use caravel_api::time;
use caravel_store::Entry;
use std::collections::BTreeSet;

/// Reports repeating warnings about objects that have no finding yet. The objects in
/// `in_transition` have pods that are starting or stopping, so their warnings are expected and left
/// out.
pub(crate) fn check(scan: &Scan<'_>, in_transition: &BTreeSet<Reference>) {
    for entry in events::repeated(scan) {
        if let Some(finding) = repeating(scan, entry, in_transition) {
            scan.add(finding);
        }
    }
}

/// Returns the finding for the Event in `entry`, if all of these hold:
///
/// - The warning has been repeated recently.
/// - The Event's object, the *target*, still exists, and the Event can be trusted.
/// - Nothing else explains the warning, such as a starting pod or another finding.
/// - The target has not changed since the last warning.
fn repeating<'a>(
    scan: &Scan<'a>,
    entry: &'a Entry,
    in_transition: &BTreeSet<Reference>,
) -> Option<Finding> {
    let event: Event = scan.parse(entry)?;
    let since_last_seen = scan.age(event.last_seen());
    if since_last_seen.abs() > event.seconds_until_resolved() {
        return None;
    }
    let involved = &event.involved_object;
    let namespace = entry.meta.namespace.as_str();
    let resource = scan.resource_of(
        involved.api_version.as_deref().unwrap_or("v1"),
        &involved.kind,
    )?;
    let target = scan.get(&resource, namespace, &involved.name)?;
    // The Event may be about an earlier object of the same name, so compare the UIDs. An Event may
    // lack the UID, and a kubelet gives its node's name as the UID.
    let is_same_object =
        ["", target.meta.uid.as_str(), target.meta.name.as_str()].contains(&involved.uid.as_str());
    // A tenant could create Events about any cluster-scoped object, so such Events count only in
    // `default` and `kube-system`, where system components create them.
    let is_trusted =
        [target.meta.namespace.as_str(), "default", "kube-system"].contains(&namespace);
    let reference = scan.reference(target);
    let workload = scan.workload_of(target);
    // A pod whose readiness flaps always seems to be starting, and to have just changed. Both would
    // hide its warning below, so such a pod is exempt.
    let is_flapping = resource == "pods"
        && event.count() >= SPAM_FILTER_BURST
        && pods::is_flapping(scan, target, &event);
    // An autoscaler is judged by its conditions instead, which say whether its warnings still hold.
    let is_expected = in_transition.contains(&reference)
        || in_transition.contains(&workload)
        || resource == "horizontalpodautoscalers.autoscaling";
    if !is_same_object
        || !is_trusted
        || (is_expected && !is_flapping)
        || scan.is_being_deleted(target)
        || scan.is_reported(&reference)
        || scan.is_reported(&workload)
    {
        return None;
    }
    // If the object has changed since the last warning, the fault may be repaired, so the warning
    // is not reported. For a Node, only a changed condition counts, because heartbeats update the
    // object constantly.
    let changed_at = scan.parse::<AnyObject>(target).and_then(|object| {
        let condition_changed_at = object.status.conditions.changed();
        if resource == "nodes" {
            condition_changed_at
        } else {
            object.metadata.changed().max(condition_changed_at)
        }
    });
    let is_unchanged_since_warning = scan.age(changed_at) > since_last_seen + SKEW_SECONDS;
    (is_flapping || is_unchanged_since_warning).then(|| Finding {
        about: workload,
        extent: format!(
            "{} times in {}",
            event.count(),
            time::human(event.span_seconds())
        ),
        ..Finding::warning(&reference, &event.reason, &event.message)
    })
}
