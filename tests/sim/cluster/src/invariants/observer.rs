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
use crate::invariants::objects::{Change, NAMESPACE, Object, items, text};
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
    /// The key range of each kind. The search for new writes stops once it has found all of them,
    /// so the most recently written kind is kept first to shorten that search.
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
                .filter(|resource| resource.is_storage_version())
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
            let change = state.objects.apply(
                Object::decode(&event.entry),
                event.kind == EventKind::Deleted,
            );
            // Remember the directory of every local PersistentVolume.
            state.volumes.extend(
                change.object["spec"]["local"]["path"]
                    .as_str()
                    .map(Into::into),
            );
            self.busy_node = node_of(&change.object).or(self.busy_node);
            if change.object.kind() != "Lease" {
                let line = describe(&change).replace(&self.directory, "");
                self.trace
                    .line(now(), format_args!("{} {line}", event.revision));
                // A node's periodic status report changes only timestamps, which `describe` omits.
                // Its line therefore has only the kind and the name, and the report counts as a
                // heartbeat.
                if line != format!("Node {}", change.object.name()) {
                    self.last_write = (now(), line);
                }
            }
            self.invariants.check(state, &change)?;
            self.check_expectations(state)?;
        }
        Ok(())
    }

    pub fn check_expectations(&mut self, state: &State) -> Result<(), Violation> {
        require(
            Invariant::Expectation,
            self.expectations.check(&state.objects),
        )
    }

    fn new_events(&mut self, store: &Store) -> Vec<Arc<Event>> {
        let revision = store.snapshot().revision().max(self.revision);
        let mut events = BTreeMap::new();
        for index in 0..self.ranges.len() {
            // Each write has its own revision, so all new writes have been found.
            if events.len() as u64 == revision.0 - self.revision.0 {
                break;
            }
            let watch = store
                .watch(self.ranges[index].clone(), self.revision)
                .now_or_never();
            let mut watch = watch
                .and_then(Result::ok)
                .expect("the newest writes are kept");
            let before = events.len();
            while let Some(event) = watch.try_next().expect("the newest writes are kept") {
                events.insert(event.revision, event);
            }
            if events.len() > before {
                self.ranges[..=index].rotate_right(1);
            }
        }
        self.revision = revision;
        events.into_values().collect()
    }
}

/// The number of the node to which a pod is bound, or that was selected for a
/// PersistentVolumeClaim.
pub fn node_of(object: &Object) -> Option<u64> {
    let selected = &object["metadata"]["annotations"]["volume.kubernetes.io/selected-node"];
    selected
        .as_str()
        .unwrap_or(object.node())
        .strip_prefix("node-")?
        .parse()
        .ok()
}

fn describe(change: &Change) -> String {
    let object = &change.object;
    let mut line = format!("{} {}", object.kind(), object.name());
    // Omit a trust bundle's name. It derives from a cryptographic key, which differs between runs
    // of the same seed, whereas the trace must not differ.
    if object.kind() == "ClusterTrustBundle" {
        return object.kind().to_owned();
    }
    match &change.before {
        _ if change.is_deletion => line += " is deleted",
        _ if object.kind() == "Event" && object.namespace() == NAMESPACE => {
            line += &format!(" {}", object["message"])
        }
        Some(before) => differences("", before, object, &mut line),
        None => line += " is written",
    }
    line
}

/// Appends each changed field to `line`, with its new value. Timestamps are omitted.
fn differences(name: &str, before: &Value, after: &Value, line: &mut String) {
    if before == after || name == "resourceVersion" || name.ends_with("Time") {
        return;
    }
    match after {
        Value::Object(fields) => {
            let old = before.as_object().into_iter().flat_map(|old| old.keys());
            for key in BTreeSet::from_iter(fields.keys().chain(old)) {
                differences(key, &before[key], &after[key], line);
            }
        }
        Value::Array(conditions) if name == "conditions" => {
            for condition in conditions.iter().filter(|new| {
                let is_same = |old: &Value| {
                    ["type", "status", "reason", "message", "lastTransitionTime"]
                        .iter()
                        .all(|key| old[key] == new[key])
                };
                !items(before).any(is_same)
            }) {
                *line += &format!(" {}={}", text(&condition["type"]), condition["status"]);
            }
        }
        _ => *line += &format!(" {name}={after}"),
    }
}
