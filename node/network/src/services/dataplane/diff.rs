//! Computes the nft script that turns one rule set into another. It does no I/O.
//!
//! The script is one transaction: it adds new sets and chains, changes rules and map elements, and
//! then deletes the chains and sets that are no longer used.

use std::collections::BTreeMap;

use crate::services::rules::ruleset::RuleSet;

/// A script for `nft -f -`. Empty when nothing is to be done.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleDiff {
    /// The commands, one per line.
    pub script: String,
}

impl RuleDiff {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.script.is_empty()
    }
}

/// Returns the commands for `table`, such as `ip caravel`.
pub(crate) fn diff(table: &str, old: &RuleSet, new: &RuleSet) -> String {
    let mut lines = Vec::new();
    let kind = |declaration: &str| {
        if declaration.contains(" : ") {
            "map"
        } else {
            "set"
        }
    };
    for (name, declaration) in new.sets.iter().filter(|set| !old.sets.contains_key(set.0)) {
        lines.push(format!(
            "add {} {table} {name} {{ {declaration} }}",
            kind(declaration)
        ));
    }
    let changed = || {
        new.chains
            .iter()
            .filter(|chain| old.chains.get(chain.0) != Some(chain.1))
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
    // Delete the elements that only `old` has, and then add those that only `new` has. An element
    // whose value has changed is both deleted and added.
    let none = BTreeMap::new();
    for (verb, these, others) in [("delete", old, new), ("add", new, old)] {
        for (set, elements) in &these.elements {
            let others = others.elements.get(set).unwrap_or(&none);
            let differing = elements
                .iter()
                .filter(|element| others.get(element.0) != Some(element.1));
            let entries =
                differing.map(|(key, value)| match verb == "delete" || value.is_empty() {
                    true => key.clone(),
                    false => format!("{key} : {value}"),
                });
            let entries = Vec::from_iter(entries).join(", ");
            if !entries.is_empty() {
                lines.push(format!("{verb} element {table} {set} {{ {entries} }}"));
            }
        }
    }
    // Flush all unused chains before deleting any, because they refer to each other.
    for verb in ["flush", "delete"] {
        let unused = old
            .chains
            .keys()
            .filter(|name| !new.chains.contains_key(*name));
        lines.extend(unused.map(|name| format!("{verb} chain {table} {name}")));
    }
    for (name, declaration) in old.sets.iter().filter(|set| !new.sets.contains_key(set.0)) {
        lines.push(format!("delete {} {table} {name}", kind(declaration)));
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
