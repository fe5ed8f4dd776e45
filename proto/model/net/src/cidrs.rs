//! [`Cidrs`] holds either one IP range, or one IPv4 and one IPv6 range. It is the type of
//! `--cluster-cidr`, `--service-cidr` and a node's `podCIDRs`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::family::{Family, number};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidrs {
    primary: IpNet,
    secondary: Option<IpNet>,
}

/// Why a list of ranges is invalid.
#[derive(Debug, thiserror::Error)]
pub enum CidrsError {
    #[error("{0:?} is not a CIDR")]
    Syntax(String),
    #[error("expected one CIDR, or one IPv4 and one IPv6 CIDR")]
    Families,
}

impl Cidrs {
    /// The first range is the primary one.
    ///
    /// # Errors
    /// `ranges` is neither a single range nor one range of each family.
    pub fn new(ranges: &[IpNet]) -> Result<Self, CidrsError> {
        match *ranges {
            [primary] => Ok(primary.into()),
            [primary, secondary] if primary.addr().is_ipv4() != secondary.addr().is_ipv4() => {
                let secondary = Some(secondary);
                Ok(Self { primary, secondary })
            }
            _ => Err(CidrsError::Families),
        }
    }

    pub fn primary(self) -> IpNet {
        self.primary
    }

    pub fn iter(self) -> impl Iterator<Item = IpNet> + Clone {
        std::iter::once(self.primary).chain(self.secondary)
    }

    pub fn families(self) -> impl Iterator<Item = Family> + Clone {
        self.iter().map(|range| Family::of(range.addr()))
    }

    pub fn of(self, family: Family) -> Option<IpNet> {
        self.iter().find(|range| family.has(range.addr()))
    }

    pub fn contains(self, address: IpAddr) -> bool {
        self.iter().any(|range| range.contains(&address))
    }
}

impl From<IpNet> for Cidrs {
    fn from(primary: IpNet) -> Self {
        let secondary = None;
        Self { primary, secondary }
    }
}

impl FromStr for Cidrs {
    type Err = CidrsError;

    fn from_str(text: &str) -> Result<Self, CidrsError> {
        let parse = |part: &str| {
            part.trim()
                .parse()
                .map_err(|_| CidrsError::Syntax(part.to_owned()))
        };
        Self::new(&text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?)
    }
}

impl fmt::Display for Cidrs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.primary)?;
        if let Some(secondary) = self.secondary {
            write!(f, ",{secondary}")?;
        }
        Ok(())
    }
}

/// The address at `offset` from the start of `range`.
pub fn nth(range: IpNet, offset: u128) -> IpAddr {
    let family = Family::of(range.addr());
    let start = number(range.network());
    family.address(start.wrapping_add(offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_range_for_each_family_at_most() {
        for (text, expected) in [
            ("10.42.0.0/16", Some("10.42.0.0/16")),
            ("fd00::/56, 10.42.0.0/16", Some("fd00::/56,10.42.0.0/16")),
            ("10.42.0.0/16,10.44.0.0/16", None),
            // A leading zero is accepted, and does not make the number octal.
            ("10.042.0.0/16", Some("10.42.0.0/16")),
            ("10.42.0.0", None),
            ("", None),
        ] {
            let read = text.parse::<Cidrs>().ok().map(|cidrs| cidrs.to_string());
            assert_eq!(read.as_deref(), expected, "{text}");
        }
    }
}
