//! CNI plugins on this node (ADR 67). A plugin either replaces the built-in pod network
//! (`has_plugin_network`), or is chained after it.
//!
//! The submodules check that the plugins are ready (`status`), check that the pods' packets pass
//! the host's netfilter rules (`datapath`), and retry failed CNI DEL calls (`deletions`).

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

/// The handle through which the code that starts a pod uses CNI plugins.
#[derive(Clone)]
pub struct Cni {
    pub(crate) settings: Arc<Settings>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) events: Events,
    /// The state that the node's network components share, such as the pod CIDRs.
    pub(crate) facts: Arc<Facts>,
}

impl Cni {
    /// The records of the pods that plugins have attached to the network.
    pub fn attachments(&self) -> &Attachments {
        &self.attachments
    }

    /// The node's `podCIDRs`, once they are known.
    pub fn pod_ranges(&self) -> Option<Cidrs> {
        *self.facts.pod_ranges.borrow()
    }

    /// The pod's primary address according to the node's own records, with either a plugin's
    /// network or the built-in network.
    pub fn stored_address(&self, uid: &str) -> Option<IpAddr> {
        if self.settings.has_plugin_network() {
            let addresses = self.attachments.addresses(uid)?;
            return Some(primary_and_secondary(&addresses, self.settings.cluster_cidr)?.ip);
        }
        blocking(|| ipam::stored(&self.settings.address_dir(), uid))
    }

    /// Reads the CNI configuration for this node's mode: a plugin's own network, or plugins chained
    /// after the built-in one. A plugin's installer may change the files at any time.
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

/// Returns a pod's primary and secondary address. The address in the cluster's primary IP family
/// is the primary one.
pub fn primary_and_secondary(addresses: &[IpAddr], cluster: Cidrs) -> Option<Attached> {
    let mut ordered = addresses.to_vec();
    let is_secondary = |ip: &IpAddr| ip.is_ipv4() != cluster.primary().addr().is_ipv4();
    ordered.sort_by_key(is_secondary);
    Some(Attached {
        ip: *ordered.first()?,
        second_ip: ordered.get(1).copied(),
    })
}
