//! The words of nftables for each IP family.

use caravel_net::Family;

pub(crate) trait Syntax {
    /// The family of a table, and the protocol in a match.
    fn ip(self) -> &'static str;
    /// The type of an address.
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

/// Commands that succeed whether or not the table (`ip caravel`) exists.
pub(crate) fn removal(table: &str) -> String {
    format!("add table {table}\ndelete table {table}\n")
}
