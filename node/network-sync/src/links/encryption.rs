//! Switches WireGuard on and off, and reconciles its key, link and peers (ADR 66). It also
//! maintains the *guard*, an nftables table that drops unencrypted pod traffic.
//!
//! Each reconcile calls `plan`, which switches WireGuard on or off and computes the peers. If
//! WireGuard is on, `apply` then installs the guard, the routes and the peers.
//!
//! WireGuard is on while the directory with the node's key exists. Only an explicit `none` in the
//! cluster's setting removes that directory. So a node that cannot read the setting, as in an
//! outage of the API servers, keeps encrypting.
//!
//! A node becomes the *holder* of its IP by answering a WireGuard ping at that address. From then
//! on, pods reach that IP only through WireGuard. The holders are saved on disk, so that the guard
//! covers their IPs right after a reboot, before any ping is answered.

mod files;
pub(crate) mod paths;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use caravel_host::blocking;
use caravel_net::node::{POD_ENCRYPTION, WIREGUARD_KEY, WIREGUARD_PORT};
use caravel_network::encryption::{self, EncryptedPlan, Holders, Users};
use caravel_network::links::{LinkError, Links};
use caravel_network::routes::{PeerNode, RoutePlan};
use caravel_network::services::Nft;
use caravel_network::{Firewall as _, Monitor, NetworkError, PodNetwork};
use caravel_node_state::record;
use caravel_privileges::Service;
use caravel_wireguard::{Config, PublicKey};

use super::LinkSync;
use super::guard::Guard;
use crate::settings::Settings;
use crate::shared::facts::publish;
use crate::shared::warnings::{NodeEvents, Warnings};

pub(crate) struct Encryption {
    pub guard: Guard,
    /// This node's public key, which is `None` while WireGuard is off and before the first `plan`.
    key: Option<PublicKey>,
    holders: Holders,
    warnings: Warnings,
}

impl Encryption {
    pub fn new() -> Self {
        Self {
            guard: Guard::new(Monitor::wireguard_guard),
            key: None,
            holders: Holders::new(),
            warnings: Warnings::default(),
        }
    }

    /// Whether WireGuard was on when the node last knew the cluster's setting.
    pub fn was_on(settings: &Settings) -> bool {
        blocking(|| settings.wireguard_dir().exists())
    }

    /// Switches WireGuard on or off according to `mode`, the cluster's setting. If WireGuard is on,
    /// returns this node's key and the plan for its peers.
    pub async fn plan(
        &mut self,
        inputs: &LinkSync,
        mode: Option<&str>,
        own: &PeerNode,
        peers: &[PeerNode],
    ) -> Result<Option<(PublicKey, EncryptedPlan)>, NetworkError> {
        let settings = &inputs.settings;
        let was_on = self.key.is_some() || Self::was_on(settings);
        // A missing or invalid setting changes nothing.
        let is_on = self.parse_mode(&inputs.node_events, mode).unwrap_or(was_on);
        if is_on && self.key.is_none() {
            // Block clear text before any other step, because the other steps can fail.
            self.block_clear_text(settings).await?;
        }
        if is_on {
            self.key = Some(ensure_key(settings, peers)?);
        } else if was_on {
            self.switch_off(settings).await?;
        }
        self.publish_state(inputs, is_on);
        let Some(key) = self.key else {
            publish_bridge_addresses(inputs, None);
            return Ok(None);
        };
        self.update_holders(inputs, peers);
        let plan = encryption::plan(own, peers, settings.cluster_cidr, &self.holders);
        publish_bridge_addresses(inputs, Some(&plan));
        Ok(Some((key, plan)))
    }

    /// Tells the peers and this node's other network components whether WireGuard is on. The Node
    /// has annotations with the key and the port only while it is.
    fn publish_state(&self, inputs: &LinkSync, is_on: bool) {
        inputs
            .annotations
            .set(WIREGUARD_KEY, self.key.map(String::from));
        let port = self.key.map(|_| inputs.settings.wireguard_port.to_string());
        inputs.annotations.set(WIREGUARD_PORT, port);
        let has_changed = publish(&inputs.facts.encrypts, is_on);
        if has_changed {
            inputs.rules_changed.notify_one();
        }
    }

    /// Returns whether `mode` enables WireGuard, or `None` if it is missing or invalid. An invalid
    /// mode causes a warning.
    fn parse_mode(&mut self, events: &NodeEvents, mode: Option<&str>) -> Option<bool> {
        let is_on = match mode {
            Some("wireguard") => Some(true),
            Some("none") => Some(false),
            _ => None,
        };
        let warning = (mode.is_some() && is_on.is_none()).then(|| {
            let message =
                format!("the annotation {POD_ENCRYPTION} of the ServiceCIDR kubernetes is ignored");
            (message, "set it to wireguard or none".to_owned())
        });
        self.warnings
            .set(events, "InvalidPodEncryption", Vec::from_iter(warning));
        is_on
    }

    /// Recomputes the holders from the latest answers to WireGuard's pings, and saves them.
    fn update_holders(&mut self, inputs: &LinkSync, peers: &[PeerNode]) {
        // Without an API server, the node reads from its offline cache, which lists no other Nodes.
        // An update would then forget all holders.
        if inputs.connectivity.is_offline() {
            return;
        }
        let settings = &inputs.settings;
        let wireguard_answers = inputs.facts.wireguard_answers.borrow().clone();
        let holders = encryption::holders(
            &self.holders,
            peers,
            &wireguard_answers,
            settings.wireguard_port,
        );
        if holders != self.holders
            && let Err(error) =
                blocking(|| files::save_holders(&settings.wireguard_dir(), &holders))
        {
            tracing::warn!(%error, "the other nodes' addresses are not saved");
        }
        self.holders = holders;
    }

    /// Removes all WireGuard state. The key's directory is removed last. WireGuard counts as on
    /// while that directory exists, so the removal is retried if an earlier step fails.
    async fn switch_off(&mut self, settings: &Settings) -> Result<(), NetworkError> {
        let ignore_missing = |result: io::Result<()>| match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.map_err(io_error("switch WireGuard off".into())),
        };
        for file in [
            settings.wireguard_config_file(),
            settings.bridge_addresses_file(),
        ] {
            ignore_missing(blocking(|| std::fs::remove_file(file)))?;
        }
        Links::open()?.remove_wireguard().await?;
        *self = Self::new();
        let guard_removed = blocking(|| Nft.apply(&encryption::no_guard()));
        ignore_missing(guard_removed.map_err(io::Error::other))?;
        ignore_missing(blocking(|| {
            std::fs::remove_dir_all(settings.wireguard_dir())
        }))?;
        tracing::warn!("pod traffic between nodes is no longer encrypted");
        Ok(())
    }

    /// Applies the guard for the IPs of the saved holders, on a node that does not know its peers
    /// yet.
    pub async fn block_clear_text(&mut self, settings: &Settings) -> Result<(), NetworkError> {
        self.holders = blocking(|| files::load_holders(&settings.wireguard_dir()));
        self.apply_guard(settings, self.holders.keys().copied().collect())
            .await
    }

    async fn apply_guard(
        &mut self,
        settings: &Settings,
        node_ips: BTreeSet<IpAddr>,
    ) -> Result<(), NetworkError> {
        let users = Users {
            ingress: Service::Ingress.user(),
            balancer: Service::Balancer.user(),
        };
        let rules = encryption::guard(
            settings.cluster_cidr,
            &settings.bridge,
            settings.wireguard_port,
            &node_ips,
            users,
        );
        // `has_table` is false only for rules that just delete the nftables table.
        let has_table = true;
        let applied = self
            .guard
            .apply(rules, has_table)
            .await
            .map_err(io::Error::other);
        applied.map_err(io_error("block clear text between nodes".into()))
    }

    /// Applies the guard and the routes, and writes the configuration for the process
    /// `caravel wireguard`. Returns the errors of the routes that the kernel refused.
    pub async fn apply(
        &mut self,
        settings: &Settings,
        network: &PodNetwork,
        key: PublicKey,
        plan: &EncryptedPlan,
    ) -> Result<Vec<LinkError>, NetworkError> {
        let guarded = plan.node_ips.iter().chain(self.holders.keys()).copied();
        if let Err(error) = self.apply_guard(settings, guarded.collect()).await {
            // Without the guard, packets could leave unencrypted, so remove the routes to other
            // nodes.
            network.set_peers(&RoutePlan::default(), None).await?;
            return Err(error);
        }
        let ((link, implementation), refused) = network.set_encrypted_peers(plan).await?;
        let wanted = Config {
            implementation,
            link,
            key,
            port: settings.wireguard_port,
            pod_ranges: settings.cluster_cidr.iter().collect(),
            peers: plan.peers.clone(),
        };
        let written = blocking(|| {
            write_if_changed(
                &settings.wireguard_config_file(),
                &serde_json::to_vec(&wanted)?,
            )?;
            let bridges = serde_json::to_vec(&plan.bridge_addresses)?;
            write_if_changed(&settings.bridge_addresses_file(), &bridges)
        });
        written.map_err(io_error("write WireGuard's peers".into()))?;
        Ok(refused)
    }
}

/// Loads or creates this node's key, which must differ from every peer's.
fn ensure_key(settings: &Settings, peers: &[PeerNode]) -> Result<PublicKey, NetworkError> {
    let directory = settings.wireguard_dir();
    let is_taken = |key| {
        peers
            .iter()
            .flat_map(|peer| &peer.wireguard)
            .any(|member| member.key == key)
    };
    let key = blocking(|| files::load_or_create_key(&directory, is_taken));
    let doing = format!("keep the WireGuard key in {}", directory.display());
    key.map_err(io_error(doing))
}

/// Tells the Service rules which node IPs are not routed through WireGuard. A host-network endpoint
/// at such an IP, say 192.168.1.2, is reached at the address of its node's pod bridge instead, say
/// 10.42.1.1. `plan` is `None` while WireGuard is off.
fn publish_bridge_addresses(inputs: &LinkSync, plan: Option<&EncryptedPlan>) {
    let addresses = plan
        .map(|plan| plan.bridge_addresses.clone())
        .unwrap_or_default();
    let has_changed = publish(&inputs.facts.bridge_addresses, Some(Arc::new(addresses)));
    if has_changed {
        inputs.rules_changed.notify_one();
    }
}

fn write_if_changed(file: &Path, bytes: &[u8]) -> io::Result<()> {
    if std::fs::read(file).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    record::replace(file, bytes)
}

fn io_error(doing: String) -> impl FnOnce(io::Error) -> NetworkError {
    |source| NetworkError::Io { doing, source }
}
