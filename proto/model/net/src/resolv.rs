//! Parses `resolv.conf` for cluster DNS and for pods. It accepts whatever libc does, and never
//! fails.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvConf {
    pub nameservers: Vec<Nameserver>,
    /// The search domains, without trailing dots.
    pub search: Vec<String>,
    pub options: Vec<String>,
    /// The `nameserver` lines that have no address.
    pub ignored: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nameserver {
    pub ip: IpAddr,
    /// The name or index of the interface, as in `fe80::1%eth0`.
    pub scope: Option<String>,
}

impl ResolvConf {
    /// Only the last `search` or `domain` line takes effect. Options accumulate, and a later option
    /// replaces an earlier one with the same name.
    pub fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let content = line.split(['#', ';']).next().unwrap_or_default();
            let mut words = content.split_whitespace();
            match words.next() {
                Some("nameserver") => match words.next().and_then(Nameserver::parse) {
                    Some(server) => conf.nameservers.push(server),
                    None => conf.ignored.push(line.trim().to_owned()),
                },
                Some("search" | "domain") => {
                    let domains = words.map(|word| word.trim_end_matches('.').to_owned());
                    conf.search = domains.filter(|domain| !domain.is_empty()).collect();
                }
                Some("options") => words.for_each(|option| conf.set_option(option)),
                _ => {}
            }
        }
        conf
    }

    /// Adds an option, `name` or `name:value`, and replaces an earlier one with that name.
    pub fn set_option(&mut self, option: &str) {
        self.options
            .retain(|old| option_name(old) != option_name(option));
        self.options.push(option.to_owned());
    }
}

fn option_name(option: &str) -> &str {
    option.split_once(':').map_or(option, |(name, _value)| name)
}

impl Nameserver {
    pub fn parse(word: &str) -> Option<Self> {
        let (address, scope) = word.split_once('%').unwrap_or((word, ""));
        let ip = match address.parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical(),
            Err(_) => inet_aton(address)?.into(),
        };
        let scope = (ip.is_ipv6() && !scope.is_empty()).then(|| scope.to_owned());
        Some(Self { ip, scope })
    }

    /// Whether this nameserver can be reached only from the host's network namespace.
    pub fn is_host_local(&self) -> bool {
        let is_link_local = matches!(self.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        self.ip.is_loopback() || self.ip.is_unspecified() || is_link_local
    }
}

impl From<IpAddr> for Nameserver {
    fn from(ip: IpAddr) -> Self {
        Self { ip, scope: None }
    }
}

/// Parses an IPv4 address as libc's `inet_aton` does. A part may be octal or hexadecimal, and the
/// last part fills the remaining bytes, so `127.1` is `127.0.0.1`.
fn inet_aton(text: &str) -> Option<Ipv4Addr> {
    let number = |part: &str| match part.as_bytes() {
        [b'0', b'x' | b'X', ..] => u32::from_str_radix(&part[2..], 16).ok(),
        [b'0', ..] => u32::from_str_radix(part, 8).ok(),
        _ => part.parse().ok(),
    };
    let parts: Vec<u32> = text.split('.').map(number).collect::<Option<_>>()?;
    let (last, leading) = parts.split_last()?;
    if leading.len() > 3 {
        return None;
    }
    // The last part must fit into the bytes that the leading parts leave.
    let max_last = u32::MAX >> (8 * leading.len());
    if *last > max_last {
        return None;
    }
    let mut octets = last.to_be_bytes();
    for (octet, part) in octets.iter_mut().zip(leading) {
        *octet = u8::try_from(*part).ok()?;
    }
    Some(octets.into())
}

impl fmt::Display for Nameserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.scope {
            Some(scope) => write!(f, "{}%{scope}", self.ip),
            None => write!(f, "{}", self.ip),
        }
    }
}

impl fmt::Display for ResolvConf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.search.is_empty() {
            writeln!(f, "search {}", self.search.join(" "))?;
        }
        for server in &self.nameservers {
            writeln!(f, "nameserver {server}")?;
        }
        if !self.options.is_empty() {
            writeln!(f, "options {}", self.options.join(" "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_libc_reads() {
        #[rustfmt::skip] // a table
        let cases = [
            ("nameserver 192.0.2.1 # the router", "nameserver 192.0.2.1\n"),
            ("nameserver\t192.0.2.1;x\r\n  nameserver ::1", "nameserver 192.0.2.1\nnameserver ::1\n"),
            ("nameserver fe80::53%eth0", "nameserver fe80::53%eth0\n"),
            ("nameserver ::ffff:192.0.2.1", "nameserver 192.0.2.1\n"),
            ("nameserver 127.1\nnameserver 0300.0.0x2.01", "nameserver 127.0.0.1\nnameserver 192.0.2.1\n"),
            ("nameserver 192.0.2.1 192.0.2.2", "nameserver 192.0.2.1\n"),
            ("#nameserver 192.0.2.1\n; nameserver 192.0.2.2\nnameserver192.0.2.3", ""),
            ("nameserver 1.2.3.4.5\nnameserver 256.1.1.1\nnameserver 1.2.3.256\nnameserver", ""),
            ("domain a\nsearch b. c . # d", "search b c\n"),
            ("search a\nsearch .", ""),
            ("options ndots:1 edns0\noptions ndots:2", "options edns0 ndots:2\n"),
        ];
        for (text, expected) in cases {
            assert_eq!(ResolvConf::parse(text).to_string(), expected, "{text}");
        }
        let ignored = ResolvConf::parse("nameserver router\n").ignored;
        assert_eq!(ignored, ["nameserver router"]);
    }
}
