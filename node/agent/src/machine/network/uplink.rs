//! The links that carry the node's addresses: which segments they are on, and how large a packet they take.

use std::net::{IpAddr, Ipv4Addr};

use caravel_net::Family;
use caravel_net::node::{self, MAX_SEGMENTS, Site};
use caravel_network::links::{Interface, Links};
use caravel_network::tunnel::Tunnel;

use crate::NodeConfig;
use crate::context::NodeContext;
use crate::machine::residents::publish;

/// Each multiplies the rules of every load balancer.
const MAX_OTHER_ADDRESSES: usize = 32;

#[derive(Clone, Debug)]
pub(crate) struct Uplink {
    pub site: Site,
    pub mtu: u32,
    pub tunnel: Option<Tunnel>,
    pub interfaces: Vec<Interface>,
}

impl Uplink {
    /// Reads the machine, and has the Node say what it found. While a link is down or has lost its address, its segments stay those of
    /// `before`: a flap must not make every other node change its routes and MTU.
    pub async fn observe(context: &NodeContext, before: Option<&Self>) -> Self {
        let interfaces = match Links::open() {
            Ok(links) => links.interfaces().await,
            Err(error) => Err(error),
        };
        let warn = |error: &_| tracing::warn!(%error, "cannot list the machine's links");
        let mut uplink = Self::of(
            &context.config,
            interfaces.inspect_err(warn).unwrap_or_default(),
        );
        let is_up = |ip| (uplink.interfaces.iter()).any(|it| it.has(ip) && it.is_running);
        if let Some(before) = before.filter(|_| !context.config.node_ips().all(is_up)) {
            (uplink.site, uplink.tunnel, uplink.mtu) =
                (before.site.clone(), before.tunnel, before.mtu);
        }
        let segments = uplink
            .site
            .segments
            .iter()
            .flatten()
            .map(ToString::to_string);
        context.annotate(node::SEGMENTS, Some(Vec::from_iter(segments).join(",")));
        context.annotate(
            node::OVERLAY,
            context
                .config
                .tunnels
                .map(|it| if it { "always" } else { "never" }.into()),
        );
        let dns_family = Family::of(context.config.cluster_dns).name();
        if !context.config.has_plugin_network() {
            context.annotate(node::SERVES_DNS, Some(dns_family.to_owned()));
        }
        if publish(
            &context.network_facts.other_addresses,
            uplink.other_addresses(&context.config),
        ) {
            context.rules_changed.notify_one();
        }
        uplink
    }

    /// With the Node's own, these are "this node's addresses", on which it serves node ports, host ports, load balancers and Ingresses:
    /// 127.0.0.1 and every lasting address of the machine, except those that belong to the cluster.
    fn other_addresses(&self, config: &NodeConfig) -> Vec<IpAddr> {
        let all = self
            .interfaces
            .iter()
            .flat_map(|link| &link.addresses)
            .copied();
        let is_other = |ip: &IpAddr| {
            *ip != config.cluster_dns
                && *ip != config.nameserver()
                && !config.cluster_cidr.contains(*ip)
                && config.node_ips().all(|own| own != *ip)
        };
        let others = all.filter(is_other).take(MAX_OTHER_ADDRESSES);
        others.chain([Ipv4Addr::LOCALHOST.into()]).collect()
    }

    fn of(config: &NodeConfig, interfaces: Vec<Interface>) -> Self {
        let own = || {
            interfaces
                .iter()
                .filter(|it| config.node_ips().any(|ip| it.has(ip)))
        };
        let is_used = |it: &&ipnet::IpNet| {
            config
                .node_ips()
                .any(|ip| ip.is_ipv4() == it.addr().is_ipv4())
        };
        let mut segments: Vec<_> = own()
            .flat_map(|it| &it.segments)
            .filter(is_used)
            .copied()
            .collect();
        segments.sort_by_key(|it| (!config.node_ips().any(|ip| it.contains(&ip)), *it));
        segments.dedup();
        segments.truncate(MAX_SEGMENTS);
        let site = Site {
            addresses: config.node_ips().collect(),
            segments: Some(segments),
            always_tunnels: config.tunnels == Some(true),
        };
        let tunnel = site.tunnel_address().map(|address| Tunnel {
            address,
            is_local: interfaces.iter().any(|it| it.has(address)),
            port: config.vxlan_port,
        });
        // An address on loopback, or behind NAT, says nothing of the link.
        let mtu = own()
            .map(|it| it.mtu)
            .filter(|it| *it < 65_536)
            .min()
            .unwrap_or(1500);
        Self {
            site,
            mtu,
            tunnel,
            interfaces,
        }
    }

    /// Of pods: `most`, or what fits the link.
    pub fn pod_mtu(&self, most: u32, is_tunnelled: bool) -> u32 {
        let overhead = self
            .tunnel
            .filter(|_| is_tunnelled)
            .map_or(0, |it| it.overhead());
        most.min(self.mtu.saturating_sub(overhead))
    }

    pub fn encrypted_pod_mtu(&self, most: u32) -> u32 {
        most.min(self.mtu.saturating_sub(caravel_wireguard::OVERHEAD))
    }
}
