//! Configures the links, addresses and routes of the current network namespace through netlink.
//!
//! Every function is idempotent.

mod drift;
mod host_routes;
mod peer;
mod query;
mod routing;
mod survey;
mod vxlan;
mod wireguard;

use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::Path;

use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressFlags, AddressHeaderFlags};
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::{
    AddressMessageBuilder, Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth,
};

pub use host_routes::Overlap;
pub use survey::Interface;

/// A netlink operation that failed, and what it was for.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The kernel refused.
    #[error("{doing}: {source}")]
    Netlink {
        /// The operation and its object.
        doing: String,
        source: rtnetlink::Error,
    },
    /// A namespace or socket could not be opened.
    #[error("{doing}: {source}")]
    Io {
        /// The operation and its object.
        doing: String,
        source: std::io::Error,
    },
    /// A required link does not exist.
    #[error("there is no link {0}")]
    NoLink(String),
}

/// Adds the failed operation to an error.
trait ErrorContext<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, LinkError>;
}
impl<T> ErrorContext<T> for Result<T, rtnetlink::Error> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, LinkError> {
        self.map_err(|source| LinkError::Netlink {
            doing: what(),
            source,
        })
    }
}
impl<T> ErrorContext<T> for std::io::Result<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, LinkError> {
        self.map_err(|source| LinkError::Io {
            doing: what(),
            source,
        })
    }
}

/// A netlink socket, bound to the network namespace in which it was opened.
#[derive(Clone)]
pub struct Links {
    handle: Handle,
}

/// Treats the errno `code` as success, which makes an addition or a removal idempotent.
fn ignore_errno<T>(result: Result<T, rtnetlink::Error>, code: i32) -> Result<(), rtnetlink::Error> {
    match result {
        Err(error) if !is_errno(&error, code) => Err(error),
        _ => Ok(()),
    }
}

fn is_errno(error: &rtnetlink::Error, code: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(refusal) if refusal.to_io().raw_os_error() == Some(code))
}

impl Links {
    /// Opens a socket in the calling thread's network namespace. The connection's task ends when
    /// the last clone is dropped.
    ///
    /// # Errors
    /// When the socket cannot be opened.
    pub fn open() -> Result<Self, LinkError> {
        let (connection, handle, _) =
            rtnetlink::new_connection().doing(|| "open a netlink socket".into())?;
        crate::kernel::spawn::drive(connection);
        Ok(Self { handle })
    }

    /// The index of the link, if it is there.
    pub async fn index(&self, name: &str) -> Result<Option<u32>, LinkError> {
        let link = query::link(self.handle.link().dump().match_name(name)).await;
        let link = link.doing(|| format!("look up link {name}"))?;
        Ok(link.map(|link| link.header.index))
    }

    async fn require_index(&self, name: &str) -> Result<u32, LinkError> {
        self.index(name)
            .await?
            .ok_or_else(|| LinkError::NoLink(name.to_owned()))
    }

    /// Creates the bridge if it is missing, without bringing it up. Returns its index. The MAC
    /// address is derived from `gateway`, because it must not change while pods have it in their
    /// neighbour caches.
    pub async fn ensure_bridge(&self, name: &str, gateway: IpAddr) -> Result<u32, LinkError> {
        if self.index(name).await?.is_none() {
            let [a, b, c, d] = crate::peers::tunnel::node_bytes(gateway);
            // The first byte marks the address as locally administered.
            let mac_address = vec![0x02, 0xca, a, b, c, d];
            let bridge = LinkBridge::new(name).address(mac_address);
            ignore_errno(
                self.handle.link().add(bridge.build()).execute().await,
                libc::EEXIST,
            )
            .doing(|| format!("create bridge {name}"))?;
        }
        self.require_index(name).await
    }

    /// Brings a link up with this MTU, and returns its index.
    pub async fn bring_up(&self, name: &str, mtu: u32) -> Result<u32, LinkError> {
        let index = self.require_index(name).await?;
        let change = LinkUnspec::new_with_ifindex(index).mtu(mtu).up();
        self.set(change, || format!("bring up {name} with MTU {mtu}"))
            .await?;
        Ok(index)
    }

    async fn set(
        &self,
        change: LinkMessageBuilder<LinkUnspec>,
        what: impl FnOnce() -> String,
    ) -> Result<(), LinkError> {
        self.handle
            .link()
            .set(change.build())
            .execute()
            .await
            .doing(what)
    }

    /// Adds an address to a link. IPv6 duplicate address detection is skipped, because nothing else
    /// allocates these addresses.
    pub async fn add_address(&self, index: u32, address: IpNet) -> Result<(), LinkError> {
        let mut add = self
            .handle
            .address()
            .add_ip(index, address.addr(), address.prefix_len());
        if address.addr().is_ipv6() {
            add.message_mut().header.flags = AddressHeaderFlags::NoDad;
        }
        ignore_errno(add.execute().await, libc::EEXIST).doing(|| format!("add address {address}"))
    }

    /// Adds an address that the kernel removes after `seconds` unless this is called again. The
    /// address is marked as deprecated, so the kernel never picks it as a source.
    pub(crate) async fn lease_address(
        &self,
        index: u32,
        address: IpAddr,
        seconds: u32,
    ) -> Result<(), LinkError> {
        let (preferred_seconds, valid_seconds) = (0, seconds);
        let bits = IpNet::from(address).prefix_len();
        let mut lease = AddressMessageBuilder::<IpAddr>::new()
            .ifindex(index)
            .address(address, bits)
            .lifetimes(preferred_seconds, valid_seconds);
        if address.is_ipv6() {
            lease = lease.flags(AddressFlags::NoDad | AddressFlags::NoPrefixRoute);
        }
        let add = self.handle.address().replace(lease.build());
        add.execute()
            .await
            .doing(|| format!("add address {address}"))
    }

    /// Adds an address to the loopback link.
    pub async fn add_local_address(&self, address: IpAddr) -> Result<(), LinkError> {
        let lo = self.require_index("lo").await?;
        self.add_address(lo, IpNet::from(address)).await
    }

    /// Removes an address from the loopback link. A missing address is not an error.
    pub async fn remove_local_address(&self, address: IpAddr) -> Result<(), LinkError> {
        let lo = self.require_index("lo").await?;
        self.remove_addresses(lo, |assigned| assigned.addr() == address)
            .await
    }

    /// Creates a veth pair. The end `name` is in this namespace, attached to the bridge. The other
    /// end is `eth0` in the namespace at `netns`.
    pub async fn ensure_veth(
        &self,
        name: &str,
        bridge: u32,
        netns: &Path,
        mtu: u32,
    ) -> Result<(), LinkError> {
        if self.index(name).await?.is_none() {
            let file = caravel_host::blocking(|| std::fs::File::open(netns))
                .doing(|| format!("open namespace {}", netns.display()))?;
            let peer = LinkMessageBuilder::<LinkUnspec>::new()
                .name("eth0")
                .mtu(mtu)
                .setns_by_fd(file.as_raw_fd())
                .build();
            let pair = LinkVeth::new(name, "eth0")
                .mtu(mtu)
                .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
                .build();
            ignore_errno(self.handle.link().add(pair).execute().await, libc::EEXIST)
                .doing(|| format!("create veth {name}"))?;
        }
        let index = self.require_index(name).await?;
        self.set(
            LinkUnspec::new_with_ifindex(index).controller(bridge).up(),
            || format!("put {name} on the bridge"),
        )
        .await?;
        // Enable hairpin mode. With br_netfilter, a pod's packet that a Service sends back to the
        // same pod must leave the bridge by the port on which it arrived.
        let hairpin = rtnetlink::LinkBridgePort::new(index).hairpin(true).build();
        self.handle
            .link()
            .set_port(hairpin)
            .execute()
            .await
            .doing(|| format!("set hairpin mode on {name}"))
    }

    /// Configures a pod's namespace: brings up `lo` and `eth0`, and adds each address with a
    /// default route through its gateway. Each item of `addresses` is an address and its gateway.
    pub async fn configure_pod(
        &self,
        addresses: &[(IpAddr, IpAddr)],
        mtu: u32,
    ) -> Result<(), LinkError> {
        let lo = self.require_index("lo").await?;
        self.set(LinkUnspec::new_with_ifindex(lo).up(), || {
            "bring up lo".into()
        })
        .await?;
        let eth0 = self.bring_up("eth0", mtu).await?;
        for (address, gateway) in addresses {
            self.add_address(eth0, IpNet::from(*address)).await?;
            self.add_gateway_routes(eth0, *gateway).await?;
        }
        Ok(())
    }

    /// Removes a link. A missing link is not an error.
    pub async fn remove(&self, name: &str) -> Result<(), LinkError> {
        let Some(index) = self.index(name).await? else {
            return Ok(());
        };
        ignore_errno(
            self.handle.link().del_ifindex(index).execute().await,
            libc::ENODEV,
        )
        .doing(|| format!("remove link {name}"))
    }

    /// Names of all links that begin with `prefix`.
    pub async fn names(&self, prefix: &str) -> Result<Vec<String>, LinkError> {
        let links = self.all_links().await?;
        Ok(links
            .into_iter()
            .flat_map(|link| link.attributes)
            .filter_map(|attribute| match attribute {
                LinkAttribute::IfName(name) if name.starts_with(prefix) => Some(name),
                _ => None,
            })
            .collect())
    }
}
