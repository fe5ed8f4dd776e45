//! Parses ingress-nginx's annotations `limit-rps`, `limit-rpm` and `limit-connections`. Each limit
//! applies to one client address, on one Ingress and one node.

use ipnet::IpNet;

use super::given::{AnnotationReader, ranges};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Requests per second. Zero means no limit, as in the next two fields.
    pub per_second: u32,
    pub per_minute: u32,
    /// The most concurrent requests.
    pub connections: u32,
    /// The size of a burst, as a multiple of `per_second` or `per_minute`.
    pub burst_multiplier: u32,
    /// The client addresses to which no limit applies.
    pub exempt: Vec<IpNet>,
}

impl Limits {
    /// Returns `None` if no limit is set.
    pub(super) fn read(annotations: &mut AnnotationReader<'_>) -> Option<Self> {
        let whitelist = annotations.read("limit-whitelist", ranges);
        let limits = Self {
            per_second: annotations.number("limit-rps").unwrap_or_default(),
            per_minute: annotations.number("limit-rpm").unwrap_or_default(),
            connections: annotations.number("limit-connections").unwrap_or_default(),
            burst_multiplier: annotations.number("limit-burst-multiplier").unwrap_or(5),
            exempt: annotations
                .read("limit-allowlist", ranges)
                .or(whitelist)
                .unwrap_or_default(),
        };
        ([limits.per_second, limits.per_minute, limits.connections] != [0; 3]).then_some(limits)
    }
}
