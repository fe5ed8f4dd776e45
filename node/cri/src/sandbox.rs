//! Describes a pod as a CRI sandbox.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_kubelet::cri::{self, NamespaceMode, SandboxState, sandbox_status};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use sha2::{Digest as _, Sha256};

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub struct Sandbox {
    pub id: String,
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub created_at: Timestamp,
    /// The runtime's sandbox. It is absent if only containers from before a reboot are left.
    pub runtime: Option<caravel_runtime::Sandbox>,
    /// The Pod object. It is absent until a restarted daemon has read its pods.
    pub pod: Option<Arc<Pod>>,
    pub ips: Vec<IpAddr>,
}

/// Derives a sandbox ID from the pod's UID, so that the ID never changes. The ID has 64 hexadecimal
/// digits, as tools expect.
pub fn sandbox_id(pod_uid: &str) -> String {
    hex::encode(Sha256::digest(pod_uid))
}

pub(crate) fn nanos(time: Timestamp) -> i64 {
    // Clients refuse a creation time of 0, so the result is at least 1.
    i64::try_from(time.as_nanosecond()).map_or(i64::MAX, |nanos| nanos.max(1))
}

impl Sandbox {
    pub fn state(&self) -> SandboxState {
        let awaits_network = self.pod.is_some() && self.ips.is_empty();
        if self.runtime.is_none() || awaits_network {
            SandboxState::NotReady
        } else {
            SandboxState::Ready
        }
    }

    pub(crate) fn metadata(&self) -> cri::SandboxMetadata {
        cri::SandboxMetadata {
            name: self.name.clone(),
            uid: self.uid.clone(),
            namespace: self.namespace.clone(),
        }
    }

    /// The labels that identify the pod, which its containers have too.
    pub(crate) fn identity(&self) -> Labels {
        Labels::from([
            ("io.kubernetes.pod.name".into(), self.name.clone()),
            ("io.kubernetes.pod.namespace".into(), self.namespace.clone()),
            ("io.kubernetes.pod.uid".into(), self.uid.clone()),
        ])
    }

    /// The pod's own labels plus the identifying ones, which the pod cannot override.
    pub(crate) fn labels(&self) -> Labels {
        let own = self
            .pod
            .as_ref()
            .and_then(|pod| pod.metadata.labels.clone());
        let mut labels = own.unwrap_or_default();
        labels.extend(self.identity());
        labels
    }

    pub(crate) fn annotations(&self) -> Labels {
        let Some(pod) = &self.pod else {
            return Labels::new();
        };
        let mut annotations = pod.metadata.annotations.clone().unwrap_or_default();
        let source = annotations.entry("kubernetes.io/config.source".into());
        source.or_insert_with(|| "api".into());
        annotations
    }

    /// Says for each Linux namespace whether it is the node's, is shared by the pod's containers,
    /// or is separate for each container.
    pub(crate) fn namespaces(&self) -> cri::NamespaceOptions {
        let empty = caravel_runtime::SandboxSpec::default();
        let spec = self
            .runtime
            .as_ref()
            .map_or(&empty, |sandbox| &sandbox.spec);
        let mode = |is_host| {
            if is_host {
                NamespaceMode::Node
            } else {
                NamespaceMode::Pod
            }
        };
        let pid = if spec.host_pid {
            NamespaceMode::Node
        } else if spec.share_pid {
            NamespaceMode::Pod
        } else {
            NamespaceMode::Container
        };
        cri::NamespaceOptions {
            network: mode(spec.host_network).into(),
            pid: pid.into(),
            ipc: mode(spec.host_ipc).into(),
            users: Some(cri::namespace_options::Users {
                mode: mode(!spec.own_users).into(),
            }),
        }
    }

    pub fn summary(&self) -> cri::Sandbox {
        cri::Sandbox {
            id: self.id.clone(),
            metadata: Some(self.metadata()),
            state: self.state().into(),
            created_at: nanos(self.created_at),
            labels: self.labels(),
            annotations: self.annotations(),
        }
    }

    pub fn status(&self) -> cri::SandboxStatus {
        // On the host's network, a sandbox has no address of its own.
        let has_network = (self.runtime.as_ref()).is_some_and(|sandbox| sandbox.netns.is_some());
        let ips = self.ips.iter().filter(|_| has_network);
        let mut ips = ips.map(IpAddr::to_string);
        let options = Some(self.namespaces());
        cri::SandboxStatus {
            id: self.id.clone(),
            metadata: Some(self.metadata()),
            state: self.state().into(),
            created_at: nanos(self.created_at),
            network: Some(sandbox_status::Network {
                ip: ips.next().unwrap_or_default(),
                additional_ips: ips.map(|ip| sandbox_status::Address { ip }).collect(),
            }),
            linux: Some(sandbox_status::Linux {
                namespaces: Some(sandbox_status::Namespaces { options }),
            }),
            labels: self.labels(),
            annotations: self.annotations(),
        }
    }
}
