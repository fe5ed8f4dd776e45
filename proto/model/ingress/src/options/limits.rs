//! `limit-rps`, `limit-rpm` and `limit-connections`, each for one client of one Ingress on one node.

use ipnet::IpNet;

use super::given::{Given, ranges};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Requests per second. Zero means no limit, as in the next two fields.
    pub per_second: u32,
    pub per_minute: u32,
    /// The most concurrent requests.
    pub connections: u32,
    /// A burst may have this many times the requests of a second or a minute.
    pub burst_multiplier: u32,
    pub exempt: Vec<IpNet>,
}

impl Limits {
    pub(super) fn read(given: &mut Given<'_>) -> Option<Self> {
        let older = given.read("limit-whitelist", ranges);
        let limits = Self {
            per_second: given.number("limit-rps").unwrap_or_default(),
            per_minute: given.number("limit-rpm").unwrap_or_default(),
            connections: given.number("limit-connections").unwrap_or_default(),
            burst_multiplier: given.number("limit-burst-multiplier").unwrap_or(5),
            exempt: given
                .read("limit-allowlist", ranges)
                .or(older)
                .unwrap_or_default(),
        };
        ([limits.per_second, limits.per_minute, limits.connections] != [0; 3]).then_some(limits)
    }
}
