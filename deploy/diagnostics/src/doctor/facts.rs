//! Gathers the facts that `caravel doctor` evaluates: the state of each server, the Nodes and their
//! Leases, certificates, clocks, and this machine's requirements.
//!
//! A failed request is recorded as a fact, not returned as an error.

use crate::certificate::{self, CertificateStatus, Span};
use crate::{check, member};
use caravel_api::storage::annotation;
use caravel_client::Api;
use caravel_client::{Kubeconfig, connect, describe, grpc};
use caravel_rpc::cluster::v1::cluster_client::ClusterClient;
use caravel_rpc::cluster::v1::{HealthRequest, HealthResponse, Member, MembersRequest};
use futures::future::join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout for a request to a server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// The facts about one server, from direct requests to it.
#[derive(Clone, Debug)]
pub struct Server {
    pub member: Member,
    pub health: Result<HealthResponse, String>,
    /// How far the server's clock is ahead of this machine's, and the margin of error, in
    /// milliseconds.
    pub skew: Option<(i64, i64)>,
    /// The validity period of the server's serving certificate.
    pub certificate: Result<Span, String>,
}

/// The facts about one node, from its Node, its Lease and its serving certificate.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    pub name: String,
    pub address: Option<std::net::IpAddr>,
    /// The status, reason and message of the Ready condition.
    pub ready: Option<(String, String, String)>,
    /// The other conditions that are true, such as DiskPressure.
    pub pressures: Vec<String>,
    pub version: String,
    /// Whether the node runs Caravel, and not a *stock* (upstream) kubelet.
    pub is_caravel: bool,
    /// Whether the node uses CNI plugins instead of Caravel's built-in pod network.
    pub uses_cni: bool,
    /// How many milliseconds the node's clock is ahead of the servers', according to the last
    /// renewal of its Lease. The value is accurate to a second. Network delay in the renewal
    /// lowers it.
    pub ahead_ms: Option<i64>,
    pub certificate: Result<Span, String>,
}

impl NodeFacts {
    pub fn has_stopped_heartbeats(&self) -> bool {
        self.ready
            .as_ref()
            .is_some_and(|(status, ..)| status == "Unknown")
    }
}

/// Why no server listed the members.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    #[error("{}", describe(.0))]
    Connect(anyhow::Error),
    #[error("{}", member::refused(.0))]
    Refused(tonic::Status),
    #[error("no response within {} s", REQUEST_TIMEOUT.as_secs())]
    TimedOut,
}

impl MembersError {
    pub fn has_code(&self, code: tonic::Code) -> bool {
        matches!(self, Self::Refused(status) if status.code() == code)
    }
}

/// The observed state of the cluster, from which findings are derived.
#[derive(Debug)]
pub struct Facts {
    /// Seconds since 1970.
    pub now: i64,
    /// The Raft members according to any one server, or why none listed them.
    pub members: Result<Vec<Member>, MembersError>,
    pub servers: Vec<Server>,
    pub nodes: Result<Vec<NodeFacts>, String>,
    /// The validity periods of the kubeconfig's CA certificate and client certificate, each with
    /// the name of its owner.
    pub certificates: Vec<(String, Result<Span, String>)>,
    /// This machine's unmet requirements, with their remedies. Empty if the machine was not
    /// checked.
    pub unmet_requirements: Vec<(String, String)>,
}

impl Facts {
    pub fn stock_kubelets(&self) -> impl Iterator<Item = &NodeFacts> {
        self.nodes.iter().flatten().filter(|node| !node.is_caravel)
    }

    /// The leader's name, if there is another server to transfer the leadership to.
    pub fn replaceable_leader(&self) -> Option<&str> {
        let leader = self.servers.iter().find(|server| {
            let health = server.health.as_ref();
            health.is_ok_and(|health| health.leader == server.member.id)
        })?;
        (self.servers.len() > 1).then_some(leader.member.name.as_str())
    }
}

/// Lists the Raft members, and queries the health of each voter and learner.
pub async fn servers(kubeconfig: &Kubeconfig) -> (Result<Vec<Member>, MembersError>, Vec<Server>) {
    let members = match timeout(REQUEST_TIMEOUT, members(kubeconfig)).await {
        Ok(members) => members,
        Err(_) => Err(MembersError::TimedOut),
    };
    let current = members
        .iter()
        .flatten()
        .filter(|one| member::is_voter_or_learner(one));
    let servers = join_all(current.map(|member| server(kubeconfig, member))).await;
    (members, servers)
}

/// Gathers all facts except [`Facts::unmet_requirements`].
pub async fn gather(kubeconfig: &Kubeconfig) -> Facts {
    let nodes = async {
        let nodes = nodes(kubeconfig).await;
        nodes.map_err(|error| describe(&error))
    };
    let ((members, servers), nodes) = tokio::join!(servers(kubeconfig), nodes);
    let own = certificate::own(kubeconfig).into_iter();
    Facts {
        now: caravel_host::clock::machine_now().as_second(),
        members,
        servers,
        nodes,
        certificates: own
            .map(|CertificateStatus { whose, span }| {
                (whose, span.map_err(|error| error.to_string()))
            })
            .collect(),
        unmet_requirements: Vec::new(),
    }
}

async fn members(kubeconfig: &Kubeconfig) -> Result<Vec<Member>, MembersError> {
    let channel = grpc::channel(&kubeconfig.config())
        .await
        .map_err(|error| MembersError::Connect(error.into()))?;
    let response = ClusterClient::new(channel).members(MembersRequest {}).await;
    Ok(response
        .map_err(MembersError::Refused)?
        .into_inner()
        .members)
}

async fn server(kubeconfig: &Kubeconfig, member: &Member) -> Server {
    let mut config = kubeconfig.config();
    config.servers = vec![member.api_url.clone()];
    let query = async {
        let channel = grpc::channel(&config)
            .await
            .map_err(|error| error.to_string())?;
        let mut client = ClusterClient::new(channel);
        let sent_at = caravel_host::clock::machine_now().as_millisecond();
        let response = client.health(HealthRequest {}).await;
        let received_at = caravel_host::clock::machine_now().as_millisecond();
        let health = response.map_err(|status| status.message().to_owned())?;
        let health = health.into_inner();
        let server_time = i64::try_from(health.unix_ms).unwrap_or(0);
        let round_trip = received_at - sent_at;
        // Assume that the server read its clock halfway through the round trip. For a request sent
        // at 1000 and answered at 1040, a server time of 1520 is 500 ms ahead, give or take 21.
        let ahead = server_time - sent_at - round_trip / 2;
        let margin_of_error = round_trip / 2 + 1;
        Ok((health, (ahead, margin_of_error)))
    };
    let (result, certificate) = tokio::join!(
        timeout(REQUEST_TIMEOUT, query),
        certificate::of_url(&member.api_url, &kubeconfig.ca)
    );
    let result = result.unwrap_or_else(|_| {
        Err(format!(
            "no response within {} s",
            REQUEST_TIMEOUT.as_secs()
        ))
    });
    let certificate = certificate.map_err(|error| error.to_string());
    let skew = result.as_ref().ok().map(|(_, skew)| *skew);
    Server {
        member: member.clone(),
        health: result.map(|(health, _)| health),
        skew,
        certificate,
    }
}

async fn nodes(kubeconfig: &Kubeconfig) -> anyhow::Result<Vec<NodeFacts>> {
    let lists = async {
        let client = connect::connect(&kubeconfig.config()).await?;
        let every = ListParams::default();
        let nodes = Api::<Node>::all(client.clone()).list(&every).await?;
        let leases = Api::<Lease>::namespaced(client.clone(), NODE_LEASE_NAMESPACE)
            .list(&every)
            .await?;
        anyhow::Ok((client, nodes, leases))
    };
    let Ok(listed) = timeout(2 * REQUEST_TIMEOUT, Box::pin(lists)).await else {
        anyhow::bail!("no response within {} s", 2 * REQUEST_TIMEOUT.as_secs());
    };
    let (client, nodes, leases) = listed?;
    let certificates = certificate::of_nodes(&client, &kubeconfig.ca, &nodes.items).await;
    let facts = nodes
        .items
        .iter()
        .zip(
            certificates
                .into_iter()
                .map(|span| span.map_err(|error| error.to_string())),
        )
        .map(|(node, certificate)| {
            let name = node.metadata.name.clone().unwrap_or_default();
            let lease = leases
                .items
                .iter()
                .find(|lease| lease.metadata.name.as_ref() == Some(&name));
            node_facts(node, name, lease.and_then(clock_skew_ms), certificate)
        });
    Ok(facts.collect())
}

/// Estimates the node's clock skew in milliseconds. `renewTime` comes from the node's clock, and
/// the time in `managedFields` from the server's.
fn clock_skew_ms(lease: &Lease) -> Option<i64> {
    let spec = lease.spec.as_ref()?;
    // When a server revokes a node's Lease, it clears `holderIdentity`. That write can use the
    // node's field manager, but is not a renewal, so its time says nothing about the node's clock.
    let _holder = spec.holder_identity.as_ref()?;
    let renewed = spec.renew_time.as_ref()?.0;
    let writes = lease.metadata.managed_fields.iter().flatten();
    // Find the time of the latest write that set `renewTime`.
    let stored_at = writes
        .filter(|write| {
            let fields = write.fields_v1.as_ref();
            fields.is_some_and(|fields| fields.0["f:spec"]["f:renewTime"].is_object())
        })
        .filter_map(|write| Some(write.time.as_ref()?.0))
        .max()?;
    Some(renewed.as_millisecond() - stored_at.as_millisecond())
}

fn node_facts(
    node: &Node,
    name: String,
    ahead_ms: Option<i64>,
    certificate: Result<Span, String>,
) -> NodeFacts {
    let status = node.status.clone().unwrap_or_default();
    let conditions = status.conditions.clone().unwrap_or_default();
    let ready = conditions.iter().find(|one| one.type_ == "Ready");
    let pressures = conditions
        .iter()
        .filter(|one| one.type_ != "Ready" && one.status == "True");
    NodeFacts {
        name,
        address: certificate::address(node),
        ready: ready.map(|one| {
            (
                one.status.clone(),
                one.reason.clone().unwrap_or_default(),
                one.message.clone().unwrap_or_default(),
            )
        }),
        pressures: pressures.map(|one| one.type_.clone()).collect(),
        version: status
            .node_info
            .map_or_else(String::new, |info| info.kubelet_version),
        is_caravel: caravel_net::node::is_caravel(node),
        uses_cni: annotation(&node.metadata, caravel_net::node::POD_NETWORK) == Some("cni"),
        ahead_ms,
        certificate,
    }
}

/// Returns this machine's unmet requirements. The list is empty unless the caller is root. Other
/// users cannot run the checks, and may be on a workstation that need not run pods.
pub fn unmet_requirements() -> Vec<(String, String)> {
    if !nix::unistd::geteuid().is_root() {
        return Vec::new();
    }
    check::lacking()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_renewal_shows_the_clock_of_a_node() {
        // Columns: `holderIdentity`, the field that was written 21 s after `renewTime`, and the
        // expected skew in milliseconds.
        for (holder, field, expected) in [
            (Some("a"), "f:renewTime", Some(-21_000)),
            (Some("a"), "f:leaseTransitions", Some(0)),
            (None, "f:renewTime", None),
        ] {
            let lease = json!({
                "metadata": {"managedFields": [
                    {"time": "2027-01-01T00:00:00Z", "fieldsV1": {"f:spec": {"f:renewTime": {}}}},
                    {"time": "2027-01-01T00:00:21Z", "fieldsV1": {"f:spec": {field: {}}}},
                ]},
                "spec": {"holderIdentity": holder, "renewTime": "2027-01-01T00:00:00.000000Z"},
            });
            assert_eq!(
                clock_skew_ms(&serde_json::from_value(lease).unwrap()),
                expected
            );
        }
    }
}
