//! The CIDRs that cluster IPs are allocated from: those of the server's configuration, and those of
//! additional ServiceCIDR objects that are ready.
//!
//! Upstream: pkg/registry/core/service/ipallocator/cidrallocator.go.

use caravel_net::{Cidrs, Family, nth, number};
use caravel_store::{Change, Entry, Expect, Snapshot};
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use std::net::IpAddr;
use std::sync::Arc;

/// A network of cluster IPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceRange(IpNet);

impl ServiceRange {
    pub(crate) fn new(network: IpNet) -> Result<Self, String> {
        let prefix_lengths = match network {
            IpNet::V4(_) => 8..=30,
            IpNet::V6(_) => 48..=126,
        };
        match prefix_lengths.contains(&network.prefix_len()) {
            true => Ok(Self(network.trunc())),
            false => Err(format!(
                "must have between {} and {} bits",
                prefix_lengths.start(),
                prefix_lengths.end()
            )),
        }
    }

    pub(crate) fn family(self) -> Family {
        Family::of(self.0.addr())
    }

    fn size(self) -> u128 {
        1 << (self.0.max_prefix_len() - self.0.prefix_len())
    }

    /// The offset after the last usable address. Only IPv4 has a broadcast address.
    fn end(self) -> u128 {
        if self.family() == Family::V4 {
            self.size() - 1
        } else {
            self.size()
        }
    }

    /// Whether the address is in the network and usable as a cluster IP.
    pub(crate) fn holds(self, address: IpAddr) -> bool {
        let offset = number(address).wrapping_sub(number(self.0.network()));
        self.family().has(address) && (1..self.end()).contains(&offset)
    }

    /// Picks a random free address. The lowest addresses (at most 256) are left for Services that
    /// request a specific one, and are used only when the rest is full.
    pub(crate) fn pick_free_address(self, snapshot: &Snapshot) -> Option<IpAddr> {
        let reserved_end = (self.size() / 16).clamp(16, 256).min(self.size() / 2);
        let start = caravel_host::random::range(reserved_end..self.end());
        (start..self.end())
            .chain(reserved_end..start)
            .chain(1..reserved_end)
            .map(|offset| nth(self.0, offset))
            .find(|address| snapshot.entry(&ip_key(*address)).is_none())
    }
}

/// A network and the ServiceCIDR object that defines it, if any. The server's configured CIDRs have
/// no such object.
pub(crate) struct Range {
    pub network: ServiceRange,
    service_cidr: Option<Arc<Entry>>,
}

impl Range {
    /// The precondition for an allocation from this range: the range's ServiceCIDR must be
    /// unchanged at the commit. That ensures that the deletion of the ServiceCIDR has not begun.
    pub fn precondition(&self) -> Option<Change> {
        self.service_cidr.as_ref().map(|entry| Change::Check {
            key: entry.key.clone(),
            expect: Expect::At(entry.revision),
        })
    }
}

/// All usable ranges, in the order of allocation: the server's configured CIDRs come first.
pub(crate) fn all(configured_cidrs: Cidrs, snapshot: &Snapshot) -> Vec<Range> {
    let configured_networks = Vec::from_iter(
        configured_cidrs
            .iter()
            .filter_map(|network| ServiceRange::new(network).ok()),
    );
    let configured = configured_networks.iter().map(|&network| Range {
        network,
        service_cidr: None,
    });
    let mut ranges: Vec<Range> = configured.collect();
    let service_cidr_keys = <ServiceCIDR as caravel_api::Kind>::resource_type().prefix(None);
    for entry in snapshot.list(&service_cidr_keys) {
        let Ok(cidr) = entry.decode::<ServiceCIDR>() else {
            tracing::error!(key = %entry.key, "a ServiceCIDR cannot be read");
            continue;
        };
        if entry.meta.is_terminating() || !is_ready(&cidr) {
            continue;
        }
        for network in valid_networks(&cidr) {
            if !configured_networks.contains(&network) {
                ranges.push(Range {
                    network,
                    service_cidr: Some(entry.clone()),
                });
            }
        }
    }
    ranges
}

fn valid_networks(cidr: &ServiceCIDR) -> impl Iterator<Item = ServiceRange> {
    let texts = cidr
        .spec
        .iter()
        .flat_map(|spec| spec.cidrs.iter().flatten());
    texts
        .filter_map(|text| text.parse::<IpNet>().ok())
        .filter_map(|network| ServiceRange::new(network).ok())
}

fn is_ready(cidr: &ServiceCIDR) -> bool {
    let status = cidr.status.as_ref();
    let mut conditions = status
        .into_iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The key of the IPAddress object that exists while `address` is allocated.
pub(crate) fn ip_key(address: IpAddr) -> caravel_api::Key {
    <k8s_openapi::api::networking::v1::IPAddress as caravel_api::Kind>::resource_type()
        .key("", &address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges() {
        let range = |text: &str| ServiceRange::new(text.parse().unwrap());
        for (network, address, holds) in [
            ("10.43.0.0/16", "10.43.0.0", false),
            ("10.43.0.0/16", "10.43.0.1", true),
            ("10.43.0.0/16", "10.43.255.254", true),
            ("10.43.0.0/16", "10.43.255.255", false),
            ("10.43.0.0/16", "10.44.0.1", false),
            // This IPv6 address has the same numeric value as 10.43.0.1.
            ("10.43.0.0/16", "::a2b:1", false),
            ("fd00::/112", "fd00::", false),
            ("fd00::/112", "fd00::ffff", true),
            ("fd00::/112", "fd00::1:0", false),
        ] {
            let found = range(network).unwrap().holds(address.parse().unwrap());
            assert_eq!(found, holds, "{address}");
        }
        for bad in ["10.0.0.0/31", "fd00::/8", "fd00::/128"] {
            assert!(range(bad).is_err(), "{bad}");
        }
    }
}
