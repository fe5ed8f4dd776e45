//! Parses the ConfigMap `kube-system/kube-dns`: stub zones and upstream nameservers in the format
//! of kube-dns, and fixed hosts in the format of `/etc/hosts`. This module does no I/O.
//!
//! An invalid entry is left out and named in `problems`; the valid entries still apply.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use caravel_net::node::DNS_PORT;
use serde_json::Value;

use crate::hosts::Hosts;

/// The ConfigMap's namespace and name.
pub const CONFIG_MAP: (&str, &str) = ("kube-system", "kube-dns");
/// The most nameservers of one zone, as in CoreDNS.
pub(crate) const MAX_NAMESERVERS: usize = 15;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    stub_zones: HashMap<String, Vec<SocketAddr>>,
    /// The nameservers that replace the node's, unless the list is empty.
    upstreams: Vec<SocketAddr>,
    pub(crate) hosts: Hosts,
    pub problems: Vec<String>,
}

impl Settings {
    pub fn parse(data: &BTreeMap<String, String>) -> Self {
        let mut settings = Self::default();
        for (key, text) in data.iter().filter(|(_, text)| !text.trim().is_empty()) {
            match (key.as_str(), serde_json::from_str(text)) {
                ("hosts", _) => settings.read_hosts(text),
                ("stubDomains", Ok(Value::Object(zones))) => {
                    for (zone, list) in &zones {
                        settings.read_stub_zone(zone, list);
                    }
                }
                ("stubDomains", _) => settings.problems.push(format!(
                    r#"{key}: expected a JSON object such as {{"corp.example": ["192.0.2.53"]}}"#
                )),
                ("upstreamNameservers", list) => {
                    settings.upstreams = settings.read_nameservers(key, &list.unwrap_or_default());
                }
                _ => settings.problems.push(format!(
                    "{key}: unknown key; expected stubDomains, upstreamNameservers or hosts"
                )),
            }
        }
        settings
    }

    /// Returns the nameservers of the longest stub zone that contains `name`, or else the
    /// configured upstreams. `None` means that the node's nameservers are to be used.
    pub(crate) fn nameservers(&self, name: &str) -> Option<&[SocketAddr]> {
        let parents = name.match_indices('.').map(|(at, _)| &name[at + 1..]);
        let mut zones = std::iter::once(name).chain(parents);
        let stub = zones.find_map(|zone| self.stub_zones.get(zone));
        let upstreams = Some(&self.upstreams).filter(|list| !list.is_empty());
        stub.or(upstreams).map(Vec::as_slice)
    }

    fn read_stub_zone(&mut self, zone: &str, list: &Value) {
        let context = format!("stubDomains: {zone:?}");
        let Some(zone) = domain_name(zone) else {
            self.problems
                .push(format!("{context} is not a domain name"));
            return;
        };
        // Keep the zone even without a valid nameserver, so that its private names do not leak to
        // public nameservers.
        let nameservers = self.read_nameservers(&context, list);
        self.stub_zones.insert(zone, nameservers);
    }

    fn read_nameservers(&mut self, context: &str, list: &Value) -> Vec<SocketAddr> {
        let entries = list.as_array().map_or(&[][..], Vec::as_slice);
        if !list.is_array() || entries.len() > MAX_NAMESERVERS {
            self.problems.push(format!(
                "{context}: expected a JSON list of at most {MAX_NAMESERVERS} addresses"
            ));
        }
        let mut nameservers = Vec::new();
        for entry in entries.iter().take(MAX_NAMESERVERS) {
            let text = entry.as_str().unwrap_or_default().trim();
            let without_port = text.parse().map(|ip: IpAddr| (ip, DNS_PORT).into());
            match without_port.or_else(|_| text.parse()) {
                Ok(address) => nameservers.push(address),
                Err(_) => self
                    .problems
                    .push(format!("{context}: {entry} is not IP or IP:PORT")),
            }
        }
        nameservers
    }

    fn read_hosts(&mut self, text: &str) {
        for (number, line) in (1..).zip(text.lines()) {
            let mut words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let Some(address) = words.next() else {
                continue;
            };
            let names: Option<Vec<String>> = words.map(domain_name).collect();
            match (address.parse(), names) {
                (Ok(ip), Some(names)) if !names.is_empty() => {
                    names.iter().for_each(|name| self.hosts.add(name, ip));
                }
                _ => self.problems.push(format!(
                    "hosts: line {number}: expected an IP address and host names"
                )),
            }
        }
    }
}

/// Validates a domain name, and returns it in lower case without a trailing dot.
fn domain_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
    (name.len() <= 253 && name.split('.').all(is_label)).then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, text: &str) -> Settings {
        Settings::parse(&[(key.to_owned(), text.to_owned())].into())
    }

    #[test]
    fn the_longest_stub_zone_wins() {
        let zones =
            r#"{"Corp.": ["192.0.2.1"], "lab.corp": ["[fd00::2]:5353", "x"], "lost": ["x"]}"#;
        let settings = parse("stubDomains", zones);
        for (name, expected) in [
            ("corp", "Some([192.0.2.1:53])"),
            ("a.b.corp", "Some([192.0.2.1:53])"),
            ("a.lab.corp", "Some([[fd00::2]:5353])"),
            ("a.lost", "Some([])"),
            ("notcorp", "None"),
        ] {
            assert_eq!(format!("{:?}", settings.nameservers(name)), expected);
        }
    }

    #[test]
    fn invalid_entries_are_reported() {
        for (key, text, expected) in [
            ("hosts", "# a\n192.0.2.1 a b. # c\n", ""),
            ("hosts", "192.0.2.1 a\nnas 192.0.2.2", "hosts: line 2"),
            ("hosts", "192.0.2.1 *.a", "hosts: line 1"),
            ("stubDomains", "corp: [192.0.2.1]", "expected a JSON object"),
            ("stubDomains", r#"{"a b": []}"#, "is not a domain name"),
            (
                "stubDomains",
                r#"{"a": "192.0.2.1"}"#,
                "expected a JSON list",
            ),
            (
                "upstreamNameservers",
                r#"["dns.example"]"#,
                "is not IP or IP:PORT",
            ),
            ("Corefile", ".:53 {}", "unknown key"),
        ] {
            let problems = parse(key, text).problems.concat();
            assert!(problems.contains(expected), "{text}: {problems}");
            assert_eq!(problems.is_empty(), expected.is_empty(), "{text}");
        }
    }
}
