//! One entry of `--load-balancer-pool`: a CIDR, a range `FIRST-LAST`, or one address.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::family::{Family, number};

/// No pool may overlap the unspecified, loopback, multicast, reserved or IPv6 link-local ranges.
const RESERVED_RANGES: [&str; 6] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "224.0.0.0/3",
    "::/64",
    "fe80::/10",
    "ff00::/8",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    first: IpAddr,
    last: IpAddr,
}

impl Pool {
    pub fn family(self) -> Family {
        Family::of(self.first)
    }

    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    pub fn overlaps(self, range: IpNet) -> bool {
        self.first <= range.broadcast() && range.network() <= self.last
    }

    /// Returns the pool's addresses in order. It skips those that are probably network or broadcast
    /// addresses, such as `.0` and `.255`, unless the pool has only one address.
    pub fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let all = (number(self.first)..=number(self.last)).map(move |n| self.family().address(n));
        let has_one_address = self.first == self.last;
        all.filter(move |address| has_one_address || !is_network_or_broadcast(*address))
    }
}

/// Whether the address is the first or last of a /24 in IPv4, or the first of a /64 in IPv6.
fn is_network_or_broadcast(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => matches!(ip.octets(), [.., 0 | 255]),
        IpAddr::V6(ip) => matches!(ip.segments(), [.., 0, 0, 0, 0]),
    }
}

/// Why a text is not a usable pool.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    #[error("expected a CIDR, an IP address, or a range such as 192.0.2.200-192.0.2.250")]
    Syntax,
    #[error("{0} cannot be announced on a network")]
    Reserved(IpNet),
}

impl FromStr for Pool {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let (first, last) = parse_ends(text).ok_or(PoolError::Syntax)?;
        if first > last || first.is_ipv4() != last.is_ipv4() {
            return Err(PoolError::Syntax);
        }
        let pool = Self { first, last };
        let mut reserved = RESERVED_RANGES.iter().filter_map(|cidr| cidr.parse().ok());
        match reserved.find(|range| pool.overlaps(*range)) {
            Some(range) => Err(PoolError::Reserved(range)),
            None => Ok(pool),
        }
    }
}

/// Returns the first and the last address of a CIDR, a range or a single address.
fn parse_ends(text: &str) -> Option<(IpAddr, IpAddr)> {
    if let Ok(cidr) = text.trim().parse::<IpNet>() {
        return Some((cidr.network(), cidr.broadcast()));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((first.trim().parse().ok()?, last.trim().parse().ok()?))
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_is_parsed_from_a_cidr_a_range_or_an_address() {
        // Each case has a text and the pool's first two addresses, or `None` if the text is
        // invalid.
        for (text, expected) in [
            ("192.0.2.0/24", Some("192.0.2.1 192.0.2.2")),
            ("192.0.2.254 - 192.0.3.9", Some("192.0.2.254 192.0.3.1")),
            ("192.0.2.255", Some("192.0.2.255")),
            ("fd00::/64", Some("fd00::1 fd00::2")),
            ("192.0.2.9-192.0.2.1", None),
            ("192.0.2.1-fd00::1", None),
            ("192.0.2.200-250", None),
            ("0.0.0.0/0", None),
            ("ff02::1", None),
        ] {
            let Ok(pool) = text.parse::<Pool>() else {
                assert_eq!(expected, None, "{text}");
                continue;
            };
            let first_two = Vec::from_iter(pool.addresses().take(2).map(|ip| ip.to_string()));
            assert_eq!(Some(first_two.join(" ").as_str()), expected, "{text}");
            assert_eq!(pool.to_string().parse(), Ok(pool));
        }
    }
}
