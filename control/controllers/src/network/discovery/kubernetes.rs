//! Maintains the Service `default/kubernetes`, and lists the live control plane servers in its
//! Endpoints and its EndpointSlice.
//!
//! Follows `pkg/controlplane/controller/kubernetesservice` and its lease reconciler. The list is
//! checked every 10 s, or every second while a server is missing from it. A server that the Raft
//! leader has not heard from for 15 s is removed, but the list is never emptied. Liveness comes
//! from the leader's heartbeats and not from stored leases, so nothing is written while nothing
//! changes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, time};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Namespace, Service, ServicePort,
    ServiceSpec,
};
use k8s_openapi::api::discovery::v1;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "kubernetes-service",
    // This identity is exempt from admission webhooks. A webhook's pods may need these endpoints to
    // recover, so a failing webhook must not block the write.
    identity: "system:apiserver",
    workers: 1,
    wakes: &[
        on::<Namespace>(|changed| enqueue_if(changed.meta().name == NAMESPACE)),
        on::<Service>(if_kubernetes_object),
        on::<Endpoints>(if_kubernetes_object),
        on::<v1::EndpointSlice>(if_kubernetes_object),
    ],
    reconcile,
};

const NAMESPACE: &str = "default";
const NAME: &str = "kubernetes";
const PORT_NAME: &str = "https";
const PERIOD_SECONDS: i64 = 10;
/// The requeue interval while a server is not listed, so that a new or returning one is added soon.
const INCOMPLETE_PERIOD_SECONDS: i64 = 1;
/// A server that is silent for this long is removed. It equals the duration of upstream's lease.
const MAX_SILENCE: Duration = Duration::from_secs(15);

/// A server, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The address at which the server serves the API.
    pub address: SocketAddr,
    /// The time since the leader last heard from the server, or `None` if a new leader does not
    /// know yet.
    pub silent: Option<Duration>,
}

/// The cluster IP of the Service `kubernetes`, and a function that lists the servers.
#[derive(Clone)]
pub struct ApiService {
    pub ip: IpAddr,
    pub servers: Arc<dyn Fn() -> Vec<Server> + Send + Sync>,
}

impl fmt::Debug for ApiService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiService")
            .field("ip", &self.ip)
            .finish_non_exhaustive()
    }
}

fn enqueue_if(wanted: bool) -> Vec<ObjectName> {
    if wanted { vec![key()] } else { Vec::new() }
}

fn key() -> ObjectName {
    ObjectName::new(NAMESPACE, NAME)
}

fn if_kubernetes_object(changed: &Changed<'_>) -> Vec<ObjectName> {
    enqueue_if(changed.name() == key())
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let Some(api) = &context.settings.api else {
        return Ok(plan);
    };
    let old = cluster.get::<Endpoints>(&key())?;
    let all_servers = (api.servers)();
    let live_servers = live_addresses(&all_servers, old.as_deref());
    let period = if live_servers.len() == all_servers.len() {
        PERIOD_SECONDS
    } else {
        INCOMPLETE_PERIOD_SECONDS
    };
    let requeue_at = time::after(context.now, period);
    plan.again(requeue_at);
    let Some(first) = live_servers.first() else {
        return Ok(plan);
    };
    let port = first.port();
    if cluster.get::<Service>(&key())?.is_none() {
        plan.push(Action::create(&service(api.ip, port)));
    }
    let subsets = vec![subset(&live_servers, port)];
    match old {
        None => plan.push(Action::create(&Endpoints {
            metadata: meta("endpointslice.kubernetes.io/skip-mirror", "true"),
            subsets: Some(subsets),
        })),
        Some(old) if old.subsets.as_ref() != Some(&subsets) => {
            plan.push(Action::update(&Endpoints {
                subsets: Some(subsets),
                ..(*old).clone()
            }));
        }
        Some(_) => {}
    }
    reconcile_slice(cluster, &live_servers, port, &mut plan)?;
    Ok(plan)
}

/// The servers that belong behind the Service, sorted by address. A server whose silence is unknown
/// is included only if the `old` Endpoints list it. The Service has one target port, so a server
/// whose port differs from the first server's is left out.
fn live_addresses(servers: &[Server], old: Option<&Endpoints>) -> Vec<SocketAddr> {
    let was_listed = |ip: IpAddr| {
        old.into_iter()
            .flat_map(|old| old.subsets.iter().flatten())
            .flat_map(|subset| subset.addresses.iter().flatten())
            .any(|address| address.ip == ip.to_string())
    };
    let mut live: Vec<SocketAddr> = servers
        .iter()
        .filter(|server| match server.silent {
            Some(silent) => silent < MAX_SILENCE,
            None => was_listed(server.address.ip()),
        })
        .map(|server| server.address)
        .collect();
    live.sort_unstable();
    live.dedup();
    if let Some(port) = live.first().map(SocketAddr::port) {
        live.retain(|address| address.port() == port);
    }
    live
}

/// The metadata of an object named `default/kubernetes`, with one label.
fn meta(label: &str, value: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(NAME.to_owned()),
        namespace: Some(NAMESPACE.to_owned()),
        labels: Some([(label.to_owned(), value.to_owned())].into()),
        ..ObjectMeta::default()
    }
}

fn service(ip: IpAddr, port: u16) -> Service {
    let mut metadata = meta("component", "apiserver");
    metadata
        .labels
        .get_or_insert_default()
        .insert("provider".to_owned(), NAME.to_owned());
    Service {
        metadata,
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            cluster_ip: Some(ip.to_string()),
            session_affinity: Some("None".to_owned()),
            ports: Some(vec![ServicePort {
                name: Some(PORT_NAME.to_owned()),
                protocol: Some("TCP".to_owned()),
                port: 443,
                target_port: Some(IntOrString::Int(i32::from(port))),
                ..ServicePort::default()
            }]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

fn subset(servers: &[SocketAddr], port: u16) -> EndpointSubset {
    let address = |server: &SocketAddr| EndpointAddress {
        ip: server.ip().to_string(),
        ..EndpointAddress::default()
    };
    EndpointSubset {
        addresses: Some(servers.iter().map(address).collect()),
        not_ready_addresses: None,
        ports: Some(vec![EndpointPort {
            name: Some(PORT_NAME.to_owned()),
            port: i32::from(port),
            protocol: Some("TCP".to_owned()),
            ..EndpointPort::default()
        }]),
    }
}

fn reconcile_slice(
    cluster: &Cluster,
    servers: &[SocketAddr],
    port: u16,
    plan: &mut Plan,
) -> Result<(), Undecodable> {
    let family = |server: &SocketAddr| if server.is_ipv4() { "IPv4" } else { "IPv6" };
    let address_type = servers.first().map_or("IPv4", family).to_owned();
    let endpoint = |server: &SocketAddr| v1::Endpoint {
        addresses: vec![server.ip().to_string()],
        conditions: Some(v1::EndpointConditions {
            ready: Some(true),
            serving: Some(true),
            terminating: Some(false),
        }),
        ..v1::Endpoint::default()
    };
    let wanted = v1::EndpointSlice {
        metadata: meta(caravel_net::SERVICE_NAME_LABEL, NAME),
        endpoints: Some(
            servers
                .iter()
                .filter(|server| family(server) == address_type)
                .map(endpoint)
                .collect(),
        ),
        ports: Some(vec![v1::EndpointPort {
            name: Some(PORT_NAME.to_owned()),
            port: Some(i32::from(port)),
            protocol: Some("TCP".to_owned()),
            ..v1::EndpointPort::default()
        }]),
        address_type,
    };
    match cluster.get::<v1::EndpointSlice>(&key())? {
        None => plan.push(Action::create(&wanted)),
        // A slice's address type is immutable, so the slice is deleted, and the next reconcile
        // creates a new one.
        Some(old) if old.address_type != wanted.address_type => plan.push(Action::delete(&*old)),
        Some(old) if old.endpoints != wanted.endpoints || old.ports != wanted.ports => {
            plan.push(Action::update(&v1::EndpointSlice {
                metadata: old.metadata.clone(),
                ..wanted
            }));
        }
        Some(_) => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    const SERVICE: &str =
        "{apiVersion: v1, kind: Service, metadata: {name: kubernetes, namespace: default}}";

    /// The Service, and its Endpoints and EndpointSlice with these addresses.
    fn listed(addresses: &[&str]) -> Vec<String> {
        let list = |wrap: fn(&str) -> String| -> String {
            addresses
                .iter()
                .map(|ip| wrap(ip))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let in_subset = list(|ip| format!("{{ip: {ip}}}"));
        let in_slice = list(|ip| {
            format!(
                "{{addresses: [{ip}], conditions: {{ready: true, serving: true, terminating: false}}}}"
            )
        });
        let meta = "metadata: {name: kubernetes, namespace: default, uid: u}";
        vec![
            SERVICE.to_owned(),
            format!(
                "{{apiVersion: v1, kind: Endpoints, {meta}, subsets: [{{addresses: [{in_subset}], ports: [{{name: https, port: 6443, protocol: TCP}}]}}]}}"
            ),
            format!(
                "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, {meta}, addressType: IPv4, endpoints: [{in_slice}], ports: [{{name: https, port: 6443, protocol: TCP}}]}}"
            ),
        ]
    }

    /// The plan for these servers, each given as an address and its seconds of silence if known.
    async fn planned(servers: &[(&str, Option<u64>)], objects: &[String]) -> String {
        let servers: Vec<Server> = servers
            .iter()
            .map(|(ip, silent)| Server {
                address: format!("{ip}:6443").parse().unwrap(),
                silent: silent.map(Duration::from_secs),
            })
            .collect();
        let settings = Settings {
            api: Some(ApiService {
                ip: [10, 43, 0, 1].into(),
                servers: Arc::new(move || servers.clone()),
            }),
            ..Settings::default()
        };
        let (store, _) = cluster(objects).await;
        decide(
            &CONTROLLER,
            &store.snapshot(),
            "default/kubernetes",
            &settings,
        )
        .to_string()
    }

    #[tokio::test]
    async fn the_live_servers_are_the_endpoints_of_the_service() {
        // The current time is 00:01:00. The requeue is sooner while a server is not listed.
        let later = "again at 2026-01-01T00:01:10Z\n";
        let soon = "again at 2026-01-01T00:01:01Z\n";
        let (one, two, three) = ("192.0.2.1", "192.0.2.2", "192.0.2.3");
        let update_both =
            "update endpoints default/kubernetes\nupdate endpointslice default/kubernetes\n";
        let three_live = [(two, Some(1)), (one, Some(0)), (three, Some(14))];
        let without = |kind: &str, mut objects: Vec<String>| {
            objects.retain(|object| !object.contains(&format!("kind: {kind},")));
            objects
        };
        for (label, servers, objects, writes, requeue) in [
            (
                "a new cluster",
                vec![(one, Some(0))],
                vec![],
                "create service default/kubernetes\ncreate endpoints default/kubernetes\ncreate endpointslice default/kubernetes\n",
                later,
            ),
            (
                "up to date, in another order",
                three_live.to_vec(),
                listed(&[one, two, three]),
                "",
                later,
            ),
            (
                "one server is silent",
                vec![(one, Some(0)), (two, Some(15))],
                listed(&[one, two]),
                update_both,
                soon,
            ),
            (
                "a server was added",
                three_live.to_vec(),
                listed(&[one, two]),
                update_both,
                later,
            ),
            (
                "a new leader keeps the listed servers until it knows more",
                vec![(one, Some(0)), (two, None), (three, None)],
                listed(&[one, two]),
                "",
                soon,
            ),
            (
                "no server is known: the list is not emptied",
                vec![],
                listed(&[one]),
                "",
                later,
            ),
            (
                "all servers are silent: the list is not emptied",
                vec![(one, Some(99))],
                listed(&[one]),
                "",
                soon,
            ),
            (
                "the Service was deleted",
                vec![(one, Some(0))],
                without("Service", listed(&[one])),
                "create service default/kubernetes\n",
                later,
            ),
            (
                "the slice was deleted",
                vec![(one, Some(0))],
                without("EndpointSlice", listed(&[one])),
                "create endpointslice default/kubernetes\n",
                later,
            ),
        ] {
            assert_eq!(
                planned(&servers, &objects).await,
                format!("{writes}{requeue}"),
                "{label}"
            );
        }
    }

    #[tokio::test]
    async fn nothing_is_done_without_an_api_service_in_the_settings() {
        let (store, _) = cluster(&[SERVICE]).await;
        let plan = decide(
            &CONTROLLER,
            &store.snapshot(),
            "default/kubernetes",
            &Settings::default(),
        );
        assert_eq!(plan.to_string(), "");
    }
}
