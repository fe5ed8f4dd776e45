//! A placeholder IP address for a node's certificate. It replaces an address that another machine
//! also has, as happens behind NAT.

use std::net::{IpAddr, Ipv6Addr};

/// 100::/64 is the discard prefix of RFC 6666, so no client connects to it.
const DISCARD: u128 = 0x100 << 112;

/// Returns an unroutable address that is derived from `address`. When the node finds it in its
/// certificate, it knows that the certificate was issued for its current address, although the
/// certificate is not valid for that address.
#[must_use]
pub fn placeholder(address: IpAddr) -> IpAddr {
    let host = match address.to_canonical() {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits() & u128::from(u64::MAX),
    };
    Ipv6Addr::from_bits(DISCARD | host).into()
}
