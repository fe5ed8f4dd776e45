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
    let mut script = Script {
        table,
        lines: Vec::new(),
    };
    script.add_sets(old, new);
    script.write_changed_chains(old, new);
    // An element whose value has changed is both deleted and added.
    script.delete_elements(old, new);
    script.add_elements(old, new);
    script.delete_unused_chains(old, new);
    script.delete_unused_sets(old, new);
    script.lines.into_iter().map(|line| line + "\n").collect()
}

/// The commands for one table. A "set" in a method's name may also be a map.
struct Script<'a> {
    table: &'a str,
    lines: Vec<String>,
}

impl Script<'_> {
    fn add_sets(&mut self, old: &RuleSet, new: &RuleSet) {
        let table = self.table;
        for (name, declaration) in &new.sets {
            if !old.sets.contains_key(name) {
                let kind = set_or_map(declaration);
                self.lines
                    .push(format!("add {kind} {table} {name} {{ {declaration} }}"));
            }
        }
    }

    /// Creates or empties all changed chains before it fills any, because rules refer to chains.
    fn write_changed_chains(&mut self, old: &RuleSet, new: &RuleSet) {
        let table = self.table;
        let changed = new
            .chains
            .iter()
            .filter(|&(name, rules)| old.chains.get(name) != Some(rules));
        for (name, _) in changed.clone() {
            let verb = if old.chains.contains_key(name) {
                "flush"
            } else {
                "add"
            };
            self.lines.push(format!("{verb} chain {table} {name}"));
        }
        for (name, rules) in changed {
            for rule in rules {
                self.lines.push(format!("add rule {table} {name} {rule}"));
            }
        }
    }

    fn delete_elements(&mut self, old: &RuleSet, new: &RuleSet) {
        for (set, elements) in &old.elements {
            let outdated = missing_from(elements, new.elements.get(set));
            let keys = outdated.map(|(key, _)| key.clone());
            self.change_elements("delete", set, keys);
        }
    }

    fn add_elements(&mut self, old: &RuleSet, new: &RuleSet) {
        for (set, elements) in &new.elements {
            let added = missing_from(elements, old.elements.get(set));
            // Only the elements of a map have values.
            let entries = added.map(|(key, value)| {
                if value.is_empty() {
                    key.clone()
                } else {
                    format!("{key} : {value}")
                }
            });
            self.change_elements("add", set, entries);
        }
    }

    fn change_elements(&mut self, verb: &str, set: &str, entries: impl Iterator<Item = String>) {
        let table = self.table;
        let list = Vec::from_iter(entries).join(", ");
        if !list.is_empty() {
            self.lines
                .push(format!("{verb} element {table} {set} {{ {list} }}"));
        }
    }

    /// Flushes all unused chains before it deletes any, because they refer to each other.
    fn delete_unused_chains(&mut self, old: &RuleSet, new: &RuleSet) {
        let table = self.table;
        for verb in ["flush", "delete"] {
            for name in old.chains.keys() {
                if !new.chains.contains_key(name) {
                    self.lines.push(format!("{verb} chain {table} {name}"));
                }
            }
        }
    }

    fn delete_unused_sets(&mut self, old: &RuleSet, new: &RuleSet) {
        let table = self.table;
        for (name, declaration) in &old.sets {
            if !new.sets.contains_key(name) {
                let kind = set_or_map(declaration);
                self.lines.push(format!("delete {kind} {table} {name}"));
            }
        }
    }
}

/// Returns nft's keyword for a declaration. A map's type has the form `KEY : VALUE`.
fn set_or_map(declaration: &str) -> &'static str {
    if declaration.contains(" : ") {
        "map"
    } else {
        "set"
    }
}

/// Returns the `elements` that `others` lacks, or has with another value.
fn missing_from<'a>(
    elements: &'a BTreeMap<String, String>,
    others: Option<&'a BTreeMap<String, String>>,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    elements.iter().filter(move |&(key, value)| {
        let other_value = others.and_then(|others| others.get(key));
        other_value != Some(value)
    })
}
