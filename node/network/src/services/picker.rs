//! How a connection gets its endpoint. Pure.
//!
//! All destinations with the same number of endpoints share one chain. It draws an index, and looks the destination and that index
//! up in a map of its own. Session affinity needs a chain and a set for each endpoint instead.

use std::net::SocketAddr;

use caravel_net::Family;

use super::endpoints::Endpoint;
pub(super) use super::ruleset::Picker;
use super::ruleset::{RuleSet, Shared};
use crate::syntax::Syntax as _;

impl Picker {
    /// Of the chain and of its map.
    pub fn name(self) -> String {
        let port = if self.by_port { "-port" } else { "" };
        let local = if self.local { "-local" } else { "" };
        format!("pick{port}{local}/{}", self.count)
    }

    /// nft 1.0.6 refuses a rule on such a map once it has read the map back, so both are always added together.
    pub fn declare(self, rules: &mut RuleSet, family: Family) {
        let (name, ip) = (self.name(), family.ip());
        let address = if self.by_port {
            String::new()
        } else {
            format!("{ip} daddr . ")
        };
        let key = format!(
            "meta l4proto . {address}th dport . numgen random mod {}",
            self.count
        );
        (rules.sets).insert(
            name.clone(),
            format!("typeof {key} : {ip} daddr . th dport;"),
        );
        let rule = format!("dnat {ip} to {key} map @{name}");
        rules.chains.insert(name, vec![rule]);
    }

    /// Adds the endpoints of the destination `key`, and returns the verdict that picks among them.
    pub fn add(self, rules: &mut RuleSet, key: &str, endpoints: &[&Endpoint]) -> String {
        let name = self.name();
        rules.shared.insert(Shared::Picker(self));
        let elements = rules.elements.entry(name.clone()).or_default();
        for (index, Endpoint { address, .. }) in endpoints.iter().enumerate() {
            let to = format!("{} . {}", address.ip(), address.port());
            elements.insert(format!("{key} . {index}"), to);
        }
        format!("goto {name}")
    }
}

/// Adds the chain `name`, which sends a client to the endpoint that it had within `seconds`, or else to any. Returns its verdict.
pub(super) fn sticky(
    rules: &mut RuleSet,
    (name, id): (String, &str),
    protocol: &str,
    endpoints: &[&Endpoint],
    seconds: i32,
) -> String {
    let (mut body, mut choices) = (Vec::new(), Vec::new());
    for (index, Endpoint { address, .. }) in endpoints.iter().enumerate() {
        let (family, endpoint) = (Family::of(address.ip()), label(*address));
        // The time-out of a set cannot be changed: another one is another set.
        let (chain, set) = (
            format!("ep/{id}/{endpoint}"),
            format!("aff/{id}/{endpoint}/{seconds}"),
        );
        let (ip, addr) = (family.ip(), family.addr());
        let declaration = format!("type {addr}; flags dynamic,timeout; timeout {seconds}s;");
        body.push(format!("{ip} saddr @{set} goto {chain}"));
        choices.push(format!("{index} : goto {chain}"));
        let remember = format!("update @{set} {{ {ip} saddr }}");
        rules
            .chains
            .insert(chain, vec![remember, translate(protocol, *address)]);
        rules.sets.insert(set, declaration);
    }
    let (count, choices) = (choices.len(), choices.join(", "));
    body.push(format!("numgen random mod {count} vmap {{ {choices} }}"));
    let verdict = format!("goto {name}");
    rules.chains.insert(name, body);
    verdict
}

pub(super) fn translate(protocol: &str, to: SocketAddr) -> String {
    format!("meta l4proto {protocol} dnat to {to}")
}

/// An address as a part of a name, which may not contain colons.
pub(super) fn label(address: SocketAddr) -> String {
    format!("{}/{}", address.ip(), address.port()).replace(':', ".")
}
