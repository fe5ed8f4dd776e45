//! Observes the *uplink*: the links that have the node's IPs, with their MTU and their segments. A
//! *segment* is a network that a link reaches without a router. Other nodes need the segments to
//! choose between a direct route and the VXLAN tunnel.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use caravel_net::Family;
use caravel_net::node::{self, MAX_SEGMENTS, Site};
use caravel_network::links::{Interface, LinkError, Links};
use caravel_network::tunnel::Tunnel;
use caravel_node_state::annotations::Annotations;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::settings::Settings;
use crate::shared::facts::{Facts, publish};

/// The most addresses besides the node's IPs on which Services are served. Each address adds rules
/// for every LoadBalancer Service.
const MAX_UNLISTED_ADDRESSES: usize = 32;
const LOOPBACK_MTU: u32 = 65_536;
const ETHERNET_MTU: u32 = 1500;

#[derive(Clone, Debug)]
pub(crate) struct Uplink {
    /// The node's IPs and segments.
    pub site: Site,
    pub mtu: u32,
    /// This node's end of the VXLAN tunnel.
    pub tunnel: Option<Tunnel>,
    /// All links of the machine, including those without a node IP.
    pub interfaces: Vec<Interface>,
}

pub type ListInterfaces = fn() -> BoxFuture<'static, Result<Vec<Interface>, LinkError>>;

/// Lists this machine's network interfaces.
pub fn host_interfaces() -> BoxFuture<'static, Result<Vec<Interface>, LinkError>> {
    Box::pin(async { Links::open()?.interfaces().await })
}

/// Observes the uplink, and publishes it in the Node's annotations. Clones share the last observation.
#[derive(Clone)]
pub(crate) struct UplinkObserver {
    pub settings: Arc<Settings>,
    pub annotations: Annotations,
    /// The observations that the network components share with each other.
    pub facts: Arc<Facts>,
    /// Notified when the Service rules must be updated.
    pub rules_changed: Arc<Notify>,
    pub last: Arc<Mutex<Option<Arc<Uplink>>>>,
}

impl UplinkObserver {
    /// Lists the interfaces, and publishes the result. While a link is down or has lost its
    /// address, its previous segments are kept, so that a flap does not make every other node
    /// change its routes and MTU.
    pub async fn observe(&self, list: ListInterfaces) -> Arc<Uplink> {
        let interfaces = list().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the machine's links");
            Vec::new()
        });
        let is_up = |ip| {
            interfaces
                .iter()
                .any(|link| link.has(ip) && link.is_running)
        };
        let are_all_up = self.settings.node_ips().all(is_up);
        let mut uplink = Uplink::of(&self.settings, interfaces);
        if !are_all_up && let Some(last) = &*self.last.lock() {
            uplink.site = last.site.clone();
            uplink.tunnel = last.tunnel;
            uplink.mtu = last.mtu;
        }
        self.annotate(&uplink.site);
        let unlisted_addresses = uplink.unlisted_addresses(&self.settings);
        let has_changed = publish(&self.facts.unlisted_addresses, unlisted_addresses);
        if has_changed {
            self.rules_changed.notify_one();
        }
        let uplink = Arc::new(uplink);
        *self.last.lock() = Some(uplink.clone());
        uplink
    }

    /// Returns the last observation, or an uplink without interfaces if there has been none yet.
    pub fn last(&self) -> Arc<Uplink> {
        let last = self.last.lock().clone();
        last.unwrap_or_else(|| Arc::new(Uplink::of(&self.settings, Vec::new())))
    }

    fn annotate(&self, site: &Site) {
        let segments = Vec::from_iter(site.segments.iter().flatten().map(ToString::to_string));
        self.annotations
            .set(node::SEGMENTS, Some(segments.join(",")));
        // `tunnels` forces VXLAN on or off. `None` leaves the choice to each pair of nodes.
        let overlay = self
            .settings
            .tunnels
            .map(|always| if always { "always" } else { "never" });
        self.annotations
            .set(node::OVERLAY, overlay.map(String::from));
        // Unless a CNI plugin replaces the built-in network, publish whether this node serves
        // cluster DNS.
        if !self.settings.has_plugin_network() {
            let family = Family::of(self.settings.cluster_dns).name();
            let served = self.settings.cni.dns.then(|| family.to_owned());
            self.annotations.set(node::SERVES_DNS, served);
        }
    }
}

impl Uplink {
    /// Returns 127.0.0.1 and the machine's permanent addresses, except the node's IPs, the DNS
    /// addresses and addresses in the pod CIDR. The node serves node ports, host ports, load
    /// balancers and Ingresses on the returned addresses as well as on its own IPs.
    fn unlisted_addresses(&self, settings: &Settings) -> Vec<IpAddr> {
        let all = self
            .interfaces
            .iter()
            .flat_map(|link| &link.addresses)
            .copied();
        let is_other = |ip: &IpAddr| {
            *ip != settings.cluster_dns
                && *ip != settings.nameserver()
                && !settings.cluster_cidr.contains(*ip)
                && settings.node_ips().all(|own| own != *ip)
        };
        let others = all.filter(is_other).take(MAX_UNLISTED_ADDRESSES);
        others.chain([Ipv4Addr::LOCALHOST.into()]).collect()
    }

    fn of(settings: &Settings, interfaces: Vec<Interface>) -> Self {
        let links_with_node_ip = || {
            interfaces
                .iter()
                .filter(|link| settings.node_ips().any(|ip| link.has(ip)))
        };
        let is_of_node_family = |segment: &&ipnet::IpNet| {
            settings
                .node_ips()
                .any(|ip| ip.is_ipv4() == segment.addr().is_ipv4())
        };
        let mut segments: Vec<_> = links_with_node_ip()
            .flat_map(|link| &link.segments)
            .filter(is_of_node_family)
            .copied()
            .collect();
        // Segments that contain a node IP come first, so that they survive the truncation.
        segments.sort_by_key(|segment| {
            let lacks_node_ip = !settings.node_ips().any(|ip| segment.contains(&ip));
            (lacks_node_ip, *segment)
        });
        segments.dedup();
        segments.truncate(MAX_SEGMENTS);
        let site = Site {
            addresses: settings.node_ips().collect(),
            segments: Some(segments),
            always_tunnels: settings.tunnels == Some(true),
        };
        let tunnel = site.tunnel_address().map(|address| Tunnel {
            address,
            is_local: interfaces.iter().any(|link| link.has(address)),
            port: settings.vxlan_port,
        });
        // If the node's IP is on loopback or behind NAT, the real link is unknown. Assume Ethernet.
        let mtu = links_with_node_ip()
            .map(|link| link.mtu)
            .filter(|mtu| *mtu < LOOPBACK_MTU)
            .min()
            .unwrap_or(ETHERNET_MTU);
        Self {
            site,
            mtu,
            tunnel,
            interfaces,
        }
    }

    /// Returns the largest pod MTU, up to `max`, that fits the uplink.
    pub fn pod_mtu(&self, max: u32, is_tunnelled: bool) -> u32 {
        let overhead = match self.tunnel {
            Some(tunnel) if is_tunnelled => tunnel.overhead(),
            _ => 0,
        };
        max.min(self.mtu.saturating_sub(overhead))
    }

    pub fn encrypted_pod_mtu(&self, max: u32) -> u32 {
        max.min(self.mtu.saturating_sub(caravel_wireguard::OVERHEAD))
    }
}
