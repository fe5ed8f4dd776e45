//! A summary of a pod: the few fields that the ReplicaSet, Service and node health controllers
//! need. These controllers read the fields of many pods again whenever one related pod changes.
//!
//! A summary is cached with the pod's stored entry. Each revision of a pod is therefore decoded
//! only once for these controllers, even if the cache of decoded objects is too small to keep the
//! pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::time;
use caravel_pod::status;
use caravel_store::Entry;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodSpec};

pub struct PodSummary {
    pub is_terminal: bool,
    pub is_ready: bool,
    ready_since: Option<Timestamp>,
    /// `None` for a pod that has no address or has terminated.
    pub(crate) endpoint: Option<Endpoint>,
}

/// The fields of a pod that its Services' endpoints are built from.
#[derive(PartialEq)]
pub(crate) struct Endpoint {
    pub ips: Box<[IpAddr]>,
    pub hostname: Option<Box<str>>,
    pub subdomain: Option<Box<str>>,
    pub ports: NamedPorts,
}

impl PodSummary {
    /// `None` for a pod that cannot be decoded.
    pub fn of(entry: &Arc<Entry>) -> Option<&Self> {
        let derive = || {
            crate::cluster::decoded([entry])
                .next()
                .map(|pod: Arc<Pod>| Self::read(&pod))
        };
        entry.summary(derive)?.as_ref()
    }

    fn read(pod: &Pod) -> Self {
        PodSummary {
            is_terminal: status::is_terminal(pod),
            is_ready: status::is_ready(pod),
            ready_since: status::ready_since(pod),
            endpoint: Endpoint::read(pod),
        }
    }

    /// When a ready pod becomes available, or `None` if the pod is not ready. The result is the
    /// same as that of [`status::available_at`] for the whole pod.
    pub fn available_at(&self, min_ready_seconds: i32) -> Option<Timestamp> {
        match min_ready_seconds {
            0 => self.is_ready.then_some(Timestamp::MIN),
            seconds => Some(time::after(self.ready_since?, seconds.into())),
        }
    }
}

impl Endpoint {
    fn read(pod: &Pod) -> Option<Self> {
        let spec = pod.spec.as_ref().filter(|_| !status::is_terminal(pod))?;
        let status = pod.status.as_ref()?;
        let others = status.pod_ips.iter().flatten().map(|other| &other.ip);
        let ips = status.pod_ip.iter().chain(others);
        let mut ips: Vec<IpAddr> = ips.filter_map(|ip| ip.parse().ok()).collect();
        ips.dedup();
        (!ips.is_empty()).then(|| Endpoint {
            ips: ips.into(),
            hostname: spec.hostname.as_deref().map(Box::from),
            subdomain: spec.subdomain.as_deref().map(Box::from),
            ports: NamedPorts::of(spec),
        })
    }
}

/// Port numbers, sorted by name and protocol.
#[derive(Default, PartialEq)]
pub(crate) struct NamedPorts(Box<[NamedPort]>);

/// A port's name, protocol and number.
type NamedPort = (Box<str>, Box<str>, i32);

impl NamedPorts {
    pub fn new(ports: BTreeMap<(&str, &str), i32>) -> Self {
        let ports = ports.into_iter();
        NamedPorts(
            ports
                .map(|((name, protocol), port)| (name.into(), protocol.into(), port))
                .collect(),
        )
    }

    /// Collects a pod's named ports. If several have the same name and protocol, the first one
    /// counts, and regular containers come before sidecars.
    pub fn of(spec: &PodSpec) -> Self {
        let sidecars = spec.init_containers.iter().flatten();
        let sidecars =
            sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let containers = spec.containers.iter().chain(sidecars);
        let mut named = BTreeMap::new();
        for port in containers.flat_map(|container| container.ports.iter().flatten()) {
            if let Some(name) = port.name.as_deref() {
                let protocol = port.protocol.as_deref().unwrap_or("TCP");
                named.entry((name, protocol)).or_insert(port.container_port);
            }
        }
        Self::new(named)
    }

    pub fn get(&self, name: &str, protocol: &str) -> Option<i32> {
        let index = self
            .0
            .binary_search_by(|port| (&*port.0, &*port.1).cmp(&(name, protocol)));
        let (_, _, number) = &self.0[index.ok()?];
        Some(*number)
    }
}
