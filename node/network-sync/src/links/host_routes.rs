//! Adds routes for the Service CIDRs on a machine that has no default route. Without a route, the
//! kernel would refuse a connection to a Service before DNAT sees it. This module also warns about
//! host routes that overlap the cluster's CIDRs.

use caravel_network::links::{Interface, LinkError, Links, Overlap};
use ipnet::IpNet;

use crate::settings::Settings;
use crate::shared::facts::Facts;
use crate::shared::warnings::{NodeEvents, Warnings};

const MAX_REPORTED: usize = 4;

#[derive(Default)]
pub(super) struct HostRoutes {
    warnings: Warnings,
}

impl HostRoutes {
    /// Updates the routes and the warnings. Failures are only logged, because pods do not depend on
    /// these routes.
    pub async fn reconcile(
        &mut self,
        settings: &Settings,
        facts: &Facts,
        events: &NodeEvents,
        interfaces: &[Interface],
    ) {
        match route_and_find_overlaps(settings, facts, interfaces).await {
            Ok(overlaps) => {
                let reported = overlaps.iter().take(MAX_REPORTED);
                let texts =
                    reported.map(|overlap| (overlap.to_string(), Overlap::REMEDY.to_owned()));
                self.warnings
                    .set(events, "NetworkRangeOverlap", texts.collect());
            }
            Err(error) => tracing::warn!(%error, "the host's routes are not reconciled"),
        }
    }
}

async fn route_and_find_overlaps(
    settings: &Settings,
    facts: &Facts,
    interfaces: &[Interface],
) -> Result<Vec<Overlap>, LinkError> {
    let links = Links::open()?;
    let mut ranges: Vec<IpNet> = facts.service_ranges.borrow().iter().copied().collect();
    // Until the Service ranges are known, keep the routes from before the daemon's restart.
    if !ranges.is_empty() {
        let is_local = |ip: &_| interfaces.iter().any(|link| link.has(*ip));
        let sources: Vec<_> = settings.node_ips().filter(is_local).collect();
        // With a CNI plugin there may be no bridge, so route to the link that has the node's IP.
        let uplink = interfaces.iter().find(|link| link.has(settings.node_ip));
        let link_name = if settings.has_plugin_network() {
            uplink.map(|link| &link.name)
        } else {
            Some(&settings.bridge)
        };
        if let Some(link_name) = link_name {
            links.route_services(&ranges, &sources, link_name).await?;
        }
    }
    // Do not check the pod range with a CNI plugin, because the plugin's routes to pods would be
    // mistaken for networks of the host.
    if !settings.has_plugin_network() {
        ranges.extend(settings.cluster_cidr.iter());
    }
    let mut overlaps = links
        .overlaps(&ranges, interfaces, &settings.bridge)
        .await?;
    // With `overlay: never` (`tunnels` is `Some(false)`), the administrator routes the pod CIDRs,
    // so routes through a gateway into the cluster CIDR are expected. A directly attached network
    // (a link's segment) is still reported.
    let is_intended = |overlap: &Overlap| {
        settings.tunnels == Some(false)
            && settings.cluster_cidr.contains(overlap.host.addr())
            && !interfaces
                .iter()
                .any(|link| link.segments.contains(&overlap.host))
    };
    overlaps.retain(|overlap| !is_intended(overlap));
    Ok(overlaps)
}
