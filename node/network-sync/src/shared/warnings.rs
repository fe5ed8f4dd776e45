//! Reports network faults that leave the node Ready. Each is logged once, becomes an Event of the Node, and shows in `doctor` while it lasts.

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

#[derive(Default)]
pub(crate) struct Warnings(BTreeMap<String, Warning>);

impl Warnings {
    /// Replaces the active warnings with `current`, which pairs messages with their remedies.
    pub fn set(&mut self, events: &NodeEvents, reason: &str, current: Vec<(String, String)>) {
        self.0
            .retain(|held, _| current.iter().any(|(message, _)| message == held));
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
