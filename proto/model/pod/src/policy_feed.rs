//! The format of the stream from which a node learns what it needs to enforce NetworkPolicies: one
//! JSON [`Update`] per line.
//!
//! For a pod, the stream carries only the labels, IPs and named ports, and never the rest of the
//! spec. See `docs/adr/021-*`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::spec::long_running;
use crate::status::is_terminal;

pub const PATH: &str = "/caravel/v1/network-policy";
/// An idle stream repeats its [`Update::Synced`] this often.
pub const HEARTBEAT: Duration = Duration::from_secs(5);
/// An IngressClass is sent as an [`Update::Namespace`] whose key is this prefix and the class's
/// name. No namespace has such a name. A node skips a namespace without pods, whereas an unknown
/// kind of line would end its stream.
pub const CLASS_PREFIX: &str = "ingressclass:";
/// The label of such a line if the class makes the built-in proxy serve the class `traefik`.
pub const SERVES_TRAEFIK: &str = "serves-traefik";

/// One line of the stream. In the variants for objects, the first field is the object's key:
/// `namespace/name`, or a namespace's name. The second field is `None` if the object was removed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Update {
    Policy(String, Option<Box<RawValue>>),
    /// A namespace's labels.
    Namespace(String, Option<BTreeMap<String, String>>),
    Pod(String, Option<Peer>),
    /// Every change of a policy or a namespace up to this revision has been sent.
    Synced(u64),
}

/// The parts of a pod that a NetworkPolicy can match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub namespace: String,
    pub ip: IpAddr,
    /// A dual-stack pod's address in the other family.
    #[serde(default, rename = "secondIP", skip_serializing_if = "Option::is_none")]
    pub second_ip: Option<IpAddr>,
    pub labels: BTreeMap<String, String>,
    pub ports: Vec<NamedPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: String,
    pub protocol: String,
    pub port: u16,
}

impl Peer {
    /// `None` for a pod without an IP of its own: on the host network, not started, or terminated.
    pub fn of(pod: &Pod) -> Option<Self> {
        let status = pod.status.as_ref()?;
        let ip: IpAddr = status.pod_ip.as_ref()?.parse().ok()?;
        let pod_ips = status.pod_ips.iter().flatten();
        let mut addresses = pod_ips.filter_map(|pod_ip| pod_ip.ip.parse::<IpAddr>().ok());
        let second_ip = addresses.find(|other| other.is_ipv4() != ip.is_ipv4());
        let on_host = pod.spec.as_ref()?.host_network == Some(true);
        (!on_host && !is_terminal(pod)).then(|| Self::at(pod, ip, second_ip))
    }

    pub fn ips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.ip).chain(self.second_ip)
    }

    /// The peer for `pod` with these addresses, whatever its status says.
    pub fn at(pod: &Pod, ip: IpAddr, second_ip: Option<IpAddr>) -> Self {
        // Init containers are left out, unless they are sidecars.
        let containers = pod.spec.iter().flat_map(long_running);
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        let ports = ports.filter_map(|port| {
            Some(NamedPort {
                name: port.name.clone()?,
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
                port: u16::try_from(port.container_port).ok()?,
            })
        });
        Self {
            namespace: pod.metadata.namespace().to_owned(),
            ip,
            second_ip,
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            ports: ports.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_line_has_labels_ip_and_named_ports_only() {
        let line = |host_network: bool, phase: &str| {
            let pod = json!({
                "metadata": {"namespace": "a", "labels": {"app": "db"}, "annotations": {"x": "secret"}},
                "spec": {"hostNetwork": host_network, "containers": [{"name": "c", "args": ["secret"],
                    "ports": [{"containerPort": 1}, {"name": "sql", "containerPort": 5432}]}]},
                "status": {"podIP": "10.42.0.2", "phase": phase},
            });
            let peer = Peer::of(&serde_json::from_value(pod).unwrap());
            serde_json::to_string(&Update::Pod("a/p".into(), peer)).unwrap()
        };
        let (pod_network, host_network) = (false, true);
        assert_eq!(
            line(pod_network, "Running"),
            r#"{"pod":["a/p",{"namespace":"a","ip":"10.42.0.2","labels":{"app":"db"},"ports":[{"name":"sql","protocol":"TCP","port":5432}]}]}"#
        );
        assert_eq!(line(host_network, "Running"), r#"{"pod":["a/p",null]}"#);
        assert_eq!(line(pod_network, "Failed"), r#"{"pod":["a/p",null]}"#);
    }
}
