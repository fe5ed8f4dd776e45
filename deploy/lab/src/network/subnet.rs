//! Chooses a /24 for a lab, which is a test cluster on one machine. The subnet must not overlap an
//! address or route of this machine, another lab, the pod range or the Service range.

use ipnet::Ipv4Net;
use std::net::Ipv4Addr;

/// The default pod and Service ranges, which the hosts' addresses must not overlap.
const CLUSTER: [&str; 2] = ["10.42.0.0/16", "10.43.0.0/16"];

/// The number of /24 subnets in 10.200.0.0/13.
const SUBNETS: u32 = 2048;

/// Returns the first free /24 of 10.200.0.0/13. The search starts at an offset given by `seed`, so
/// that two labs rarely choose the same subnet.
pub fn choose(taken: &[Ipv4Net], seed: u32) -> Option<Ipv4Net> {
    let cluster: Vec<Ipv4Net> = CLUSTER.iter().filter_map(|c| c.parse().ok()).collect();
    (0..SUBNETS)
        .map(|step| seed.wrapping_add(step) % SUBNETS)
        .find_map(|index| {
            let base = Ipv4Addr::new(10, 200 + (index / 256) as u8, (index % 256) as u8, 0);
            let net = Ipv4Net::new(base, 24).ok()?;
            let free = taken
                .iter()
                .chain(&cluster)
                .all(|used| !used.contains(&net) && !net.contains(used));
            free.then_some(net)
        })
}

/// Returns the networks in the output of `ip -json route show table all` and `ip -json address`,
/// except default routes.
pub fn taken(routes: &serde_json::Value, addresses: &serde_json::Value) -> Vec<Ipv4Net> {
    let parse = |text: &str| {
        text.parse::<Ipv4Net>().ok().or_else(|| {
            text.parse::<Ipv4Addr>()
                .ok()
                .and_then(|a| Ipv4Net::new(a, 32).ok())
        })
    };
    let routes = routes
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|r| r["dst"].as_str())
        .filter_map(parse);
    let addresses = addresses
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|link| link["addr_info"].as_array().into_iter().flatten())
        .filter_map(|a| {
            let prefix = u8::try_from(a["prefixlen"].as_u64()?).ok()?;
            Ipv4Net::new(a["local"].as_str()?.parse().ok()?, prefix).ok()
        });
    routes
        .chain(addresses)
        .filter(|net| net.prefix_len() > 0)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chosen_subnet_avoids_used_networks() {
        let net = |t: &str| t.parse::<Ipv4Net>().unwrap();
        assert_eq!(choose(&[], 5), Some(net("10.200.5.0/24")));
        assert_eq!(
            choose(&[net("10.200.5.77/32"), net("10.200.6.0/24")], 5),
            Some(net("10.200.7.0/24"))
        );
        assert_eq!(
            choose(&[net("10.200.0.0/14")], 0),
            Some(net("10.204.0.0/24"))
        );
        assert_eq!(choose(&[net("10.0.0.0/8")], 0), None);
        let routes = serde_json::json!([{"dst": "default"}, {"dst": "10.1.0.0/16"}, {"dst": "broadcast"}, {"dst": "10.2.3.4"}]);
        let addresses = serde_json::json!([{"addr_info": [{"local": "192.0.2.2", "prefixlen": 24}, {"local": "fd00::2", "prefixlen": 64}]}]);
        assert_eq!(
            taken(&routes, &addresses),
            [net("10.1.0.0/16"), net("10.2.3.4/32"), net("192.0.2.2/24")]
        );
    }
}
