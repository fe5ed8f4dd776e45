//! Faults of the host's network that leave the node Ready. Each is logged once, is an event of the Node, and shows in `doctor` while it lasts.

use std::collections::BTreeMap;

use caravel_exporter::warnings::Warning;

use crate::context::NodeContext;

#[derive(Default)]
pub(super) struct Warnings(BTreeMap<String, Warning>);

impl Warnings {
    /// `current` are messages with their remedies.
    pub fn set(&mut self, context: &NodeContext, reason: &str, current: Vec<(String, String)>) {
        self.0
            .retain(|held, _| current.iter().any(|(message, _)| message == held));
        for (message, remedy) in current {
            self.0.entry(message).or_insert_with_key(|message| {
                let text = format!("{message}: {remedy}");
                tracing::warn!("{text}");
                context.events.warn_node(&context.config.name, reason, text);
                Warning::problem(message, remedy)
            });
        }
    }
}
