//! The tunnel handshake. A node *offers* a tunnel with an HTTP upgrade request, so that the server
//! can connect back to the node's API. The server responds with 101 if it accepts the offer, and
//! with 204 if it needs no new tunnel. The node repeats its offer periodically.

use http::{HeaderMap, HeaderValue, header};
use std::time::Duration;

pub const PATH: &str = "/caravel/v1/tunnel";
/// The value of `Upgrade`.
pub const PROTOCOL: &str = "caravel-tunnel/1";
/// A response header of `nodes/proxy` that says how the node was reached: `direct` or `tunnel`.
pub const ROUTE: &str = "caravel-route";
/// A response header of `nodes/proxy` with the `notBefore` and `notAfter` of the node's
/// certificate, in Unix time and separated by a comma.
pub const VALIDITY: &str = "caravel-certificate-validity";
/// An annotation of a Node whose external IPs come from its own settings, and not from a cloud
/// controller. Only such IPs are used for the URLs in [`Advice::servers`].
pub const SETS_EXTERNAL_IP: &str = "network.caravel.io/sets-external-ip";
/// The most tunnels that one node has open, across all servers.
pub const MAX_TUNNELS: usize = 32;

/// The request header with the offer's ID, followed by the IDs of the open tunnels.
const IDS_HEADER: &str = "caravel-tunnels";
/// The response header with [`Advice::servers`].
const SERVERS_HEADER: &str = "caravel-servers";
const MAX_SERVERS: usize = 8;

const MIN_PERIOD: Duration = Duration::from_secs(15);
const MAX_PERIOD: Duration = Duration::from_secs(600);
/// The period between offers grows by this much per node, so that each server gets about 25 offers
/// a second in a large cluster.
const PERIOD_PER_NODE: Duration = Duration::from_millis(40);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The ID that the tunnel gets if it is accepted.
    pub id: u64,
    /// The IDs of the node's open tunnels. A node may reach one server under two URLs, so a server
    /// declines the offer if one of these tunnels already leads to that server.
    pub open: Vec<u64>,
}

impl Offer {
    #[must_use]
    pub fn parse(headers: &HeaderMap) -> Option<Self> {
        if headers.get(header::UPGRADE)? != PROTOCOL {
            return None;
        }
        let ids = headers.get(IDS_HEADER)?.to_str().ok()?.split(',');
        let mut ids = ids.take(1 + MAX_TUNNELS).map(|id| id.parse().ok());
        Some(Self {
            id: ids.next().flatten()?,
            open: ids.collect::<Option<_>>()?,
        })
    }

    #[must_use]
    pub fn headers(&self) -> HeaderMap {
        let ids = std::iter::once(&self.id).chain(&self.open);
        let mut headers = upgrade_headers();
        insert_list(
            &mut headers,
            IDS_HEADER,
            &Vec::from_iter(ids.map(u64::to_string)),
        );
        headers
    }
}

/// The server's instructions to the node, in the headers of both 101 and 204.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The time until the node's next offer.
    pub period: Duration,
    /// The servers' public URLs, for a node that is outside the servers' network.
    pub servers: Vec<String>,
}

impl Advice {
    #[must_use]
    pub fn parse(headers: &HeaderMap) -> Self {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let seconds = text("retry-after").and_then(|value| value.parse().ok());
        let servers = text(SERVERS_HEADER).unwrap_or_default().split(',');
        let servers = servers.filter(|url| url.starts_with("https://"));
        Self {
            period: Duration::from_secs(seconds.unwrap_or(0)).clamp(MIN_PERIOD, MAX_PERIOD),
            servers: servers.take(MAX_SERVERS).map(str::to_owned).collect(),
        }
    }

    #[must_use]
    pub fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::RETRY_AFTER, self.period.as_secs().into());
        insert_list(&mut headers, SERVERS_HEADER, &self.servers);
        headers
    }
}

/// The interval between a node's offers to one server, in a cluster of this size.
#[must_use]
pub fn period(nodes: usize) -> Duration {
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    (PERIOD_PER_NODE * nodes).clamp(MIN_PERIOD, MAX_PERIOD)
}

#[must_use]
pub fn upgrade_headers() -> HeaderMap {
    HeaderMap::from_iter([
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, HeaderValue::from_static(PROTOCOL)),
    ])
}

fn insert_list(headers: &mut HeaderMap, name: &'static str, items: &[String]) {
    if let Ok(value) = HeaderValue::from_str(&items.join(","))
        && !value.is_empty()
    {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers() {
        let offer = |id, open: &[u64]| {
            let open = open.to_vec();
            Some(Offer { id, open })
        };
        for (ids, expected) in [
            ("7", offer(7, &[])),
            ("7,8,9", offer(7, &[8, 9])),
            (&["1"; 500].join(","), offer(1, &[1; MAX_TUNNELS])),
            ("", None),
            ("7,x", None),
            ("-1", None),
        ] {
            let mut headers = upgrade_headers();
            headers.insert(IDS_HEADER, ids.parse().unwrap());
            assert_eq!(Offer::parse(&headers), expected, "{ids}");
            assert_eq!(
                expected
                    .as_ref()
                    .and_then(|sent| Offer::parse(&sent.headers())),
                expected
            );
            headers.insert(header::UPGRADE, "websocket".parse().unwrap());
            assert_eq!(Offer::parse(&headers), None);
        }
    }

    #[test]
    fn larger_clusters_offer_less_often() {
        for (nodes, seconds) in [(0, 15), (300, 15), (5_000, 200), (usize::MAX, 600)] {
            let advice = Advice {
                period: period(nodes),
                servers: vec!["https://192.0.2.1:6443".into()],
            };
            assert_eq!(advice.period.as_secs(), seconds);
            assert_eq!(Advice::parse(&advice.headers()), advice);
        }
        assert_eq!(Advice::parse(&HeaderMap::new()).period, MIN_PERIOD);
    }
}
