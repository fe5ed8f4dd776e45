//! Client IP session affinity, without a chain or a set per endpoint or port (ADR 43). Pure.
//!
//! A connection takes two lookups. A *destination* is a protocol, address and port of a Service. A
//! map per namespace remembers an endpoint IP for each client and destination. The map `sticky`
//! turns the destination and that IP into the endpoint's address and port, for as long as the
//! endpoint exists. If either lookup fails, the chain `draw` picks a random endpoint.
//!
//! ```text
//! @affinity/NAMESPACE   client . tcp . 10.43.0.5 . 80      : 10.42.2.2
//! @sticky               tcp . 10.43.0.5 . 80 . 10.42.2.2   : 10.42.2.2 . 8080
//! ```
//!
//! While an endpoint's node is unreachable, the endpoint's element of `sticky` points to a
//! substitute. The affinity map still has the original IP for its clients, so they return to the
//! original endpoint afterwards.
//!
//! nft cannot use the result of one lookup in the key of another, so the first lookup writes the IP
//! into the packet's destination address, and the second reads it from there. Conntrack still knows
//! the original address, and the DNAT overwrites the field.
//!
//! Chains are shared. A [`Picker`] identifies the `draw` chain of all destinations with the same
//! number of endpoints. Its flag `by_port` is set for node ports, whose keys have no address. A
//! [`Sticky`] identifies the chain that does the two lookups, for one namespace, timeout and
//! picker.

use std::collections::BTreeSet;

use caravel_net::Family;

use super::ruleset::{Picker, RuleSet, Shared, Sticky};
use crate::nftables::syntax::Syntax as _;
use crate::services::endpoints::Endpoint;

/// The most pairs of a client and a destination that a node remembers per namespace. Further
/// clients are served without affinity.
const MAX_CLIENTS: usize = 1 << 18;

/// Declares the `sticky` maps, which always exist. The suffix `-port` is for node ports, and
/// `-local` for the traffic policy `Local`.
pub(crate) fn permanent_maps(family: Family) -> String {
    let (ip, addr) = (family.ip(), family.addr());
    let mut maps = String::new();
    for (port, address) in [("", format!("{addr} . ")), ("-port", String::new())] {
        for local in ["", "-local"] {
            maps += &format!(
                "add map {ip} caravel sticky{port}{local} {{ type inet_proto . {address}inet_service . {addr} : {addr} . inet_service; }}\n"
            );
        }
    }
    maps
}

/// Returns the expression for the original destination, in the form of a key of the map `services`,
/// or of `nodeports` for a node port.
fn destination(picker: Picker, family: Family) -> String {
    if picker.by_port {
        "meta l4proto . th dport".to_owned()
    } else {
        format!(
            "meta l4proto . ct original {} daddr . th dport",
            family.ip()
        )
    }
}

/// The key of a client and its destination. nft 1.0.6 cannot update a map whose key has more than 16 bytes, so IPv6 uses a 64-bit hash.
fn client(family: Family) -> String {
    let ip = family.ip();
    let fields = format!("{ip} saddr . meta l4proto . ct original {ip} daddr . th dport");
    match family {
        Family::V4 => fields,
        Family::V6 => [1, 2]
            .map(|seed| format!("jhash {fields} mod {} seed {seed}", u32::MAX))
            .join(" . "),
    }
}

/// Declares the map that remembers the endpoints of a namespace's clients.
pub(crate) fn declare_clients(rules: &mut RuleSet, namespace: &str, family: Family) {
    let types = match family {
        Family::V4 => "type ipv4_addr . inet_proto . ipv4_addr . inet_service : ipv4_addr",
        // Two 32-bit integers, for which nft has no type name.
        Family::V6 => "typeof numgen random mod 2 . numgen random mod 2 : ip6 daddr",
    };
    let declaration = format!("{types}; flags dynamic,timeout; size {MAX_CLIENTS};");
    rules
        .sets
        .insert(format!("affinity/{namespace}"), declaration);
}

/// Declares the chain and the map that pick a random endpoint IP for a new client.
pub(crate) fn declare_draw(rules: &mut RuleSet, picker: Picker, family: Family) {
    let (name, ip) = (picker.name_for("draw"), family.ip());
    let key = format!(
        "{} . numgen random mod {}",
        destination(picker, family),
        picker.count
    );
    rules
        .sets
        .insert(name.clone(), format!("typeof {key} : {ip} daddr;"));
    let rule = format!("{ip} daddr set {key} map @{name}");
    rules.chains.insert(name, vec![rule]);
}

impl Sticky {
    fn name(&self) -> String {
        format!(
            "{}/{}/{}s",
            self.picker.name_for("sticky"),
            self.namespace,
            self.seconds
        )
    }

    pub fn declare(&self, rules: &mut RuleSet, family: Family) {
        let Self {
            namespace,
            seconds,
            picker,
        } = self;
        let (ip, clients) = (family.ip(), format!("@affinity/{namespace}"));
        let client = client(family);
        let remember = format!("update {clients} {{ {client} timeout {seconds}s : {ip} daddr }}");
        let translate = format!(
            "dnat {ip} to {} . {ip} daddr map @sticky{}",
            destination(*picker, family),
            picker.suffix()
        );
        let body = vec![
            // A failed lookup skips the rest of this rule: the client is new, or its endpoint was
            // removed.
            format!("{ip} daddr set {client} map {clients} {remember} {translate}"),
            format!("delete {clients} {{ {client} : {ip} daddr }}"),
            format!("jump {}", picker.name_for("draw")),
            remember,
            translate,
            "drop".to_owned(),
        ];
        rules.chains.insert(self.name(), body);
    }

    /// Adds the endpoints of the destination `key`, and returns the verdict that picks among them.
    /// `endpoints` must not be empty. `avoided` are the endpoints on unreachable nodes, whose
    /// clients get a substitute.
    pub fn add(
        self,
        rules: &mut RuleSet,
        key: &str,
        endpoints: &[&Endpoint],
        avoided: &[Endpoint],
    ) -> String {
        let (draw, sticky_map) = (
            self.picker.name_for("draw"),
            format!("sticky{}", self.picker.suffix()),
        );
        for ip in avoided.iter().map(|endpoint| endpoint.address.ip()) {
            let substitute = endpoints[caravel_net::number(ip) as usize % endpoints.len()].address;
            rules.element(
                &sticky_map,
                format!("{key} . {ip}"),
                format!("{} . {}", substitute.ip(), substitute.port()),
            );
        }
        for (index, Endpoint { address, .. }) in endpoints.iter().enumerate() {
            let ip = address.ip();
            rules.element(&draw, format!("{key} . {index}"), ip.to_string());
            rules.element(
                &sticky_map,
                format!("{key} . {ip}"),
                format!("{ip} . {}", address.port()),
            );
        }
        let verdict = format!("goto {}", self.name());
        // Record the shared chains and maps that this destination needs.
        rules.shared.extend([
            Shared::Draw(self.picker),
            Shared::Affinity(self.namespace.clone()),
            Shared::Sticky(self),
        ]);
        verdict
    }
}

/// Removes endpoints with a duplicate IP. The affinity map stores only an IP for each client, so it
/// could not tell such endpoints apart.
pub(crate) fn keep_distinct(endpoints: &mut Vec<&Endpoint>) {
    let mut seen = BTreeSet::new();
    endpoints.retain(|endpoint| seen.insert(endpoint.address.ip()));
}
