//! Reports network faults that leave the node Ready. Each is logged once, becomes an Event of the
//! Node, and is shown by `caravel doctor` while it lasts.

use std::collections::BTreeMap;

use caravel_exporter::warnings::Warning;
use caravel_node_state::events::Events;

/// Records Events about this node.
#[derive(Clone)]
pub(crate) struct NodeEvents {
    node: String,
    events: Events,
}

impl NodeEvents {
    pub fn new(node: &str, events: &Events) -> Self {
        Self {
            node: node.to_owned(),
            events: events.clone(),
        }
    }

    fn warn(&self, reason: &str, message: String) {
        self.events.warn_node(&self.node, reason, message);
    }
}

/// The active warnings of one source, by message. `caravel doctor` shows a `Warning` until it is
/// dropped.
#[derive(Default)]
pub(crate) struct Warnings(BTreeMap<String, Warning>);

impl Warnings {
    /// Replaces the active warnings with `current`, which pairs messages with their remedies.
    pub fn set(&mut self, events: &NodeEvents, reason: &str, current: Vec<(String, String)>) {
        self.0
            .retain(|active, _| current.iter().any(|(message, _)| message == active));
        for (message, remedy) in current {
            self.0.entry(message).or_insert_with_key(|message| {
                let text = format!("{message}: {remedy}");
                tracing::warn!("{text}");
                events.warn(reason, text);
                Warning::problem(message, remedy)
            });
        }
    }
}

/// A warning for `caravel doctor` that the node does not serve some Services or NetworkPolicies. It
/// creates no Event for the Node, because each of those objects gets its own Event. Unlike an
/// Event, the warning does not expire.
#[derive(Default)]
pub(crate) struct UnservedObjectsWarning(Option<(String, Warning)>);

impl UnservedObjectsWarning {
    /// `first` describes one of `count` such objects.
    pub fn set(&mut self, first: Option<String>, count: usize, remedy: &str) {
        let message = first.map(|first| match count {
            0 | 1 => first,
            _ => format!("{first} (and {} more)", count - 1),
        });
        if self.0.as_ref().map(|(active, _)| active) != message.as_ref() {
            self.0 = message.map(|message| (message.clone(), Warning::problem(message, remedy)));
        }
    }
}
