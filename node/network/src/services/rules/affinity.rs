//! Client IP session affinity, without a chain or a set per endpoint or port (ADR 43). This
//! module does no I/O.
//!
//! A connection to a *destination* (a Service's protocol, address and port) takes two lookups. The
//! first finds the endpoint IP that the client used before. The second finds that endpoint's port,
//! and fails if the endpoint was removed. If either fails, the chain `draw` picks a random
//! endpoint.
//!
//! ```text
//! @affinity/NAMESPACE   client . tcp . 10.43.0.5 . 80      : 10.42.2.2
//! @sticky               tcp . 10.43.0.5 . 80 . 10.42.2.2   : 10.42.2.2 . 8080
//! ```
//!
//! Destinations share a `draw` chain if they have the same [`Picker`]: the number of endpoints, and
//! whether the destination is a node port or has the traffic policy `Local`.

use std::collections::BTreeSet;

use caravel_net::Family;

use super::ruleset::{AffinityChain, Picker, RuleSet, Shared};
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
    // The key of a node port has no address.
    for (port_suffix, address_field) in [("", format!("{addr} . ")), ("-port", String::new())] {
        for local_suffix in ["", "-local"] {
            maps += &format!(
                "add map {ip} caravel sticky{port_suffix}{local_suffix} {{ type inet_proto . {address_field}inet_service . {addr} : {addr} . inet_service; }}\n"
            );
        }
    }
    maps
}

/// Returns the expression for the original destination, in the form of a key of the map `services`,
/// or of `nodeports` for a node port.
fn destination(picker: Picker, family: Family) -> String {
    if picker.is_node_port {
        "meta l4proto . th dport".to_owned()
    } else {
        format!(
            "meta l4proto . ct original {} daddr . th dport",
            family.ip()
        )
    }
}

/// Returns the key of a client and its destination. nft 1.0.6 cannot update a map whose key has
/// more than 16 bytes, so IPv6 uses two 32-bit hashes with different seeds.
fn client_key(family: Family) -> String {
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
        // The key is the two hashes of `client_key`. nft has no type name for a 32-bit integer, so
        // the type is given by an expression that has it. That expression is never evaluated.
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

// An `AffinityChain` identifies the chain that does the two lookups. Destinations share that chain
// if they have the same namespace, affinity timeout and `Picker`.
impl AffinityChain {
    fn name(&self) -> String {
        format!(
            "{}/{}/{}s",
            self.picker.name_for("sticky"),
            self.namespace,
            self.seconds
        )
    }

    /// Declares the chain.
    ///
    /// nft cannot use the result of one lookup in the key of another, so the first lookup writes
    /// the IP into the packet's destination address, and the second reads it from there. Conntrack
    /// still knows the original address, and the DNAT overwrites the field.
    pub fn declare(&self, rules: &mut RuleSet, family: Family) {
        let Self {
            namespace,
            seconds,
            picker,
        } = self;
        let (ip, affinity_map) = (family.ip(), format!("@affinity/{namespace}"));
        let key = client_key(family);
        // Stores the packet's destination address as the client's endpoint, or renews the entry.
        let remember = format!("update {affinity_map} {{ {key} timeout {seconds}s : {ip} daddr }}");
        // The second lookup. If it succeeds, the DNAT ends the chain.
        let translate = format!(
            "dnat {ip} to {} . {ip} daddr map @sticky{}",
            destination(*picker, family),
            picker.suffix()
        );
        let body = vec![
            // A known client needs only this rule. A failed lookup skips the rest of the rule: the
            // client is new, or its endpoint was removed.
            format!("{ip} daddr set {key} map {affinity_map} {remember} {translate}"),
            // Forget the removed endpoint, if there is one.
            format!("delete {affinity_map} {{ {key} : {ip} daddr }}"),
            // Write a random endpoint's IP into the packet.
            format!("jump {}", picker.name_for("draw")),
            // `remember` fails if the map is full, which would skip the rest of its rule. So
            // `translate` is a separate rule, and the client is still served.
            remember,
            translate,
            "drop".to_owned(),
        ];
        rules.chains.insert(self.name(), body);
    }

    /// Adds the endpoints of the destination `key`, and returns the verdict that picks among them.
    /// `endpoints` must not be empty.
    ///
    /// `avoided` are the endpoints on unreachable nodes. Their clients should return to them after
    /// the outage, so their IPs stay in the map `sticky`, and map to substitutes meanwhile.
    pub fn add(
        self,
        rules: &mut RuleSet,
        key: &str,
        endpoints: &[&Endpoint],
        avoided: &[Endpoint],
    ) -> String {
        let draw_map = self.picker.name_for("draw");
        let sticky_map = format!("sticky{}", self.picker.suffix());
        for ip in avoided.iter().map(|endpoint| endpoint.address.ip()) {
            // Choose by IP, so that avoided endpoints can get different substitutes.
            let index = caravel_net::number(ip) as usize % endpoints.len();
            let substitute = endpoints[index].address;
            rules.element(
                &sticky_map,
                format!("{key} . {ip}"),
                format!("{} . {}", substitute.ip(), substitute.port()),
            );
        }
        for (index, Endpoint { address, .. }) in endpoints.iter().enumerate() {
            let ip = address.ip();
            rules.element(&draw_map, format!("{key} . {index}"), ip.to_string());
            rules.element(
                &sticky_map,
                format!("{key} . {ip}"),
                format!("{ip} . {}", address.port()),
            );
        }
        let verdict = format!("goto {}", self.name());
        // Record the shared chains and maps that this destination needs.
        rules.shared.extend([
            Shared::AffinityPicker(self.picker),
            Shared::AffinityClients(self.namespace.clone()),
            Shared::AffinityChain(self),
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
