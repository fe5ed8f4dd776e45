//! Runs CNI plugins for this node (ADR 67): checks that they are ready and that their pods' packets
//! pass the host's netfilter rules, and retries the CNI DEL calls that failed.

pub(crate) mod datapath;
pub(crate) mod deletions;
pub(crate) mod status;

use std::net::IpAddr;
use std::sync::Arc;

use caravel_cni::config::{self, ConfigError};
use caravel_cni::{Attachments, Network};
use caravel_host::blocking;
use caravel_net::Cidrs;
use caravel_network::{Attached, ipam};
use caravel_node_state::events::Events;

use crate::settings::Settings;
use crate::shared::facts::Facts;

/// The CNI capability with which a plugin implements host ports.
pub const PORT_MAPPINGS: &str = "portMappings";

/// The handle through which the code that starts a pod uses CNI plugins. Its datapath checks are in
/// `datapath.rs`.
#[derive(Clone)]
pub struct Cni {
    pub(crate) settings: Arc<Settings>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) events: Events,
    /// The observations that the network components share.
    pub(crate) facts: Arc<Facts>,
}

impl Cni {
    /// The pods that plugins have connected.
    pub fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    /// The node's `podCIDRs`, once they are known.
    pub fn pod_ranges(&self) -> Option<Cidrs> {
        *self.facts.pod_ranges.borrow()
    }

    /// The pod's primary address according to the node's own records, in any network mode.
    pub fn stored_address(&self, uid: &str) -> Option<IpAddr> {
        if self.settings.has_plugin_network() {
            let addresses = self.attachments.addresses(uid)?;
            return Some(attached(&addresses, self.settings.cluster_cidr)?.ip);
        }
        blocking(|| ipam::stored(&self.settings.address_dir(), uid))
    }

    /// Reads the network configuration, which installers may change at any time.
    pub fn load(&self) -> Result<Network, ConfigError> {
        let directory = &self.settings.cni.plugins.conf_dir;
        blocking(|| {
            if self.settings.has_plugin_network() {
                config::first(directory)
            } else {
                config::chained(directory)
            }
        })
    }
}

/// Orders a pod's addresses, so that the one in the cluster's primary family comes first.
pub fn attached(addresses: &[IpAddr], cluster: Cidrs) -> Option<Attached> {
    let mut ordered = addresses.to_vec();
    ordered.sort_by_key(|ip| ip.is_ipv4() != cluster.primary().addr().is_ipv4());
    Some(Attached {
        ip: *ordered.first()?,
        second_ip: ordered.get(1).copied(),
    })
}
