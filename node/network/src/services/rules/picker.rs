//! Generates the nftables chain and map that pick a random endpoint for a new connection. This
//! module does no I/O.
//!
//! A *destination* is a protocol, address and port of a Service. All destinations with the same
//! number of endpoints (`count`) share one *picker*, which is a chain and a map. The chain draws a
//! random index, and looks up the destination and that index in the map.
//!
//! ```text
//! @services   tcp . 10.43.0.5 . 80       : goto pick/2
//! @pick/2     tcp . 10.43.0.5 . 80 . 0   : 10.42.1.2 . 8080
//!             tcp . 10.43.0.5 . 80 . 1   : 10.42.2.2 . 8080
//! ```

use std::net::SocketAddr;

use caravel_net::Family;

pub(crate) use super::ruleset::Picker;
use super::ruleset::{RuleSet, Shared};
use crate::nftables::syntax::Syntax as _;
use crate::services::endpoints::Endpoint;

impl Picker {
    /// Returns the suffix of the picker's name. It contains `-port` if the picker serves node
    /// ports, and `-local` if the picker has only this node's endpoints.
    pub fn suffix(self) -> String {
        let port = if self.is_node_port { "-port" } else { "" };
        let local = if self.local { "-local" } else { "" };
        format!("{port}{local}")
    }

    /// Returns the name of a chain and its map, such as `pick-port/2` for the `purpose` `pick`.
    /// Session affinity uses other purposes.
    pub fn name_for(self, purpose: &str) -> String {
        format!("{purpose}{}/{}", self.suffix(), self.count)
    }

    /// Declares the chain and its map. They are always added in one transaction, because nft 1.0.6
    /// refuses to add a rule that uses an existing map of this type.
    pub fn declare(self, rules: &mut RuleSet, family: Family) {
        let (name, ip) = (self.name_for("pick"), family.ip());
        let address = if self.is_node_port {
            String::new()
        } else {
            format!("{ip} daddr . ")
        };
        let key = format!(
            "meta l4proto . {address}th dport . numgen random mod {}",
            self.count
        );
        let map_type = format!("typeof {key} : {ip} daddr . th dport;");
        rules.sets.insert(name.clone(), map_type);
        let rule = format!("dnat {ip} to {key} map @{name}");
        rules.chains.insert(name, vec![rule]);
    }

    /// Adds the endpoints of the destination `key`, and returns the verdict that picks among them.
    pub fn add(self, rules: &mut RuleSet, key: &str, endpoints: &[&Endpoint]) -> String {
        let name = self.name_for("pick");
        // Record that the rules need this picker, which other destinations may share.
        rules.shared.insert(Shared::Picker(self));
        let elements = rules.elements.entry(name.clone()).or_default();
        for (index, Endpoint { address, .. }) in endpoints.iter().enumerate() {
            let to = format!("{} . {}", address.ip(), address.port());
            elements.insert(format!("{key} . {index}"), to);
        }
        format!("goto {name}")
    }
}

/// Returns a rule that DNATs to one fixed address.
pub(crate) fn translate(protocol: &str, to: SocketAddr) -> String {
    format!("meta l4proto {protocol} dnat to {to}")
}

/// Formats an address for use in a chain's name, which may not contain colons.
pub(crate) fn label(address: SocketAddr) -> String {
    format!("{}/{}", address.ip(), address.port()).replace(':', ".")
}
