//! An nftables table of named sets and chains, and the `nft` script that changes the table from one
//! state to another. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::TABLE;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// The nftables family, such as `ip`. The table's name is always [`TABLE`].
    pub family: &'static str,
    pub sets: BTreeMap<String, Set>,
    pub chains: BTreeMap<String, Chain>,
}

/// A set, or a map if its type contains a `:`. A set of a given name never changes its type, so
/// `script` does not compare types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Set {
    pub element_type: String,
    pub elements: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Chain {
    /// The hook and priority of a base chain, such as `forward priority 0`.
    pub hook: Option<&'static str>,
    pub rules: Vec<String>,
}

/// The parts of a table that one transaction touches, as they are before and after the transaction.
pub(super) struct Change {
    pub old: Table,
    pub new: Table,
}

impl Table {
    /// Adds the sets and chains of `other`, whose names must differ from those of this table.
    pub fn merge(&mut self, other: Self) {
        self.sets.extend(other.sets);
        self.chains.extend(other.chains);
    }

    pub fn new(family: &'static str) -> Self {
        Self {
            family,
            ..Self::default()
        }
    }

    pub fn add_set(
        &mut self,
        name: &str,
        element_type: &str,
        elements: impl Iterator<Item = String>,
    ) {
        let (element_type, elements) = (element_type.to_owned(), elements.collect());
        self.sets.insert(
            name.to_owned(),
            Set {
                element_type,
                elements,
            },
        );
    }

    pub fn add_chain(&mut self, name: &str, rules: Vec<String>) {
        (self.chains).insert(name.to_owned(), Chain { hook: None, rules });
    }

    pub fn add_base_chain(&mut self, name: &str, hook: &'static str, rules: &[&str]) {
        let rules = rules.iter().map(|rule| (*rule).to_owned()).collect();
        let hook = Some(hook);
        self.chains.insert(name.to_owned(), Chain { hook, rules });
    }

    /// Returns the nft commands that turn `old` into this table. Without `old`, the commands
    /// replace whatever the kernel has.
    ///
    /// Rules refer to sets and chains, and a map's elements refer to chains. So new sets and chains
    /// come first, then rules and elements, and unused chains and sets are deleted last.
    pub fn script(&self, old: Option<&Table>) -> String {
        let table = format!("{} {TABLE}", self.family);
        let mut lines = Vec::new();
        if old.is_none() {
            lines.push(format!("{}add table {table}", removal(self.family)));
        }
        let empty = Table::default();
        let old = old.unwrap_or(&empty);
        self.add_empty_sets(old, &table, &mut lines);
        self.rewrite_changed_chains(old, &table, &mut lines);
        self.update_elements(old, &table, &mut lines);
        self.delete_unused(old, &table, &mut lines);
        lines.into_iter().map(|line| line + "\n").collect()
    }

    fn add_empty_sets(&self, old: &Table, table: &str, lines: &mut Vec<String>) {
        for (name, set) in absent(&self.sets, &old.sets) {
            let kind = if set.element_type.contains(':') {
                "map"
            } else {
                "set"
            };
            lines.push(format!(
                "add {kind} {table} {name} {{ type {}; }}",
                set.element_type
            ));
        }
    }

    /// Rewrites each new or changed chain in full. All of them must exist before a rule is added.
    fn rewrite_changed_chains(&self, old: &Table, table: &str, lines: &mut Vec<String>) {
        let changed = || {
            let all = self.chains.iter();
            all.filter(|(name, chain)| old.chains.get(*name) != Some(chain))
        };
        for (name, chain) in changed() {
            let command = if old.chains.contains_key(name) {
                format!("flush chain {table} {name}")
            } else if let Some(hook) = chain.hook {
                format!("add chain {table} {name} {{ type filter hook {hook}; }}")
            } else {
                format!("add chain {table} {name}")
            };
            lines.push(command);
        }
        for (name, chain) in changed() {
            let rules = chain.rules.iter();
            lines.extend(rules.map(|rule| format!("add rule {table} {name} {rule}")));
        }
    }

    /// To give a map's key a new value, its old element must be deleted before the new one is
    /// added. So deletions come first.
    fn update_elements(&self, old: &Table, table: &str, lines: &mut Vec<String>) {
        let no_elements = BTreeSet::new();
        for (name, set) in &self.sets {
            let before = old.sets.get(name).map_or(&no_elements, |set| &set.elements);
            let removed = before.difference(&set.elements);
            // A map's element is `key : value`, and is deleted by its key alone.
            let removed: Vec<&str> = removed
                .filter_map(|element| element.split(" : ").next())
                .collect();
            let added = set.elements.difference(before).map(String::as_str);
            for (verb, elements) in [("delete", removed), ("add", added.collect())] {
                if !elements.is_empty() {
                    let elements = elements.join(", ");
                    lines.push(format!("{verb} element {table} {name} {{ {elements} }}"));
                }
            }
        }
    }

    fn delete_unused(&self, old: &Table, table: &str, lines: &mut Vec<String>) {
        // Flush all unused chains before deleting any, because they refer to each other.
        for verb in ["flush", "delete"] {
            let unused = absent(&old.chains, &self.chains);
            lines.extend(unused.map(|(name, _)| format!("{verb} chain {table} {name}")));
        }
        let unused = absent(&old.sets, &self.sets);
        lines.extend(unused.map(|(name, _)| format!("delete set {table} {name}")));
    }
}

/// Returns commands that delete the table, and that succeed even if it does not exist.
pub(super) fn removal(family: &str) -> String {
    crate::nftables::syntax::removal(&format!("{family} {TABLE}"))
}

/// Returns the entries of `entries` whose names are not in `other`.
fn absent<'a, T>(
    entries: &'a BTreeMap<String, T>,
    other: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    entries
        .iter()
        .filter(|(name, _)| !other.contains_key(*name))
}
