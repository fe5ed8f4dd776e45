//! Maintains the WireGuard link, and the policy routing table that sends workloads' packets for
//! other nodes' IPs over that link.
//!
//! Those routes cannot be in the main table, because WireGuard's own encrypted packets go to the
//! same addresses, and would be routed back into the link.
//!
//! `Links` wraps a netlink socket. `doing` adds a description of the failed operation to an error.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::{Cidrs, Family};
use caravel_wireguard::{Implementation, LINK};
use rtnetlink::LinkWireguard;
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::routing::address_family;
use super::{ErrorContext, LinkError, Links, ignore_errno, query};
use crate::peers::encryption::MARK;
use crate::peers::routes::PROTOCOL;
use crate::pods::ipam::gateway;

/// The routing table's number, which is also the priority of the rules that select it.
const TABLE: u8 = 167;

impl Links {
    /// Creates the link: a kernel WireGuard link if possible, and otherwise a TUN device. Returns
    /// the link's index and implementation. An existing link is not replaced. `ranges` are this
    /// node's pod ranges.
    pub(crate) async fn ensure_wireguard(
        &self,
        ranges: Cidrs,
        mtu: u32,
    ) -> Result<(u32, Implementation), LinkError> {
        if self.index(LINK).await?.is_none() {
            let kernel = self
                .handle
                .link()
                .add(LinkWireguard::new(LINK).down().build());
            if let Err(error) = kernel.execute().await {
                caravel_host::blocking(caravel_wireguard::create_tun).doing(|| {
                    format!(
                        "create {LINK}: the kernel has no WireGuard ({error}), and /dev/net/tun"
                    )
                })?;
            }
        }
        let index = self.bring_up(LINK, mtu).await?;
        let wanted = Vec::from_iter(ranges.iter().map(gateway));
        self.remove_addresses(index, |assigned| !wanted.contains(&assigned.addr()))
            .await?;
        // Give the link the first address of each pod range. Packets that the node sends or
        // masquerades must have that address as their source, because every peer accepts this
        // node's pod ranges, but not always the node's own IP.
        for address in wanted {
            self.add_address(index, address.into()).await?;
        }
        let found = query::link(self.handle.link().dump().match_ifindex(index)).await;
        let found = found.doing(|| format!("look up link {LINK}"))?;
        let implementation = if found.as_ref().is_some_and(is_wireguard) {
            Implementation::Kernel
        } else {
            Implementation::UserSpace
        };
        Ok((index, implementation))
    }

    /// Routes the node IPs in `addresses` through the link, and removes the routes to other node
    /// IPs. The routes apply to packets that come from a pod range of `cluster`, or that have
    /// [`MARK`]. nftables sets that mark on connections that are made for workloads.
    pub(crate) async fn route_node_ips(
        &self,
        link: u32,
        cluster: Cidrs,
        addresses: &BTreeSet<IpAddr>,
    ) -> Result<(), LinkError> {
        let mut missing = addresses.clone();
        for range in cluster.iter().map(|range| range.trunc()) {
            let family = Family::of(range.addr());
            let source = [RuleAttribute::Source(range.addr())];
            self.add_rule(family, range.prefix_len(), &source).await?;
            let mark = [RuleAttribute::FwMark(MARK), RuleAttribute::FwMask(MARK)];
            self.add_rule(family, 0, &mark).await?;
            let all = self.all_routes(family).await?;
            for route in all.into_iter().filter(is_node_route) {
                let is_wanted = match super::routing::destination(&route) {
                    Some(ip) => missing.remove(&ip),
                    None => false,
                };
                if !is_wanted {
                    let removed = self.handle.route().del(route).execute().await;
                    ignore_errno(removed, libc::ESRCH)
                        .doing(|| "remove a route to a node".into())?;
                }
            }
        }
        for address in missing {
            let mut route = super::routing::route_to(address.into());
            route.header.table = TABLE;
            route.header.protocol = RouteProtocol::Other(PROTOCOL);
            route.attributes.push(RouteAttribute::Oif(link));
            let added = self.handle.route().replace(route).execute().await;
            added.doing(|| format!("route {address} by {LINK}"))?;
        }
        Ok(())
    }

    async fn add_rule(
        &self,
        family: Family,
        source_prefix: u8,
        selectors: &[RuleAttribute],
    ) -> Result<(), LinkError> {
        let mut message = RuleMessage::default();
        message.header.family = address_family(family);
        message.header.action = RuleAction::ToTable;
        message.header.table = TABLE;
        message.header.src_len = source_prefix;
        message
            .attributes
            .push(RuleAttribute::Priority(TABLE.into()));
        message.attributes.extend_from_slice(selectors);
        // systemd-networkd removes the rules of other programs, unless they have this protocol.
        message
            .attributes
            .push(RuleAttribute::Protocol(RouteProtocol::Kernel));
        let added = self.handle.rule().add(message).execute().await;
        ignore_errno(added, libc::EEXIST)
            .doing(|| format!("add an {} routing rule for {LINK}", family.name()))
    }

    /// Removes the link with its routes, and the policy routing rules.
    pub async fn remove_wireguard(&self) -> Result<(), LinkError> {
        self.remove(LINK).await?;
        for family in Family::BOTH.map(address_family) {
            // A kernel without policy routing has no rules to list.
            let all =
                query::list(|| self.handle.rule().dump().match_family(family).execute()).await;
            let priority = RuleAttribute::Priority(TABLE.into());
            for rule in all.unwrap_or_default() {
                if rule.header.table == TABLE && rule.attributes.contains(&priority) {
                    let removed = self.handle.rule().del(rule).execute().await;
                    ignore_errno(removed, libc::ENOENT).doing(|| "remove a routing rule".into())?;
                }
            }
        }
        Ok(())
    }
}

fn is_node_route(route: &RouteMessage) -> bool {
    route.header.table == TABLE && route.header.protocol == RouteProtocol::Other(PROTOCOL)
}

fn is_wireguard(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| {
        matches!(attribute, LinkAttribute::LinkInfo(all) if all.contains(&LinkInfo::Kind(InfoKind::Wireguard)))
    })
}
