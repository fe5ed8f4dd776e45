//! An in-memory firewall for tests. Like the kernel, it refuses a reference to a missing name, the
//! deletion of a chain in use, and an element that is added or deleted twice.

use std::collections::BTreeMap;

use caravel_net::Family;

use crate::nftables::syntax::Syntax as _;
use crate::services::{Firewall, FirewallError, RuleDiff};

/// The nftables tables by IP family, as the scripts applied so far have left them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FakeFirewall {
    pub(crate) tables: BTreeMap<String, Table>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Table {
    pub chains: BTreeMap<String, Vec<String>>,
    /// The maps and sets. A set's elements have empty values.
    pub maps: BTreeMap<String, BTreeMap<String, String>>,
}

impl Firewall for FakeFirewall {
    fn apply(&mut self, change: &RuleDiff) -> Result<(), FirewallError> {
        let mut tables = self.tables.clone();
        for line in change.script.lines() {
            apply_command(&mut tables, line)
                .map_err(|why| FirewallError::Refused(format!("{why}: {line}")))?;
        }
        (tables.values().try_for_each(check_references)).map_err(FirewallError::Refused)?;
        self.tables = tables;
        Ok(())
    }

    /// Does nothing, because the fake has no conntrack entries to delete.
    fn delete_stale_udp_flows(&mut self, _: &crate::services::UdpRoutes) -> std::io::Result<()> {
        Ok(())
    }

    fn has_table(&mut self, family: Family) -> Result<bool, FirewallError> {
        Ok(self.tables.contains_key(family.ip()))
    }
}

/// Applies one line of an nft script, such as `add chain ip caravel NAME`. The table is always
/// named `caravel`.
fn apply_command(tables: &mut BTreeMap<String, Table>, line: &str) -> Result<(), String> {
    let (verb, rest) = line.split_once(' ').ok_or("no verb")?;
    let (object_type, rest) = rest.split_once(' ').ok_or("no object")?;
    let (family, rest) = rest.split_once(" caravel").ok_or("another table")?;
    let rest = rest.trim_start();
    if object_type == "table" {
        match verb {
            "add" => drop(tables.entry(family.into()).or_default()),
            _ => drop(tables.remove(family).ok_or("no such table")?),
        }
        return Ok(());
    }
    let table = tables.get_mut(family).ok_or("no table")?;
    let (name, body) = rest.split_once(' ').unwrap_or((rest, ""));
    let missing = || format!("no such {object_type}");
    match (verb, object_type) {
        ("add", "chain") => drop(table.chains.entry(name.into()).or_default()),
        ("flush", "chain") => table.chains.get_mut(name).ok_or_else(missing)?.clear(),
        ("delete", "chain") => drop(table.chains.remove(name).ok_or_else(missing)?),
        ("add", "rule") => table
            .chains
            .get_mut(name)
            .ok_or_else(missing)?
            .push(body.into()),
        ("add", "map" | "set") => drop(table.maps.entry(name.into()).or_default()),
        ("delete", "map" | "set") => drop(table.maps.remove(name).ok_or_else(missing)?),
        (_, "element") => {
            let map = table.maps.get_mut(name).ok_or_else(missing)?;
            for element in body.trim_matches(['{', '}', ' ']).split(", ") {
                let (key, value) = element.split_once(" : ").unwrap_or((element, ""));
                if verb == "delete" {
                    map.remove(element).ok_or("no such element")?;
                } else if map.insert(key.into(), value.into()).is_some() {
                    return Err(format!("element {key} exists"));
                }
            }
        }
        _ => return Err("unknown command".into()),
    }
    Ok(())
}

/// Checks that every chain and set that a rule refers to exists.
fn check_references(table: &Table) -> Result<(), String> {
    let rules = table
        .chains
        .values()
        .flatten()
        .chain(table.maps.values().flat_map(BTreeMap::values));
    for rule in rules {
        let words: Vec<&str> = rule.split([' ', ',']).collect();
        for pair in words.windows(2) {
            let (verdict, chain) = (pair[0], pair[1]);
            if matches!(verdict, "goto" | "jump") && !table.chains.contains_key(chain) {
                return Err(format!("no chain {chain} in: {rule}"));
            }
        }
        for name in words.iter().filter_map(|word| word.strip_prefix('@')) {
            if !table.maps.contains_key(name) {
                return Err(format!("no set {name} in: {rule}"));
            }
        }
    }
    Ok(())
}
