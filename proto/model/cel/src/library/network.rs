//! Kubernetes' CEL libraries for IP addresses and CIDR ranges.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::budget::{Budget, Failure};
use crate::value::Value;

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    _: &mut Budget,
) -> Result<Option<Value>, Failure> {
    use Value::*;
    Ok(Some(match (name, arguments) {
        ("ip", [Text(text)]) => Ip(address(text)?),
        ("isIP", [Text(text)]) => Bool(address(text).is_ok()),
        ("ip.isCanonical", [Text(text)]) => Bool(address(text)?.to_string() == **text),
        ("string", [Ip(ip)]) => Value::text(ip.to_string()),
        (".family", [Ip(ip)]) => Int(if ip.is_ipv4() { 4 } else { 6 }),
        (".isUnspecified", [Ip(ip)]) => Bool(ip.is_unspecified()),
        (".isLoopback", [Ip(ip)]) => Bool(ip.is_loopback()),
        (".isLinkLocalUnicast", [Ip(ip)]) => Bool(is_link_local(ip)),
        (".isLinkLocalMulticast", [Ip(IpAddr::V4(ip))]) => {
            Bool(matches!(ip.octets(), [224, 0, 0, _]))
        }
        (".isLinkLocalMulticast", [Ip(IpAddr::V6(ip))]) => {
            // The prefix is `ffX2`, where X holds flags and 2 is the link-local scope.
            Bool(ip.segments()[0] & 0xff0f == 0xff02)
        }
        (".isGlobalUnicast", [Ip(ip)]) => Bool(
            !(ip.is_unspecified()
                || ip.is_loopback()
                || ip.is_multicast()
                || is_link_local(ip)
                || *ip == Ipv4Addr::BROADCAST),
        ),
        ("cidr", [Text(text)]) => Cidr(range(text)?),
        ("isCIDR", [Text(text)]) => Bool(range(text).is_ok()),
        ("string", [Cidr(net)]) => Value::text(net.to_string()),
        (".containsIP", [Cidr(net), Ip(ip)]) => Bool(net.contains(ip)),
        (".containsIP", [Cidr(net), Text(text)]) => Bool(net.contains(&address(text)?)),
        (".containsCIDR", [Cidr(net), Cidr(other)]) => Bool(net.contains(other)),
        (".containsCIDR", [Cidr(net), Text(text)]) => Bool(net.contains(&range(text)?)),
        (".ip", [Cidr(net)]) => Ip(net.addr()),
        (".masked", [Cidr(net)]) => Cidr(net.trunc()),
        (".prefixLength", [Cidr(net)]) => Int(net.prefix_len().into()),
        _ => return Ok(None),
    }))
}

fn is_link_local(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn address(text: &str) -> Result<IpAddr, Failure> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical() == ip => Ok(ip),
        Ok(_) => Err(Failure::of(format!(
            "IPv4-mapped IPv6 address {text:?} is not allowed"
        ))),
        Err(_) => Err(Failure::of(format!(
            "IP Address {text:?} parse error during conversion from string"
        ))),
    }
}

fn range(text: &str) -> Result<IpNet, Failure> {
    let net = text.split_once('/').and_then(|(ip, digits)| {
        // The length may not have a sign or leading zeros.
        let length = digits
            .parse::<u8>()
            .ok()
            .filter(|length| length.to_string() == digits)?;
        IpNet::new(address(ip).ok()?, length).ok()
    });
    net.ok_or_else(|| {
        Failure::of(format!(
            "network address parse error during conversion from string: {text:?}"
        ))
    })
}
