//! Switches WireGuard on and off, and keeps its key, link, guard and peers (ADR 66).
//!
//! It is on while the node has a key. Only the cluster's explicit `none` removes that, so no outage leads back to clear text.

mod files;
pub(super) mod paths;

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
use caravel_privileges::Service;
use caravel_wireguard::{Config, PublicKey};

use super::guard::Guard;
use super::warnings::Warnings;
use crate::NodeConfig;
use crate::context::NodeContext;
use crate::machine::residents::publish;

pub(super) struct Encryption {
    pub guard: Guard,
    key: Option<PublicKey>,
    holders: Holders,
    mistakes: Warnings,
}

impl Encryption {
    pub fn new() -> Self {
        Self {
            guard: Guard::new(Monitor::wireguard_guard),
            key: None,
            holders: Holders::new(),
            mistakes: Warnings::default(),
        }
    }

    pub fn was_on(config: &NodeConfig) -> bool {
        blocking(|| config.wireguard_dir().exists())
    }

    /// Follows the cluster's setting. If WireGuard is on, returns this node's key and what the `peers` become.
    pub async fn plan(
        &mut self,
        context: &NodeContext,
        setting: Option<&str>,
        (own, peers): (&PeerNode, &[PeerNode]),
    ) -> Result<Option<(PublicKey, EncryptedPlan)>, NetworkError> {
        let config = &context.config;
        let was_on = self.key.is_some() || Self::was_on(config);
        let is_on = self.read_setting(context, setting).unwrap_or(was_on);
        if is_on && self.key.is_none() {
            // Before anything that can fail.
            self.block_clear_text(config).await?;
        }
        if is_on {
            let directory = config.wireguard_dir();
            let is_taken = |key| {
                peers
                    .iter()
                    .flat_map(|peer| &peer.wireguard)
                    .any(|it| it.key == key)
            };
            let key = blocking(|| files::load_or_create_key(&directory, is_taken));
            let doing = format!("keep the WireGuard key in {}", directory.display());
            self.key = Some(key.map_err(failed(doing))?);
        } else if was_on {
            self.switch_off(config).await?;
        }
        context.annotate(WIREGUARD_KEY, self.key.map(String::from));
        let port = self.key.map(|_| config.wireguard_port.to_string());
        context.annotate(WIREGUARD_PORT, port);
        if publish(&context.network_facts.encrypts, is_on) {
            context.rules_changed.notify_one();
        }
        let planned = self.key.map(|key| {
            self.update_holders(context, peers);
            (
                key,
                encryption::plan(own, peers, config.cluster_cidr, &self.holders),
            )
        });
        let bridges = planned
            .as_ref()
            .map(|(_, plan)| plan.bridge_addresses.clone());
        let bridges = Some(Arc::new(bridges.unwrap_or_default()));
        if publish(&context.network_facts.bridge_addresses, bridges) {
            context.rules_changed.notify_one();
        }
        Ok(planned)
    }

    fn read_setting(&mut self, context: &NodeContext, setting: Option<&str>) -> Option<bool> {
        let is_on =
            setting.and_then(|value| ["none", "wireguard"].iter().position(|it| *it == value));
        let mistake = (setting.is_some() && is_on.is_none()).then(|| {
            let message =
                format!("the annotation {POD_ENCRYPTION} of the ServiceCIDR kubernetes is ignored");
            (message, "set it to wireguard or none".to_owned())
        });
        self.mistakes
            .set(context, "InvalidPodEncryption", Vec::from_iter(mistake));
        is_on.map(|position| position == 1)
    }

    fn update_holders(&mut self, context: &NodeContext, peers: &[PeerNode]) {
        // The offline cache has no other nodes.
        if context.is_offline() {
            return;
        }
        let (config, answers) = (
            &context.config,
            context.network_facts.answers.borrow().clone(),
        );
        let holders = encryption::holders(&self.holders, peers, &answers, config.wireguard_port);
        if holders != self.holders
            && let Err(error) = blocking(|| files::save_holders(&config.wireguard_dir(), &holders))
        {
            tracing::warn!(%error, "the other nodes' addresses are not saved");
        }
        self.holders = holders;
    }

    /// The directory goes last, so that a failure is tried again.
    async fn switch_off(&mut self, config: &NodeConfig) -> Result<(), NetworkError> {
        let ignore_missing = |result: io::Result<()>| match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.map_err(failed("switch WireGuard off".into())),
        };
        for file in [
            config.wireguard_config_file(),
            config.bridge_addresses_file(),
        ] {
            ignore_missing(blocking(|| std::fs::remove_file(file)))?;
        }
        Links::open()?.remove_wireguard().await?;
        *self = Self::new();
        ignore_missing(blocking(|| Nft.apply(&encryption::no_guard())).map_err(io::Error::other))?;
        ignore_missing(blocking(|| std::fs::remove_dir_all(config.wireguard_dir())))?;
        tracing::warn!("pod traffic between nodes is no longer encrypted");
        Ok(())
    }

    /// For a node that does not know its peers yet.
    pub async fn block_clear_text(&mut self, config: &NodeConfig) -> Result<(), NetworkError> {
        self.holders = blocking(|| files::load_holders(&config.wireguard_dir()));
        self.keep_guard(config, self.holders.keys().copied().collect())
            .await
    }

    async fn keep_guard(
        &mut self,
        config: &NodeConfig,
        node_ips: BTreeSet<IpAddr>,
    ) -> Result<(), NetworkError> {
        let (cluster, port) = (config.cluster_cidr, config.wireguard_port);
        let users = Users {
            ingress: Service::Ingress.user(),
            balancer: Service::Balancer.user(),
        };
        let rules = encryption::guard(cluster, &config.bridge, port, &node_ips, users);
        let applied = self
            .guard
            .apply(rules, true)
            .await
            .map_err(io::Error::other);
        applied.map_err(failed("block clear text between nodes".into()))
    }

    /// Returns the errors of the routes that the kernel refused.
    pub async fn apply(
        &mut self,
        config: &NodeConfig,
        (network, key): (&PodNetwork, PublicKey),
        plan: &EncryptedPlan,
    ) -> Result<Vec<LinkError>, NetworkError> {
        let guarded = plan.node_ips.iter().chain(self.holders.keys()).copied();
        if let Err(error) = self.keep_guard(config, guarded.collect()).await {
            network.set_peers(&RoutePlan::default(), None).await?;
            return Err(error);
        }
        let ((link, implementation), refused) = network.set_encrypted_peers(plan).await?;
        let wanted = Config {
            implementation,
            link,
            key,
            port: config.wireguard_port,
            pod_ranges: config.cluster_cidr.iter().collect(),
            peers: plan.peers.clone(),
        };
        let written = blocking(|| {
            update(
                &config.wireguard_config_file(),
                &serde_json::to_vec(&wanted)?,
            )?;
            let bridges = serde_json::to_vec(&plan.bridge_addresses)?;
            update(&config.bridge_addresses_file(), &bridges)
        });
        written.map_err(failed("write WireGuard's peers".into()))?;
        Ok(refused)
    }
}

fn update(file: &Path, bytes: &[u8]) -> io::Result<()> {
    if std::fs::read(file).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    crate::plugins::record::replace(file, bytes)
}

fn failed(doing: String) -> impl FnOnce(io::Error) -> NetworkError {
    |source| NetworkError::Io { doing, source }
}
