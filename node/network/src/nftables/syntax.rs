//! The nftables keywords of each IP family.

use caravel_net::Family;

pub(crate) trait Syntax {
    /// Returns `ip` or `ip6`, which names both a table's family and the protocol in a match.
    fn ip(self) -> &'static str;
    /// Returns the name of the address type, for the declaration of a set.
    fn addr(self) -> &'static str;
}

impl Syntax for Family {
    fn ip(self) -> &'static str {
        match self {
            Self::V4 => "ip",
            Self::V6 => "ip6",
        }
    }

    fn addr(self) -> &'static str {
        match self {
            Self::V4 => "ipv4_addr",
            Self::V6 => "ipv6_addr",
        }
    }
}

/// Returns commands that delete a table, such as `ip caravel`, and succeed even if it does not
/// exist.
pub(crate) fn removal(table: &str) -> String {
    format!("add table {table}\ndelete table {table}\n")
}
