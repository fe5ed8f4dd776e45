//! What to change so that one set of rules becomes another. Pure.
//!
//! The script is one nft transaction: new chains and sets first, then rules and map elements, then
//! what nobody refers to any more.

use std::collections::BTreeMap;

use super::ruleset::RuleSet;

/// A script for `nft -f -`. Empty when nothing is to be done.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleDiff {
    /// The commands, one a line.
    pub script: String,
}

impl RuleDiff {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.script.is_empty()
    }
}

/// The commands for `table` (`ip caravel`).
pub(super) fn diff(table: &str, old: &RuleSet, new: &RuleSet) -> String {
    let mut lines = Vec::new();
    let kind = |declaration: &str| {
        if declaration.contains(" : ") {
            "map"
        } else {
            "set"
        }
    };
    for (name, it) in new.sets.iter().filter(|it| !old.sets.contains_key(it.0)) {
        lines.push(format!("add {} {table} {name} {{ {it} }}", kind(it)));
    }
    let changed = || {
        new.chains
            .iter()
            .filter(|it| old.chains.get(it.0) != Some(it.1))
    };
    for (name, _) in changed() {
        let verb = if old.chains.contains_key(name) {
            "flush"
        } else {
            "add"
        };
        lines.push(format!("{verb} chain {table} {name}"));
    }
    for (name, rules) in changed() {
        lines.extend(
            rules
                .iter()
                .map(|rule| format!("add rule {table} {name} {rule}")),
        );
    }
    let none = BTreeMap::new();
    for (verb, these, others) in [("delete", old, new), ("add", new, old)] {
        for (set, elements) in &these.elements {
            let others = others.elements.get(set).unwrap_or(&none);
            let differing = elements.iter().filter(|it| others.get(it.0) != Some(it.1));
            let written =
                differing.map(|(key, value)| match verb == "delete" || value.is_empty() {
                    true => key.clone(),
                    false => format!("{key} : {value}"),
                });
            let written = Vec::from_iter(written).join(", ");
            if !written.is_empty() {
                lines.push(format!("{verb} element {table} {set} {{ {written} }}"));
            }
        }
    }
    // All are flushed first, because they refer to each other.
    for verb in ["flush", "delete"] {
        let leaving = old.chains.keys().filter(|it| !new.chains.contains_key(*it));
        lines.extend(leaving.map(|name| format!("{verb} chain {table} {name}")));
    }
    for (name, it) in old.sets.iter().filter(|it| !new.sets.contains_key(it.0)) {
        lines.push(format!("delete {} {table} {name}", kind(it)));
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
