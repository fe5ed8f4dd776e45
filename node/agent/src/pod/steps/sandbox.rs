//! Creates, resizes and removes a pod's sandbox: its namespaces, its cgroup and its devices.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use caravel_node_plugins::{Devices, Dra, DraError};
use caravel_node_state::api::Api;
use caravel_runtime::{Runtime, RuntimeError};
use k8s_openapi::api::core::v1::Pod;

use super::network::{AttachError, SandboxNetwork};
use crate::admission::unsupported::{self, Unsupported};
use crate::config::NodeConfig;
use crate::container::handler::{self, HandlerError};
use crate::container::node_info::NodeInfo;
use crate::container::{apparmor, hosts, qos, spec};
use crate::pod::resize::{self, Change, ResizeError};

/// The network and resources of a pod's new sandbox.
pub(crate) struct CreatedSandbox {
    pub netns: Option<PathBuf>,
    pub ip: Option<IpAddr>,
    /// The pod's address in the other IP family, in a dual-stack cluster.
    pub second_ip: Option<IpAddr>,
    /// The settings of the pod's cgroup.
    pub resources: caravel_runtime::Resources,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error("{0}")]
    NetworkNotReady(String),
    #[error(transparent)]
    Dra(#[from] DraError),
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(transparent)]
    Hostname(#[from] hosts::LongHostname),
    #[error(transparent)]
    Handler(#[from] HandlerError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("the sandbox has no network namespace")]
    NoNamespace,
    #[error(transparent)]
    Network(#[from] AttachError),
}

#[derive(Clone)]
pub(crate) struct Sandboxes {
    max_pids: Option<i64>,
    runtimes_dir: PathBuf,
    node: NodeInfo,
    runtime: Arc<dyn Runtime>,
    api: Api,
    dra: Dra,
    devices: Devices,
}

impl Sandboxes {
    pub fn new(
        config: &NodeConfig,
        node: NodeInfo,
        runtime: Arc<dyn Runtime>,
        api: Api,
        dra: Dra,
        devices: Devices,
    ) -> Self {
        Self {
            max_pids: config.pod_max_pids,
            runtimes_dir: config.runtimes_dir.clone(),
            node,
            runtime,
            api,
            dra,
            devices,
        }
    }

    /// Prepares the pod's ResourceClaims, creates its sandbox, and connects the sandbox to the
    /// network.
    pub async fn create(
        &self,
        network: &SandboxNetwork,
        pod: &Pod,
    ) -> Result<CreatedSandbox, SandboxError> {
        if let Some(reason) = network.wait_reason(pod) {
            return Err(SandboxError::NetworkNotReady(reason));
        }
        Box::pin(self.dra.prepare(pod)).await?;
        caravel_host::offload(self.create_and_attach(network, pod)).await
    }

    async fn create_and_attach(
        &self,
        network: &SandboxNetwork,
        pod: &Pod,
    ) -> Result<CreatedSandbox, SandboxError> {
        // Refuse a pod that needs a feature that this node lacks.
        unsupported::admit(pod, apparmor::is_enabled(self.node.machine()))?;
        // This is the runtime of the pod's RuntimeClass, or `None` for the built-in runtime.
        let external_runtime = handler::runtime(&self.runtimes_dir, &self.api, pod).await?;
        let hostname = hosts::hostname(pod, &self.node.dns(&self.node.host_files()));
        let mut spec = spec::sandbox(pod, hosts::check_hostname_length(hostname)?);
        spec.resources.pids = self.max_pids;
        let node_huge_pages = &self.node.capacity().huge_pages;
        spec.resources.hugepages = pod
            .spec
            .iter()
            .flat_map(|pod_spec| qos::huge_pages_of_pod(pod_spec, node_huge_pages))
            .collect();
        spec.runtime = external_runtime;
        let host_network = spec.host_network;
        let sandbox = self.runtime.create_sandbox(spec).await?;
        let (addresses, netns) = if host_network {
            (network.host_addresses(), None)
        } else {
            let netns = sandbox.netns.ok_or(SandboxError::NoNamespace)?;
            (
                network.attach(pod, &netns, &sandbox.cgroup).await?,
                Some(netns),
            )
        };
        Ok(CreatedSandbox {
            resources: resize::cpu_and_memory(&sandbox.spec.resources),
            netns,
            ip: Some(addresses.ip),
            second_ip: addresses.second_ip,
        })
    }

    pub async fn resize(&self, uid: &str, change: &Change) -> Result<(), ResizeError> {
        resize::apply(&*self.runtime, uid, change).await
    }

    /// Removes the sandbox, and releases the devices of device plugins.
    pub async fn remove(&self, uid: &str) -> Result<(), RuntimeError> {
        self.runtime.remove_sandbox(uid).await?;
        self.devices.release(uid).await;
        Ok(())
    }

    /// Whether any of the pod's ResourceClaims is prepared.
    pub fn has_prepared_claims(&self, uid: &str) -> bool {
        self.dra.is_used_by(uid)
    }

    pub async fn unprepare_claims(&self, pod: &Pod) -> Result<(), DraError> {
        Box::pin(self.dra.unprepare(pod)).await
    }

    pub fn devices(&self) -> &Devices {
        &self.devices
    }
}
