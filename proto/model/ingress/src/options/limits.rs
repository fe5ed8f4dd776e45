//! Parses ingress-nginx's annotations `limit-rps`, `limit-rpm` and `limit-connections`. Each limit
//! applies to one client address, on one Ingress and one node.

use ipnet::IpNet;

use super::given::{Given, ranges};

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
    /// Reads the limits from `given`, the annotations of an Ingress. Returns `None` if none is set.
    pub(super) fn read(given: &mut Given<'_>) -> Option<Self> {
        let whitelist = given.read("limit-whitelist", ranges);
        let limits = Self {
            per_second: given.number("limit-rps").unwrap_or_default(),
            per_minute: given.number("limit-rpm").unwrap_or_default(),
            connections: given.number("limit-connections").unwrap_or_default(),
            burst_multiplier: given.number("limit-burst-multiplier").unwrap_or(5),
            exempt: given
                .read("limit-allowlist", ranges)
                .or(whitelist)
                .unwrap_or_default(),
        };
        ([limits.per_second, limits.per_minute, limits.connections] != [0; 3]).then_some(limits)
    }
}
