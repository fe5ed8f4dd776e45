//! Follows the simulated cluster's committed writes in revision order. It adds each write to the
//! trace (the simulation's log), and then checks the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{KeyRange, Revision, kinds};
use caravel_sim::trace::Trace;
use caravel_store::{Event, EventKind, Store};
use futures::FutureExt as _;
use serde_json::Value;

use crate::cluster::world::State;
use crate::host::system::now;
use crate::invariants::objects::{Change, NAMESPACE as USERS_NAMESPACE, Object, items, text};
use crate::invariants::{Invariants, Violation, require};
use crate::story::Invariant;
use crate::story::script::Expectations;

pub struct Observer {
    pub trace: Trace,
    /// The revision of the last write that was checked.
    pub revision: Revision,
    /// The node of the pod or the PersistentVolumeClaim that was written last. Injected faults can
    /// target that node.
    pub busy_node: Option<u64>,
    /// The additional assertions of a saved test scenario.
    pub expectations: Expectations,
    /// The time and the description of the last write that was not a heartbeat.
    pub last_write: (Duration, String),
    /// The key range of each kind. Recently written kinds come first, so that `new_events` can stop
    /// early.
    ranges: Vec<KeyRange>,
    invariants: Invariants,
    /// The nodes' temporary directory. Its name differs between runs, so it is removed from the
    /// trace.
    directory: String,
}

impl Observer {
    pub fn new(directory: &Path, print: bool) -> Self {
        Self {
            trace: Trace::new(print),
            revision: Revision(0),
            busy_node: None,
            expectations: Expectations::default(),
            last_write: Default::default(),
            ranges: kinds::KINDS
                .iter()
                .filter(|kind| kind.is_storage_version())
                .map(|kind| kind.prefix(None))
                .collect(),
            invariants: Invariants::default(),
            directory: directory.display().to_string(),
        }
    }

    /// Checks the writes that the replica `store` has applied, except for those that were already
    /// checked through another replica.
    pub fn follow(&mut self, store: &Store, state: &mut State) -> Result<(), Violation> {
        for event in self.new_events(store) {
            let is_deletion = event.kind == EventKind::Deleted;
            let change = state
                .objects
                .apply(Object::decode(&event.entry), is_deletion);
            // Remember the directory of every local PersistentVolume.
            if let Some(path) = change.object["spec"]["local"]["path"].as_str() {
                state.volumes.insert(path.into());
            }
            if let Some(node) = node_of(&change.object) {
                self.busy_node = Some(node);
            }
            // Leases are renewed constantly, and would flood the trace.
            if change.object.kind() != "Lease" {
                self.trace_write(event.revision, &change);
            }
            self.invariants.check(state, &change)?;
            self.check_expectations(state)?;
        }
        Ok(())
    }

    /// Adds the write to the trace. Unless it is a node's heartbeat, it also becomes `last_write`.
    fn trace_write(&mut self, revision: Revision, change: &Change) {
        let line = describe(change).replace(&self.directory, "");
        self.trace.line(now(), format_args!("{revision} {line}"));
        // A node's periodic status report changes only timestamps, which `describe` omits. Its line
        // therefore has only the kind and the name.
        let is_heartbeat = line == format!("Node {}", change.object.name());
        if !is_heartbeat {
            self.last_write = (now(), line);
        }
    }

    pub fn check_expectations(&mut self, state: &State) -> Result<(), Violation> {
        require(
            Invariant::Expectation,
            self.expectations.check(&state.objects),
        )
    }

    /// Returns the writes after `self.revision` in order, and advances `self.revision`. It reads
    /// the pending events of one watch for each kind, until it has found all new revisions.
    fn new_events(&mut self, store: &Store) -> Vec<Arc<Event>> {
        // This replica may be behind the one that was followed last.
        let newest = store.snapshot().revision().max(self.revision);
        // Each write has its own revision.
        let new_write_count = newest.0 - self.revision.0;
        let mut events = BTreeMap::new();
        for index in 0..self.ranges.len() {
            if events.len() as u64 == new_write_count {
                break;
            }
            // The replica has applied these writes, so the watch opens without waiting.
            let opening = store.watch(self.ranges[index].clone(), self.revision);
            let mut watch = opening
                .now_or_never()
                .and_then(Result::ok)
                .expect("the newest writes are kept");
            let count_before = events.len();
            while let Some(event) = watch.try_next().expect("the newest writes are kept") {
                events.insert(event.revision, event);
            }
            if events.len() > count_before {
                // Move this kind to the front.
                self.ranges[..=index].rotate_right(1);
            }
        }
        self.revision = newest;
        events.into_values().collect()
    }
}

/// The number of the node to which a pod is bound, or that was selected for a
/// PersistentVolumeClaim.
pub fn node_of(object: &Object) -> Option<u64> {
    let selected = &object["metadata"]["annotations"]["volume.kubernetes.io/selected-node"];
    let name = selected.as_str().unwrap_or(object.node());
    name.strip_prefix("node-")?.parse().ok()
}

/// Describes a write for the trace, such as `Pod web-0 Ready="True" phase="Running"`.
fn describe(change: &Change) -> String {
    let object = &change.object;
    let mut line = format!("{} {}", object.kind(), object.name());
    // Omit a trust bundle's name. It derives from a cryptographic key, which differs between runs
    // of the same seed, whereas the trace must not differ.
    if object.kind() == "ClusterTrustBundle" {
        return object.kind().to_owned();
    }
    if change.is_deletion {
        line += " is deleted";
    } else if object.kind() == "Event" && object.namespace() == USERS_NAMESPACE {
        line += &format!(" {}", object["message"]);
    } else if let Some(before) = &change.before {
        append_differences("", before, object, &mut line);
    } else {
        line += " is written";
    }
    line
}

/// Appends each changed field to `line`, with its new value. Timestamps are omitted. `field` is the
/// name under which the two values are stored, and is empty for whole objects.
fn append_differences(field: &str, before: &Value, after: &Value, line: &mut String) {
    if before == after || field == "resourceVersion" || field.ends_with("Time") {
        return;
    }
    match after {
        Value::Object(members) => {
            let old_keys = before.as_object().into_iter().flat_map(|old| old.keys());
            for key in BTreeSet::from_iter(members.keys().chain(old_keys)) {
                append_differences(key, &before[key], &after[key], line);
            }
        }
        // Show only the conditions that are new or have changed, as `Type="status"`.
        Value::Array(conditions) if field == "conditions" => {
            for condition in conditions {
                let is_unchanged = items(before).any(|old| is_same_condition(old, condition));
                if !is_unchanged {
                    *line += &format!(" {}={}", text(&condition["type"]), condition["status"]);
                }
            }
        }
        _ => *line += &format!(" {field}={after}"),
    }
}

fn is_same_condition(a: &Value, b: &Value) -> bool {
    ["type", "status", "reason", "message", "lastTransitionTime"]
        .iter()
        .all(|key| a[key] == b[key])
}
