//! Determines the real client behind a trusted proxy from the `X-Forwarded-*` headers. This module
//! does no I/O.

use std::net::{IpAddr, SocketAddr};

use caravel_ingress_rules::settings::Ranges;
use http::HeaderMap;

use crate::proxy::headers::Client;

/// The most entries of `X-Forwarded-For` that are read, starting from its end.
const MAX_PROXIES: usize = 16;

/// Returns the real client, or `None` if the directly connected `peer` is not a trusted proxy. The
/// client is the last address in `X-Forwarded-For` that is not itself a trusted proxy. Earlier
/// entries could be forged by the client.
pub(crate) fn read(headers: &HeaderMap, peer: Client, trusted: &Ranges) -> Option<Client> {
    if !trusted.contains(peer.ip) {
        return None;
    }
    let mut client = Client {
        is_forwarded: true,
        ..peer
    };
    for item in from_last(headers, "x-forwarded-for").take(MAX_PROXIES) {
        let Some(ip) = address(item) else { break };
        client.ip = ip;
        if !trusted.contains(ip) {
            break;
        }
    }
    if let Some(scheme) = from_last(headers, "x-forwarded-proto").next() {
        client.is_tls = ["https", "wss"]
            .iter()
            .any(|secure| secure.eq_ignore_ascii_case(scheme));
        client.port = if client.is_tls { 443 } else { 80 };
    }
    let port = from_last(headers, "x-forwarded-port").next();
    client.port = port
        .and_then(|text| text.parse().ok())
        .unwrap_or(client.port);
    Some(client)
}

/// Returns a header's comma-separated items, last first. An item that is not UTF-8 becomes empty,
/// so that it cannot hide the items that a proxy has appended after it.
fn from_last<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers.get_all(name).into_iter().rev();
    let items = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    items.map(|item| str::from_utf8(item.trim_ascii()).unwrap_or_default())
}

/// Parses an IP address, to which some proxies add a port.
fn address(item: &str) -> Option<IpAddr> {
    let with_port = || Some(item.parse::<SocketAddr>().ok()?.ip());
    let ip = item.parse().ok().or_else(with_port);
    ip.map(|ip| ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_ingress_rules::settings::Settings;
    use serde_json::{from_value, json};

    type Headers = [(&'static str, &'static str)];

    fn describe(client: Client) -> String {
        let scheme = if client.is_tls { "https" } else { "http" };
        format!("{} via {scheme} on port {}", client.ip, client.port)
    }

    #[test]
    fn only_entries_from_trusted_proxies_are_used() {
        let annotations = json!({"ingress.caravel.io/trusted-proxies": "10.0.0.0/8"});
        let class = json!({"metadata": {"name": "caravel", "annotations": annotations}, "spec": {"controller": "caravel.io/ingress"}});
        let (settings, _warnings) = Settings::of(&from_value(class).unwrap());
        let trusted = settings.trusted_proxies;
        // Columns: the peer, its `X-Forwarded-*` headers, and the resulting client.
        #[rustfmt::skip] // a table
        let cases: &[(&str, &Headers, &str)] = &[
            ("192.0.2.1", &[("for", "192.0.2.9")], "untrusted"),
            ("10.0.0.1", &[], "10.0.0.1 via http on port 80"),
            ("10.0.0.1", &[("for", "192.0.2.9"), ("proto", "HTTPS")], "192.0.2.9 via https on port 443"),
            // The trusted 10.0.0.2 is skipped. The client could have forged 10.0.0.7.
            ("10.0.0.1", &[("for", "10.0.0.7, 192.0.2.9, 10.0.0.2")], "192.0.2.9 via http on port 80"),
            // The last header is read first, and an entry's port is ignored.
            ("10.0.0.1", &[("for", "192.0.2.8"), ("for", "[2001:db8::1]:99")], "2001:db8::1 via http on port 80"),
            // An entry that is not ASCII does not hide the entry after it.
            ("10.0.0.1", &[("for", "\u{e9}, 192.0.2.9")], "192.0.2.9 via http on port 80"),
            // The search stops at an entry that is not an address.
            ("10.0.0.1", &[("for", "192.0.2.8, unknown")], "10.0.0.1 via http on port 80"),
            // Only the last scheme counts.
            ("10.0.0.1", &[("proto", "https, http"), ("port", "8080")], "10.0.0.1 via http on port 8080"),
        ];
        for (peer, sent, expected) in cases {
            let mut headers = HeaderMap::new();
            for (name, value) in *sent {
                let name = http::HeaderName::try_from(format!("x-forwarded-{name}")).unwrap();
                headers.append(name, value.as_bytes().try_into().unwrap());
            }
            let peer = Client {
                ip: peer.parse().unwrap(),
                is_tls: false,
                port: 80,
                is_forwarded: false,
            };
            let found = read(&headers, peer, &trusted).map(describe);
            assert_eq!(found.as_deref().unwrap_or("untrusted"), *expected);
        }
    }
}
