//! The networks that cluster IPs come from: the server's own, and those of further ServiceCIDRs that are ready.
//!
//! Upstream: pkg/registry/core/service/ipallocator/cidrallocator.go.

use caravel_store::{Change, Entry, Expect, Snapshot};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use rand::Rng;
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The network of cluster IPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceRange {
    first: u32,
    /// Addresses in all, network and broadcast among them.
    size: u32,
}

impl ServiceRange {
    /// Reads `10.43.0.0/16`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (address, bits) = text.split_once('/').ok_or("must be ADDRESS/BITS")?;
        let address: Ipv4Addr = address
            .parse()
            .map_err(|_| "must be an IPv4 network".to_owned())?;
        let bits: u32 = bits
            .parse()
            .ok()
            .filter(|bits| (8..=30).contains(bits))
            .ok_or("must have between 8 and 30 bits")?;
        let size = 1u32 << (32 - bits);
        Ok(Self {
            first: u32::from(address) & !(size - 1),
            size,
        })
    }

    fn at(self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from(self.first + offset)
    }

    /// Whether an address may be a service's.
    pub(crate) fn holds(self, address: Ipv4Addr) -> bool {
        let offset = u32::from(address).wrapping_sub(self.first);
        offset > 0 && offset < self.size - 1
    }

    /// A free address. The lower band (at most 256) is left to those who choose their own, as long as there is another.
    pub(crate) fn free(self, snapshot: &Snapshot) -> Option<Ipv4Addr> {
        let low = (self.size / 16).clamp(16, 256).min(self.size / 2).max(1);
        let usable = self.size - 1;
        let is_free = |offset: &u32| snapshot.entry(&ip_key(self.at(*offset))).is_none();
        let start = rand::rng().random_range(low..usable);
        (start..usable)
            .chain(low..start)
            .chain(1..low)
            .find(is_free)
            .map(|offset| self.at(offset))
    }
}

impl fmt::Display for ServiceRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.at(0), self.size.leading_zeros() + 1)
    }
}

/// A network, and the ServiceCIDR that it stands in, if it is not the server's own.
pub(crate) struct Range {
    pub network: ServiceRange,
    of: Option<Arc<Entry>>,
}

impl Range {
    /// What an allocation from it relies on: that it is not being taken away.
    pub fn check(&self) -> Option<Change> {
        self.of.as_ref().map(|entry| Change::Check {
            key: entry.key.clone(),
            expect: Expect::At(entry.revision),
        })
    }
}

/// All of them, in the order in which they are used.
pub(crate) fn all(own: ServiceRange, snapshot: &Snapshot) -> Vec<Range> {
    let mut ranges = vec![Range {
        network: own,
        of: None,
    }];
    let more = <ServiceCIDR as caravel_api::Kind>::row().prefix(None);
    for entry in snapshot.list(&more) {
        let Ok(cidr) = entry.decode::<ServiceCIDR>() else {
            tracing::error!(key = %entry.key, "a ServiceCIDR cannot be read");
            continue;
        };
        if entry.meta.is_terminating() || !is_ready(&cidr) {
            continue;
        }
        let networks = cidr
            .spec
            .iter()
            .flat_map(|spec| spec.cidrs.iter().flatten());
        let networks = networks.filter_map(|text| ServiceRange::parse(text).ok());
        ranges.extend(
            networks
                .filter(|network| *network != own)
                .map(|network| Range {
                    network,
                    of: Some(entry.clone()),
                }),
        );
    }
    ranges
}

fn is_ready(cidr: &ServiceCIDR) -> bool {
    let status = cidr.status.as_ref();
    let mut conditions = status
        .into_iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub(crate) fn ip_key(address: Ipv4Addr) -> caravel_api::Key {
    <k8s_openapi::api::networking::v1::IPAddress as caravel_api::Kind>::row()
        .key("", &address.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges() {
        let range = ServiceRange::parse("10.43.0.0/16").unwrap();
        assert_eq!(range.at(1), Ipv4Addr::new(10, 43, 0, 1));
        assert_eq!(range.to_string(), "10.43.0.0/16");
        for (address, holds) in [
            ("10.43.0.0", false),
            ("10.43.0.1", true),
            ("10.43.255.254", true),
            ("10.43.255.255", false),
            ("10.44.0.1", false),
        ] {
            assert_eq!(range.holds(address.parse().unwrap()), holds, "{address}");
        }
        for bad in ["", "10.43.0.0", "x/16", "10.0.0.0/31", "fd00::/108"] {
            assert!(ServiceRange::parse(bad).is_err(), "{bad}");
        }
    }
}
