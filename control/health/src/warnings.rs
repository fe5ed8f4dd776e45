//! Finds the Warning events that keep repeating.

use crate::events::{self, BURST, DELAY, Event};
use crate::object::AnyObject;
use crate::pods;
use crate::report::{Finding, Reference};
use crate::scan::Scan;
use caravel_api::time;
use caravel_store::Entry;
use std::collections::BTreeSet;

/// Reports repeating warnings about objects that have no other finding. Those about `explained` objects, whose pods are
/// starting or stopping, are left out.
pub(crate) fn check(scan: &Scan<'_>, explained: &BTreeSet<Reference>) {
    for entry in events::repeated(scan) {
        if let Some(finding) = repeating(scan, entry, explained) {
            scan.add(finding);
        }
    }
}

fn repeating<'a>(
    scan: &Scan<'a>,
    entry: &'a Entry,
    explained: &BTreeSet<Reference>,
) -> Option<Finding> {
    let event: Event = scan.parse(entry)?;
    let silence = scan.age(event.last_seen());
    if silence.abs() > event.timeout() {
        return None;
    }
    let involved = &event.involved_object;
    let namespace = entry.meta.namespace.as_str();
    let resource = scan.resource_of(
        involved.api_version.as_deref().unwrap_or("v1"),
        &involved.kind,
    )?;
    let target = scan.get(&resource, namespace, &involved.name)?;
    // A kubelet gives its node's name as the UID.
    let is_same =
        ["", target.meta.uid.as_str(), target.meta.name.as_str()].contains(&involved.uid.as_str());
    let is_trusted =
        [target.meta.namespace.as_str(), "default", "kube-system"].contains(&namespace);
    let reference = scan.reference(target);
    let about = scan.workload_of(target);
    // A flapping pod always seems to be either starting or just repaired, so it is exempt from both tests below.
    let is_flapping =
        resource == "pods" && event.count() >= BURST && pods::is_flapping(scan, target, &event);
    // An autoscaler's conditions say whether its warnings still hold.
    let is_explained = explained.contains(&reference)
        || explained.contains(&about)
        || resource == "horizontalpodautoscalers.autoscaling";
    if !is_same
        || !is_trusted
        || (is_explained && !is_flapping)
        || scan.is_leaving(target)
        || scan.is_reported(&reference)
        || scan.is_reported(&about)
    {
        return None;
    }
    // A change after the last warning may have repaired the fault, unless that change is a node's heartbeat.
    let changed = scan.parse::<AnyObject>(target).and_then(|object| {
        let written = object.metadata.changed().filter(|_| resource != "nodes");
        written.max(object.status.conditions.changed())
    });
    (is_flapping || scan.age(changed) > silence + DELAY).then(|| Finding {
        about,
        extent: format!("{} times in {}", event.count(), time::human(event.span())),
        ..Finding::warning(&reference, &event.reason, &event.message)
    })
}
