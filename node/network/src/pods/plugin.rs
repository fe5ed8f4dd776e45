//! Prepares the host for Services, DNS and NetworkPolicies when a CNI plugin provides the pod
//! network (ADR 67).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Once;

use caravel_host::{blocking, spawn_blocking};
use caravel_net::{Cidrs, Family};
use rtnetlink::packet_route::link::{InfoKind, InfoPortKind};

use crate::kernel::links::{LinkError, Links};
use crate::kernel::{netns, sysctl};
use crate::pods::{NetworkError, io_error};

/// How a pod's packets leave its network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Datapath {
    /// Through a veth whose packets the host routes.
    Routed,
    /// Through a veth on a Linux bridge.
    Bridged,
    /// Bypassing the host's netfilter rules, as with macvlan or Open vSwitch.
    Bypass,
}

/// Detects the datapath from a pod's `interface` and its peer on the host.
pub async fn datapath(namespace: &Path, interface: &'static str) -> Result<Datapath, NetworkError> {
    let inside = netns::within(namespace, move || async move {
        let links = Links::open()?;
        let index = links.index(interface).await?;
        let index = index.ok_or_else(|| LinkError::NoLink(format!("{interface} in the pod")))?;
        Ok::<_, LinkError>((index, links.link_details(index).await?.unwrap_or_default()))
    });
    let (index, pod_end) = inside
        .await
        .map_err(io_error(format!("enter namespace {}", namespace.display())))??;
    let Some(peer) = pod_end
        .peer
        .filter(|_| pod_end.kind == Some(InfoKind::Veth))
    else {
        return Ok(Datapath::Bypass);
    };
    let host_end = Links::open()?.link_details(peer).await?;
    let Some(host_end) =
        host_end.filter(|end| end.kind == Some(InfoKind::Veth) && end.peer == Some(index))
    else {
        return Ok(Datapath::Bypass);
    };
    Ok(match host_end.port_of {
        None => Datapath::Routed,
        Some(InfoPortKind::Bridge) => Datapath::Bridged,
        _ => Datapath::Bypass,
    })
}

/// Enables bridge netfilter, so that packets between the ports of a bridge are subject to the
/// IP netfilter rules.
pub async fn filter_bridges(cluster: Cidrs) -> Result<(), NetworkError> {
    spawn_blocking(move || {
        load_bridge_filter();
        cluster.families().try_for_each(|family| {
            let name = match family {
                Family::V4 => "net.bridge.bridge-nf-call-iptables",
                Family::V6 => "net.bridge.bridge-nf-call-ip6tables",
            };
            sysctl::set(name, "1").map_err(io_error(format!(
                "set {name}=1, which needs the kernel module br_netfilter"
            )))
        })
    })
    .await
}

fn load_bridge_filter() {
    if !Path::new("/proc/sys/net/bridge").exists() {
        let _ = Command::new("modprobe")
            .arg("br_netfilter")
            .stderr(Stdio::null())
            .status();
    }
}

/// Returns a second address for the node's DNS server. Its usual address, `dns`, is a cluster IP,
/// which a CNI plugin that replaces kube-proxy would intercept.
pub fn dns_alias(dns: IpAddr) -> IpAddr {
    match dns {
        // The address that NodeLocal DNSCache uses.
        IpAddr::V4(_) => Ipv4Addr::new(169, 254, 20, 10).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0xfd00, 0, 0, 0, 0x169, 0x254, 0x20, 0x10).into(),
    }
}

/// Enables IP forwarding, and adds the DNS server's addresses to the host if they are missing.
pub async fn prepare(cluster: Cidrs, dns: &[IpAddr]) -> Result<(), NetworkError> {
    // Flannel's agent exits if br_netfilter is not loaded, even before any pod is on a bridge.
    static LOADED: Once = Once::new();
    blocking(|| LOADED.call_once(load_bridge_filter));
    for family in cluster.families() {
        let enabled = blocking(|| match family {
            Family::V4 => sysctl::set("net.ipv4.ip_forward", "1"),
            Family::V6 => sysctl::forward_ipv6(),
        });
        enabled.map_err(io_error(format!("enable {} forwarding", family.name())))?;
    }
    let links = Links::open()?;
    for address in dns {
        // Adding an existing address would cause a netlink event, and so another reconcile.
        if !links.is_local(*address).await? {
            links.add_local_address(*address).await?;
        }
    }
    Ok(())
}
