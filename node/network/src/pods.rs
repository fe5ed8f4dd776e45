//! The built-in pod network: attaches pods to the node's bridge, and sets up the routes to other
//! nodes' pods.
//!
//! Each pod has a veth pair, with one end on the bridge. With the pod range 10.42.7.0/24, the
//! bridge has the address 10.42.7.1. A pod gets an address such as 10.42.7.2/32, so it sends every
//! packet to the bridge's address, even one for another pod of the node. The host then routes and
//! filters it.
//!
//! [`PodNetwork::open`] prepares the bridge, `attach` and `detach` connect and disconnect pods, and
//! `repair` restores what other programs have changed. `set_peers` or `set_encrypted_peers` sets
//! the routes to other nodes.

pub(crate) mod attacher;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod fake;
pub mod ipam;
pub(crate) mod leave;
pub mod plugin;
pub mod probe;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use caravel_net::{Cidrs, Family};
use caravel_wireguard::Implementation;
use ipnet::IpNet;
use tokio::sync::Mutex;

use crate::kernel::links::{LinkError, Links};
use crate::kernel::{netns, sysctl};
use crate::peers::encryption::EncryptedPlan;
use crate::peers::routes::RoutePlan;
use crate::peers::tunnel::{self, Tunnel};
use ipam::{Ipam, IpamError, gateway};

pub(crate) const VETH_PREFIX: &str = "cv";

/// The configuration of one node's pod network.
#[derive(Debug, Clone)]
pub struct NetworkConfig {
    /// Name of the bridge, at most 15 bytes.
    pub bridge: String,
    /// This node's pod ranges, from `node.spec.podCIDRs`.
    pub pod_cidr: Cidrs,
    /// The range of all pods.
    pub cluster_cidr: Cidrs,
    /// The initial MTU in bytes. [`PodNetwork::repair`] can change it.
    pub mtu: u32,
    /// The directory in which IPAM stores its allocations.
    pub state_dir: PathBuf,
    /// Address on which this machine's own DNS server answers (the Service `kube-system/kube-dns`).
    pub dns_ip: IpAddr,
}

/// The addresses of an attached pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attached {
    /// The pod's address.
    pub ip: IpAddr,
    /// Its address in the other family, on a dual-stack node.
    pub second_ip: Option<IpAddr>,
}

/// Why a pod could not be connected.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// No address is free, or the allocations cannot be read or written.
    #[error(transparent)]
    Ipam(#[from] IpamError),
    /// The kernel refused.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// A sysctl or a network namespace could not be accessed.
    #[error("{doing}: {source}")]
    Io {
        /// The operation that failed.
        doing: String,
        source: std::io::Error,
    },
}

/// The pods' network on this machine.
pub struct PodNetwork {
    config: NetworkConfig,
    links: Links,
    /// The bridge's link index, which changes if `repair` has to recreate the bridge.
    bridge: AtomicU32,
    mtu: AtomicU32,
    pub(crate) ipam: Mutex<Ipam>,
}

impl PodNetwork {
    /// Prepares the machine: forwarding, the bridge, the DNS address. Idempotent; existing pods
    /// stay connected.
    pub async fn open(config: NetworkConfig) -> Result<Self, NetworkError> {
        let links = Links::open()?;
        let bridge = AtomicU32::new(prepare(&links, &config, config.mtu).await?);
        let ipam = Mutex::new(caravel_host::blocking(|| {
            Ipam::open(&config.state_dir, config.pod_cidr)
        })?);
        Ok(Self {
            mtu: AtomicU32::new(config.mtu),
            config,
            links,
            bridge,
            ipam,
        })
    }

    /// This node's pod ranges.
    pub fn ranges(&self) -> Cidrs {
        self.config.pod_cidr
    }

    fn addresses_for(&self, ip: IpAddr) -> Attached {
        let second_ip = ipam::second_ip(self.config.pod_cidr, ip);
        Attached { ip, second_ip }
    }

    /// Restores what `open` and `attach` configured, with this MTU. `pods` are UIDs with their
    /// network namespaces.
    pub async fn repair(&self, pods: &[(String, PathBuf)], mtu: u32) -> Result<(), NetworkError> {
        // The lock is held throughout, so that a pod that is being detached is not connected again.
        let ipam = self.ipam.lock().await;
        let bridge = prepare(&self.links, &self.config, mtu).await?;
        self.bridge.store(bridge, Ordering::Relaxed);
        self.mtu.store(mtu, Ordering::Relaxed);
        // `ports` maps a veth's name to its bridge's index and its MTU. A pod is reconnected if its
        // veth is missing, is not on this bridge, or has another MTU.
        let ports = self.links.bridge_ports().await?;
        for (uid, netns) in pods {
            if let Some(ip) = ipam.get(uid)
                && ports.get(&veth_name(uid)) != Some(&(bridge, mtu))
            {
                let reconnected = async {
                    self.connect(netns, uid, ip).await?;
                    // Set the MTU of the veth's host end last, because the check above sees only
                    // that end. If changing the pod's end fails, the next repair then tries again.
                    Ok::<_, NetworkError>(self.links.bring_up(&veth_name(uid), mtu).await?)
                };
                match reconnected.await {
                    Ok(_) => tracing::info!(uid, mtu, "reconnected a pod to the bridge"),
                    Err(error) => tracing::warn!(uid, %error, "pod not reconnected"),
                }
            }
        }
        Ok(())
    }

    /// Connects the pod's namespace and returns its addresses. It is idempotent.
    pub async fn attach(&self, netns: &Path, uid: &str) -> Result<Attached, NetworkError> {
        if self.address(uid).await.is_none() {
            // The pod may still have a veth with an address from the node's former range.
            self.links.remove(&veth_name(uid)).await?;
        }
        let mut ipam = self.ipam.lock().await;
        let ip = caravel_host::blocking(|| ipam.allocate(uid))?;
        drop(ipam);
        self.connect(netns, uid, ip).await?;
        Ok(self.addresses_for(ip))
    }

    pub(crate) async fn connect(
        &self,
        netns: &Path,
        uid: &str,
        ip: IpAddr,
    ) -> Result<(), NetworkError> {
        let bridge = self.bridge.load(Ordering::Relaxed);
        let mtu = self.mtu.load(Ordering::Relaxed);
        self.links
            .ensure_veth(&veth_name(uid), bridge, netns, mtu)
            .await?;
        let addresses = std::iter::once(ip).chain(self.addresses_for(ip).second_ip);
        // The addresses and the ranges are in the same order of IP families.
        let with_gateways: Vec<_> = addresses.zip(self.ranges().iter().map(gateway)).collect();
        let has_ipv6 = self.ranges().of(Family::V6).is_some();
        let configured = netns::within(netns, move || async move {
            configure_ipv6("eth0", has_ipv6)?;
            Ok::<_, NetworkError>(Links::open()?.configure_pod(&with_gateways, mtu).await?)
        })
        .await
        .map_err(|source| NetworkError::Io {
            doing: format!("enter namespace {}", netns.display()),
            source,
        })?;
        configured?;
        Ok(())
    }

    /// Disconnects the pod and frees its address. An unknown pod is not an error.
    pub async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        // Release the address first, so that `repair` does not reconnect the pod.
        let mut ipam = self.ipam.lock().await;
        caravel_host::blocking(|| ipam.release(uid))?;
        drop(ipam);
        self.disconnect(uid).await
    }

    pub(crate) async fn disconnect(&self, uid: &str) -> Result<(), NetworkError> {
        Ok(self.links.remove(&veth_name(uid)).await?)
    }

    /// Returns the pod's address, even if an earlier daemon allocated it.
    pub async fn address(&self, uid: &str) -> Option<IpAddr> {
        self.ipam.lock().await.get(uid)
    }

    /// The addresses of every pod, by UID.
    pub async fn addresses(&self) -> Vec<(String, Attached)> {
        let ipam = self.ipam.lock().await;
        let each = ipam
            .pods()
            .map(|(uid, ip)| (uid.to_owned(), self.addresses_for(ip)));
        each.collect()
    }

    /// Disconnects every pod that `keep` rejects, to clean up after a crash.
    pub async fn retain(&self, keep: impl Fn(&str) -> bool) -> Result<(), NetworkError> {
        let stale: Vec<String> = self
            .ipam
            .lock()
            .await
            .pods()
            .map(|(uid, _)| uid.to_owned())
            .filter(|uid| !keep(uid))
            .collect();
        for uid in stale {
            self.detach(&uid).await?;
        }
        Ok(())
    }

    /// Sets the routes to other nodes' pods to exactly those of `plan`. The VXLAN link exists only
    /// while a route needs it. Returns an error for each change that the kernel refused.
    pub async fn set_peers(
        &self,
        plan: &RoutePlan,
        tunnel: Option<&Tunnel>,
    ) -> Result<Vec<LinkError>, NetworkError> {
        let links = &self.links;
        let mut refused = Vec::new();
        let mut vxlan_index = None;
        match tunnel.filter(|_| !plan.remotes.is_empty()) {
            None => links.remove(tunnel::LINK).await?,
            Some(tunnel) => {
                let mtu = self.mtu.load(Ordering::Relaxed);
                match links.ensure_tunnel(tunnel, self.ranges(), mtu).await {
                    Ok(index) => vxlan_index = Some(index),
                    Err(error) => refused.push(error),
                }
            }
        }
        if let Some(link) = vxlan_index {
            refused.extend(links.set_remotes(link, &plan.remotes).await?);
        }
        refused.extend(self.set_routes(plan, vxlan_index).await?);
        Ok(refused)
    }

    /// Like [`Self::set_peers`], but over WireGuard. Also returns the link's index, and which
    /// implementation serves it.
    pub async fn set_encrypted_peers(
        &self,
        plan: &EncryptedPlan,
    ) -> Result<((u32, Implementation), Vec<LinkError>), NetworkError> {
        let (links, mtu) = (&self.links, self.mtu.load(Ordering::Relaxed));
        links.remove(tunnel::LINK).await?;
        let (link, implementation) = links.ensure_wireguard(self.ranges(), mtu).await?;
        // Use loose reverse path filtering. If this host connects to a node port of another node,
        // the reply may arrive on this link although the request left through another link.
        // WireGuard has already checked the reply's source.
        let name = format!("net.ipv4.conf.{}.rp_filter", caravel_wireguard::LINK);
        caravel_host::blocking(|| sysctl::set(&name, "2"))
            .map_err(io_error(format!("set {name}=2")))?;
        let mut refused = self.set_routes(&plan.routes, Some(link)).await?;
        // Also send the workloads' traffic to other nodes' own IPs through WireGuard.
        let cluster = self.config.cluster_cidr;
        refused.extend(
            links
                .route_node_ips(link, cluster, &plan.node_ips)
                .await
                .err(),
        );
        Ok(((link, implementation), refused))
    }

    /// Adds and removes routes to match `plan`. `link` is the index of the link for tunnelled
    /// routes.
    async fn set_routes(
        &self,
        plan: &RoutePlan,
        link: Option<u32>,
    ) -> Result<Vec<LinkError>, LinkError> {
        let links = &self.links;
        let mut refused = Vec::new();
        let present = links.peer_routes().await?;
        for route in present.difference(&plan.routes) {
            refused.extend(links.remove_route(route).await.err());
        }
        let missing = plan.routes.difference(&present);
        // A tunnelled route cannot be added without its link.
        for route in missing.filter(|route| link.is_some() || !route.is_tunnelled()) {
            refused.extend(links.put_route(route, link).await.err());
        }
        Ok(refused)
    }
}

pub(crate) fn io_error(doing: impl Into<String>) -> impl FnOnce(std::io::Error) -> NetworkError {
    let doing = doing.into();
    |source| NetworkError::Io { doing, source }
}

/// Makes a link ignore router advertisements and redirects, so that no pod can become a router for
/// another pod or the host, and pod traffic keeps crossing the host. If the cluster uses IPv6
/// (`is_used`), also enables IPv6 on the link, without duplicate address detection.
fn configure_ipv6(link: &str, is_used: bool) -> Result<(), NetworkError> {
    if !is_used {
        // Ignore an error, because the kernel may lack this setting.
        _ = sysctl::set_ipv6(link, "accept_ra", "0");
        return Ok(());
    }
    for name in [
        "accept_ra",
        "accept_redirects",
        "accept_dad",
        "disable_ipv6",
    ] {
        sysctl::set_ipv6(link, name, "0")
            .map_err(io_error(format!("set net.ipv6.conf.{link}.{name}=0")))?;
    }
    Ok(())
}

/// Sets up forwarding, the bridge and the DNS address, and returns the bridge's index. Changes only
/// what differs.
async fn prepare(links: &Links, config: &NetworkConfig, mtu: u32) -> Result<u32, NetworkError> {
    let set = |name: &str, value: &str| {
        caravel_host::blocking(|| sysctl::set(name, value))
            .map_err(io_error(format!("set {name}={value}")))
    };
    let bridge_name = &config.bridge;
    let ranges = config.pod_cidr;
    let has_ipv6 = ranges.of(Family::V6).is_some();
    links
        .ensure_bridge(bridge_name, gateway(ranges.primary()))
        .await?;
    caravel_host::blocking(|| configure_ipv6(bridge_name, has_ipv6))?;
    if has_ipv6 {
        caravel_host::blocking(sysctl::forward_ipv6).map_err(io_error("enable IPv6 forwarding"))?;
    }
    if ranges.of(Family::V4).is_some() {
        set("net.ipv4.ip_forward", "1")?;
        // Pods on one node reach each other through the gateway, which must not send them ICMP
        // redirects to the direct path.
        set(&format!("net.ipv4.conf.{bridge_name}.send_redirects"), "0")?;
        set("net.ipv4.conf.all.send_redirects", "0")?;
    }
    let bridge = links.bring_up(bridge_name, mtu).await?;
    set_bridge_addresses(links, config, bridge).await?;
    links.add_local_address(config.dns_ip).await?;
    Ok(bridge)
}

/// Gives the bridge the gateway address of each pod range, and removes those of former ranges.
async fn set_bridge_addresses(
    links: &Links,
    config: &NetworkConfig,
    bridge: u32,
) -> Result<(), NetworkError> {
    let ranges = config.pod_cidr;
    let gateway_address =
        |range: IpNet| IpNet::new(gateway(range), range.prefix_len()).unwrap_or(range);
    let is_from_former_range = |found: IpNet| {
        config.cluster_cidr.contains(found.addr())
            && ranges.iter().all(|range| gateway_address(range) != found)
    };
    links.remove_addresses(bridge, is_from_former_range).await?;
    for range in ranges.iter() {
        if !links.has_route(range, bridge).await? {
            // The route to the pod range was deleted. Remove the address, because the kernel
            // recreates the route when the address is added again.
            links
                .remove_addresses(bridge, |assigned| assigned == gateway_address(range))
                .await?;
        }
        links.add_address(bridge, gateway_address(range)).await?;
    }
    Ok(())
}

/// Returns the name of a pod's veth on the host. It fits the limit of 15 bytes, and contains 52
/// bits of the UID.
pub fn veth_name(uid: &str) -> String {
    let hex: String = uid
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(13)
        .collect();
    format!("{VETH_PREFIX}{hex}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a network namespace for this test, which a parked thread keeps alive.
    fn namespace() -> PathBuf {
        let (send, receive) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let tid = nix::unistd::gettid();
            send.send(PathBuf::from(format!("/proc/self/task/{tid}/ns/net")))
                .unwrap();
            std::thread::park();
        });
        receive.recv().unwrap()
    }

    fn run_in(netns: &Path, work: impl AsyncFnOnce() + Send + 'static) {
        let file = std::fs::File::open(netns).unwrap();
        std::thread::spawn(move || {
            nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(work());
        })
        .join()
        .unwrap();
    }

    #[test]
    fn connects_and_disconnects_pods() {
        if caravel_support::skip::without_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let (host, pod) = (namespace(), namespace());
        let config = NetworkConfig {
            bridge: "caravel0".into(),
            pod_cidr: "10.42.7.0/24,fd00:0:0:7::/64".parse().unwrap(),
            cluster_cidr: "10.42.0.0/16,fd00::/56".parse().unwrap(),
            mtu: 1500,
            state_dir: dir.path().to_owned(),
            dns_ip: "10.43.0.10".parse().unwrap(),
        };
        run_in(&host, async move || {
            let network = PodNetwork::open(config.clone()).await.unwrap();
            let uid = "0f0e0d0c-1111-2222-3333-444444444444";
            let first = network.attach(&pod, uid).await.unwrap();
            assert_eq!(first.ip.to_string(), "10.42.7.2");
            assert_eq!(
                network.attach(&pod, uid).await.unwrap(),
                first,
                "attaching twice changes nothing"
            );

            // A restarted daemon still knows the address.
            let reopened = PodNetwork::open(config.clone()).await.unwrap();
            assert_eq!(reopened.address(uid).await, Some(first.ip));
            assert_eq!(first.second_ip, "fd00:0:0:7::2".parse().ok());
            // Plan one direct route and two tunnelled routes. Apply the plan twice, and then an
            // empty one.
            let (cidr, via) = (
                "10.42.8.0/24".parse().unwrap(),
                "10.42.7.77".parse().unwrap(),
            );
            let mut plan = RoutePlan::default();
            plan.routes
                .insert(crate::peers::routes::Route { cidr, via });
            for cidr in ["10.42.6.0/24", "fd00:0:0:6::/64"] {
                let cidr: IpNet = cidr.parse().unwrap();
                let (next_hop, address) = (gateway(cidr), "192.0.2.6".parse().unwrap());
                let mac = [2, 0, 0, 0, 0, 6];
                plan.remotes.insert(tunnel::Remote {
                    next_hop,
                    mac,
                    address,
                });
                plan.routes.insert(crate::peers::routes::Route {
                    cidr,
                    via: next_hop,
                });
            }
            let tunnel = Tunnel {
                address: "192.0.2.7".parse().unwrap(),
                is_local: true,
                port: 8472,
            };
            let mut indexes = Vec::new();
            for plan in [&plan, &plan, &RoutePlan::default()] {
                let refused = reopened.set_peers(plan, Some(&tunnel)).await.unwrap();
                assert!(refused.is_empty(), "{refused:?}");
                assert_eq!(reopened.links.peer_routes().await.unwrap(), plan.routes);
                indexes.push(reopened.links.index(tunnel::LINK).await.unwrap());
            }
            // The VXLAN link is kept while the plan is unchanged, and removed with the last route.
            assert_eq!(indexes, [indexes[0], indexes[0], None]);

            // `repair` restores a deleted bridge or veth, and applies a new MTU.
            let pods = [(uid.to_owned(), pod.clone())];
            let monitor = crate::Monitor::links().unwrap();
            for deleted_link in ["caravel0", &veth_name(uid)] {
                reopened.links.remove(deleted_link).await.unwrap();
                assert!(monitor.drain(), "the monitor reports the deletion");
                reopened.repair(&pods, 1450).await.unwrap();
                let bridge = reopened.links.index("caravel0").await.unwrap();
                let ports = reopened.links.bridge_ports().await.unwrap();
                assert_eq!(
                    ports[&veth_name(uid)],
                    (bridge.unwrap(), 1450),
                    "{deleted_link}"
                );
            }

            // The node gets another pod range. The pod moves to it, and the old gateway is removed.
            let pod_cidr = "10.42.9.0/24".parse().unwrap();
            let reopened = PodNetwork::open(NetworkConfig { pod_cidr, ..config })
                .await
                .unwrap();
            let moved = reopened.attach(&pod, uid).await.unwrap();
            assert_eq!(moved.ip.to_string(), "10.42.9.2");
            let former_gateway = "10.42.7.1".parse().unwrap();
            assert!(!reopened.links.is_local(former_gateway).await.unwrap());

            reopened.retain(|_| false).await.unwrap();
            assert!(reopened.links.names(VETH_PREFIX).await.unwrap().is_empty());
        });
    }
}
