//! The memory budget for the Gateways and routes of one namespace (`docs/project/pools.md`). Costs
//! are upper estimates of the bytes that a proxy uses. A *config* is the resolved form of one
//! Gateway or route, as the proxies receive it.

use crate::config::{Config, Match, Path, Port, Route};
use crate::pattern;

pub const BUDGET: usize = 16 << 20;
/// A separate budget for [closed routes](Route::closed). A route that is not accepted is *closed*:
/// it keeps only the rules that block requests, so that a hidden `/admin` stays hidden.
pub const CLOSED_BUDGET: usize = 4 << 20;
/// The size limit of one config, which must fit into a ConfigMap.
pub const MAX_JSON: usize = 900 << 10;

/// The fixed cost of a Gateway or a route.
const OBJECT_COST: usize = 1024;
/// The cost of each byte of a config's JSON.
const JSON_BYTE_COST: usize = 4;
/// The cost of one match, for one listener and one hostname.
const ENTRY_COST: usize = 384;
const SERVICE_COST: usize = 512;
const REGEX_COST: usize = 2 * pattern::MAX_SIZE;
/// The cost of a Secret. It is chosen so that a namespace's Gateways can use as many Secrets as
/// that namespace's Ingresses can.
const SECRET_COST: usize = 32 << 10;
/// The cost of a listening socket, with its cache of TLS sessions.
const PORT_COST: usize = 128 << 10;

/// The size of a config whose JSON has `json_len` bytes. Every node port counts as five digits, so
/// that a Gateway still fits once its ports are allocated.
pub fn size(config: &Config, json_len: usize) -> usize {
    let Config::Gateway(gateway) = config else {
        return json_len;
    };
    let missing_digits = |port: &Port| {
        let digits = 1 + port.node_port.checked_ilog10().unwrap_or(0) as usize;
        5 - digits
    };
    json_len + gateway.ports.iter().map(missing_digits).sum::<usize>()
}

pub fn cost(config: &Config, json_len: usize) -> usize {
    let parts = match config {
        Config::Gateway(gateway) => {
            gateway.ports.len() * PORT_COST + gateway.secrets().count() * SECRET_COST
        }
        Config::Route(route) => route_cost(route),
    };
    OBJECT_COST + size(config, json_len) * JSON_BYTE_COST + parts
}

fn route_cost(route: &Route) -> usize {
    let matches = || route.rules.iter().flat_map(|rule| &rule.matches);
    let regexes = |given: &Match| {
        let parameters = given.headers.iter().chain(&given.query);
        let is_path = matches!(given.path, Path::Regex(_));
        parameters.filter(|parameter| parameter.is_regex).count() + usize::from(is_path)
    };
    let entries = route.parents.len() * route.hostnames.len().max(1) * matches().count();
    let compiled: usize = if route.is_closed {
        0
    } else {
        matches().map(regexes).sum()
    };
    entries * ENTRY_COST + compiled * REGEX_COST + route.services.len() * SERVICE_COST
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Gateway;

    #[test]
    fn a_gateway_costs_the_same_before_and_after_its_node_ports_are_allocated() {
        let costs = [0, 800, 30080].map(|node_port| {
            let port = Port {
                node_port,
                ..Port::default()
            };
            let config = Config::Gateway(Gateway {
                ports: vec![port],
                ..Gateway::default()
            });
            cost(&config, serde_json::to_string(&config).unwrap().len())
        });
        assert_eq!(costs, [costs[0]; 3]);
    }
}
