//! One entry of `--load-balancer-pool`: a CIDR, a range `FIRST-LAST`, or one address.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::family::{Family, number};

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
        all.filter(move |address| {
            let is_special = match address {
                IpAddr::V4(ip) => matches!(ip.octets()[3], 0 | 255),
                IpAddr::V6(ip) => ip.segments()[4..] == [0; 4],
            };
            !is_special || self.first == self.last
        })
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
        let address = |part: &str| part.trim().parse::<IpAddr>().ok();
        let ends = match (text.trim().parse::<IpNet>(), text.split_once('-')) {
            (Ok(range), _) => Some((range.network(), range.broadcast())),
            (_, Some((first, last))) => address(first).zip(address(last)),
            _ => address(text).zip(address(text)),
        };
        let (first, last) = ends
            .filter(|(first, last)| first <= last && first.is_ipv4() == last.is_ipv4())
            .ok_or(PoolError::Syntax)?;
        let pool = Self { first, last };
        // These are the unspecified, loopback, link-local, multicast and reserved ranges.
        let special = "0.0.0.0/8 127.0.0.0/8 224.0.0.0/3 ::/64 fe80::/10 ff00::/8".split(' ');
        let mut special = special.filter_map(|cidr| cidr.parse().ok());
        match special.find(|range| pool.overlaps(*range)) {
            Some(range) => Err(PoolError::Reserved(range)),
            None => Ok(pool),
        }
    }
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
            let first = text.parse::<Pool>().ok().map(|pool| {
                assert_eq!(pool.to_string().parse(), Ok(pool));
                Vec::from_iter(pool.addresses().take(2).map(|address| address.to_string()))
                    .join(" ")
            });
            assert_eq!(first.as_deref(), expected, "{text}");
        }
    }
}
