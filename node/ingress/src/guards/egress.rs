//! Restricts where the proxy sends the authentication requests of ingress-nginx's annotation
//! `auth-url`. The proxy runs in the node's network namespace, so it may reach destinations that
//! NetworkPolicies close to a tenant's pods. A tenant must not be able to bypass the policies
//! through the proxy.
//!
//! Policies select pods, but such a request belongs to no pod. So any egress policy in the
//! Ingress's namespace blocks it, and so does any ingress policy in the destination's namespace. A
//! namespace lifts its block by listing the URL's host in an annotation on one of those policies.
//!
//! For a Service, the caller needs only `permit`. For a host outside the cluster, it calls
//! `permit`, then `resolve`, and then `permit_addresses`, because an outside address can still
//! belong to a Service. `follow` fills the caches that these checks read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_client::Api;
use caravel_endpoints::{Kind, Source, Update, events};
use caravel_ingress_rules::is_routable;
use futures::{Stream, StreamExt as _};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{NetworkPolicy, ServiceCIDR};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::{Config, Event};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::exposed::Exposed;
use crate::source::changes::PAGE_SIZE;

/// The NetworkPolicy annotation that lists, separated by commas, the `auth-url` hosts that are
/// exempt from the policies of that NetworkPolicy's namespace.
const AUTH_HOSTS: &str = "ingress.caravel.io/auth-hosts";
const MAX_AUTH_HOSTS_BYTES: usize = 1024;
// These four constants limit the DNS cache.
const MAX_NAMES: usize = 256;
const MAX_ADDRESSES: usize = 8;
const SUCCESS_TTL: Duration = Duration::from_secs(30);
const FAILURE_TTL: Duration = Duration::from_secs(2);

const BLOCKED_BY_POLICY: &str = "a NetworkPolicy may forbid the request to the authentication service; list its host in the policy's annotation ingress.caravel.io/auth-hosts\n";

/// The cluster's network settings that the proxy needs.
#[derive(Clone)]
pub struct Network {
    /// The cluster domain, such as `cluster.local`.
    pub domain: String,
    pub pod_ranges: Vec<IpNet>,
}

/// The addresses of each `host:port`, and when they expire.
pub(crate) type DnsCache = HashMap<String, (Vec<IpAddr>, Instant)>;

/// The cache is `None` until the first list has completed.
type WatchCache<T> = watch::Sender<Option<BTreeMap<ObjectName, T>>>;

#[derive(Default)]
pub(crate) struct Egress {
    network: OnceLock<Network>,
    /// Starts the watches, on the first request that needs them.
    is_needed: Notify,
    policies: WatchCache<Policy>,
    service_ranges: WatchCache<Vec<IpNet>>,
    /// The load balancer addresses, external IPs and node ports of each Service that has any.
    exposed: WatchCache<Exposed>,
}

struct Policy {
    limits_ingress: bool,
    limits_egress: bool,
    auth_hosts: String,
}

impl Egress {
    /// Keeps the caches current once a request has needed them. Never returns.
    pub async fn follow(self: Arc<Self>, source: Source, network: Network) {
        self.network.get_or_init(|| network);
        self.is_needed.notified().await;
        let paged = || Config::default().page_size(PAGE_SIZE);
        let ranges = |cidr: ServiceCIDR| {
            let texts = cidr.spec.and_then(|spec| spec.cidrs).unwrap_or_default();
            Some(texts.iter().filter_map(|text| text.parse().ok()).collect())
        };
        let services = source.updates(&[Kind::Service]).filter_map(|update| {
            std::future::ready(match update {
                Update::Service(event) => Some(*event),
                Update::Slice(_) | Update::Node(_) => None,
            })
        });
        tokio::join!(
            fill_cache(
                events(Api::all(source.client.clone()).watcher(paged())),
                &self.policies,
                |policy| Some(Policy::of(policy))
            ),
            fill_cache(services, &self.exposed, |service: Service| Exposed::of(
                &service
            )),
            fill_cache(
                events(Api::all(source.client).watcher(paged())),
                &self.service_ranges,
                ranges
            ),
        );
    }

    pub fn is_cluster_domain(&self, domain: &str) -> bool {
        domain.is_empty()
            || self
                .network
                .get()
                .is_some_and(|network| network.domain == domain)
    }

    /// Checks that the namespace `from` may send to `host`. `to` is the host's namespace, or `None`
    /// if the host is outside the cluster.
    pub async fn permit(
        &self,
        from: &str,
        to: Option<&str>,
        host: &str,
    ) -> Result<(), &'static str> {
        if to == Some(from) {
            return Ok(());
        }
        self.until_listed(&self.policies).await;
        let cache = self.policies.borrow();
        let no_policies = BTreeMap::new();
        let policies = cache.as_ref().unwrap_or(&no_policies);
        let may_enter = to.is_none_or(|to| {
            allows_host(
                in_namespace(policies, to).filter(|policy| policy.limits_ingress),
                host,
            )
        });
        let egress_policies = in_namespace(policies, from).filter(|policy| policy.limits_egress);
        if may_enter && allows_host(egress_policies, host) {
            Ok(())
        } else {
            Err(BLOCKED_BY_POLICY)
        }
    }

    /// Like [`Self::permit`], for each Service that one of the `addresses` belongs to: as a load
    /// balancer address, an external IP or a node port.
    pub async fn permit_addresses(
        &self,
        from: &str,
        addresses: &[SocketAddr],
        host: &str,
    ) -> Result<(), &'static str> {
        self.until_listed(&self.exposed).await;
        let namespaces: BTreeSet<_> = (self.exposed.borrow().iter().flatten())
            .filter(|(_, service)| addresses.iter().any(|address| service.has(*address)))
            .map(|(name, _)| name.namespace.clone())
            .collect();
        for namespace in namespaces {
            self.permit(from, Some(&namespace), host).await?;
        }
        Ok(())
    }

    /// Resolves a host outside the cluster, and drops forbidden addresses. The caller must connect
    /// to the returned addresses, and not resolve the name again.
    pub async fn resolve(
        &self,
        dns_cache: &Arc<tokio::sync::Mutex<DnsCache>>,
        host: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, &'static str> {
        let mut dns_cache = dns_cache.clone().lock_owned().await;
        let name = format!("{host}:{port}");
        let mut ips = match dns_cache.get(&name) {
            Some((cached, expires)) if Instant::now() < *expires => {
                let ips = cached.clone();
                drop(dns_cache);
                ips
            }
            _ => caravel_host::spawn_blocking(move || look_up(&mut dns_cache, name)).await,
        };
        self.until_listed(&self.service_ranges).await;
        ips.retain(|ip| !self.is_in_cluster(*ip));
        if ips.is_empty() {
            return Err(
                "the host of auth-url has no address, or only those of this node, of pods or of Services; name a Service as NAME.NAMESPACE.svc\n",
            );
        }
        Ok(ips
            .into_iter()
            .map(|ip| SocketAddr::new(ip, port))
            .collect())
    }

    fn is_in_cluster(&self, ip: IpAddr) -> bool {
        let services = self.service_ranges.borrow();
        let pods = self
            .network
            .get()
            .into_iter()
            .map(|network| &network.pod_ranges);
        let ranges = services.iter().flat_map(BTreeMap::values).chain(pods);
        ranges.flatten().any(|range| range.contains(&ip))
    }

    /// Starts the watches if necessary, and waits until this cache is filled.
    async fn until_listed<T>(&self, cache: &WatchCache<T>) {
        if cache.borrow().is_none() {
            self.is_needed.notify_one();
            _ = cache.subscribe().wait_for(Option::is_some).await;
        }
    }
}

fn in_namespace<'a>(
    policies: &'a BTreeMap<ObjectName, Policy>,
    namespace: &'a str,
) -> impl Iterator<Item = &'a Policy> {
    // The map is sorted by namespace, so a namespace's policies are one range.
    policies
        .range(ObjectName::new(namespace, "")..)
        .take_while(move |(name, _)| name.namespace == namespace)
        .map(|(_, policy)| policy)
}

/// Whether there is no blocking policy, or one of them lists `host`.
fn allows_host<'a>(blocking: impl Iterator<Item = &'a Policy>, host: &str) -> bool {
    let mut blocking = blocking.peekable();
    blocking.peek().is_none() || blocking.any(|policy| policy.lists(host))
}

impl Policy {
    fn lists(&self, host: &str) -> bool {
        self.auth_hosts.split(',').any(|item| item.trim() == host)
    }

    fn of(policy: NetworkPolicy) -> Self {
        let types = policy
            .spec
            .and_then(|spec| spec.policy_types)
            .unwrap_or_default();
        let hosts = policy
            .metadata
            .annotations
            .and_then(|mut all| all.remove(AUTH_HOSTS));
        Self {
            limits_ingress: types.iter().any(|kind| kind == "Ingress"),
            limits_egress: types.iter().any(|kind| kind == "Egress"),
            auth_hosts: hosts
                .filter(|hosts| hosts.len() <= MAX_AUTH_HOSTS_BYTES)
                .unwrap_or_default(),
        }
    }
}

/// Keeps `cache` current with what `reduce` returns for each object. An object for which
/// it returns `None` is left out.
async fn fill_cache<K: k8s_openapi::Metadata<Ty = ObjectMeta> + Send + 'static, T>(
    mut events: impl Stream<Item = Event<K>> + Unpin,
    cache: &WatchCache<T>,
    reduce: impl Fn(K) -> Option<T>,
) {
    let name =
        |object: &K| ObjectName::new(object.metadata().namespace(), object.metadata().name());
    let set = |all: &mut BTreeMap<ObjectName, T>, object: K| match (name(&object), reduce(object)) {
        (name, Some(reduced)) => _ = all.insert(name, reduced),
        (name, None) => _ = all.remove(&name),
    };
    // A list is collected in `next`, and replaces the cache only when it is complete.
    let mut next = BTreeMap::new();
    while let Some(event) = caravel_host::offload(events.next()).await {
        cache.send_modify(|contents| match (event, contents) {
            (Event::Init, _) => next.clear(),
            (Event::InitApply(object), _) => set(&mut next, object),
            (Event::InitDone, contents) => *contents = Some(std::mem::take(&mut next)),
            (Event::Apply(object), Some(all)) => set(all, object),
            (Event::Delete(object), Some(all)) => _ = all.remove(&name(&object)),
            (_, None) => {}
        });
    }
}

/// Resolves `name`, which is `host:port`, and caches the allowed addresses. Blocks.
fn look_up(dns_cache: &mut DnsCache, name: String) -> Vec<IpAddr> {
    let found = std::net::ToSocketAddrs::to_socket_addrs(&name)
        .into_iter()
        .flatten();
    let found = found.map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
    let allowed = found
        .take(MAX_ADDRESSES)
        .filter(|address| is_routable(address.ip()) && is_remote_or_web_port(*address));
    let ips = Vec::from_iter(allowed.map(|address| address.ip()));
    if dns_cache.len() >= MAX_NAMES {
        dns_cache.clear();
    }
    let ttl = if ips.is_empty() {
        FAILURE_TTL
    } else {
        SUCCESS_TTL
    };
    dns_cache.insert(name, (ips.clone(), Instant::now() + ttl));
    ips
}

/// Whether the address is on another machine, or is port 80 or 443 of this one. Other local ports
/// are forbidden, because no firewall filters a local connection. No packet is sent.
fn is_remote_or_web_port(address: SocketAddr) -> bool {
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    // Connecting a UDP socket makes the kernel pick a source address. For a local destination, that
    // is the destination itself, unless it is a secondary IPv4 address (see `may_be_source`).
    let source = UdpSocket::bind(any)
        .and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
    source.is_ok_and(|source| {
        let is_own = source.ip() == address.ip() || (address.is_ipv4() && may_be_source(address));
        !is_own || matches!(address.port(), 80 | 443)
    })
}

/// Whether this machine can send from an IPv4 address, which means that the address is its own.
///
/// Binding a socket to the address is not enough, because with `ip_nonlocal_bind` any address can
/// be bound. So the socket is also connected.
fn may_be_source(address: SocketAddr) -> bool {
    let result = UdpSocket::bind((address.ip(), 0)).and_then(|socket| socket.connect(address));
    !matches!(
        result.map_err(|error| error.kind()),
        Err(ErrorKind::AddrNotAvailable | ErrorKind::NetworkUnreachable | ErrorKind::InvalidInput)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    /// 127.0.0.2 stands for a secondary address: the kernel reaches it from 127.0.0.1.
    #[test]
    fn only_ports_80_and_443_are_allowed_on_local_addresses() {
        for (address, expected) in [
            ("127.0.0.1:8080", false),
            ("127.0.0.2:8080", false),
            ("127.0.0.2:443", true),
        ] {
            assert_eq!(
                is_remote_or_web_port(address.parse().unwrap()),
                expected,
                "{address}"
            );
        }
    }

    #[tokio::test]
    async fn an_external_address_of_a_service_is_subject_to_its_namespaces_policies() {
        let egress = Egress::default();
        let service = |namespace, name, ip: &str, node_port: u16| {
            let ports =
                json!([{"port": 80, "nodePort": node_port}, {"port": 53, "protocol": "UDP"}]);
            let spec =
                json!({"type": "LoadBalancer", "ports": ports, "externalIPs": [format!("{ip}0")]});
            let status = json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
            let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec, "status": status});
            Some((
                ObjectName::new(namespace, name),
                Exposed::of(&from_value(service).unwrap())?,
            ))
        };
        // Each Service's external IP is its load balancer address with a `0` appended. The Ingress
        // proxy's own Service, `caravel-ingress`, is exempt from policies.
        let services = [
            service("closed", "s", "192.0.2.1", 30001),
            service("open", "s", "192.0.2.2", 30002),
            service("kube-system", "caravel-ingress", "192.0.2.3", 30003),
        ];
        egress
            .exposed
            .send_replace(Some(services.into_iter().flatten().collect()));
        let policies = ["closed", "kube-system"].map(|namespace| {
            let policy = Policy {
                limits_ingress: true,
                limits_egress: false,
                auth_hosts: "listed".into(),
            };
            (ObjectName::new(namespace, "p"), policy)
        });
        egress.policies.send_replace(Some(policies.into()));
        // Columns: the Ingress's namespace, the resolved address, the URL's host, and whether the
        // request is allowed.
        for (from, address, host, expected) in [
            // The load balancer address, the external IP and the node port of `closed`.
            ("a", "192.0.2.1:80", "h", false),
            ("a", "192.0.2.10:80", "h", false),
            ("a", "192.0.2.9:30001", "h", false),
            // The policy lists the host, or the request stays in its namespace.
            ("a", "192.0.2.1:80", "listed", true),
            ("closed", "192.0.2.1:80", "h", true),
            // A UDP port, a namespace without policies, the proxy itself, and no Service at all.
            ("a", "192.0.2.1:53", "h", true),
            ("a", "192.0.2.2:80", "h", true),
            ("a", "192.0.2.3:80", "h", true),
            ("a", "192.0.2.9:80", "h", true),
        ] {
            let addresses = [address.parse().unwrap()];
            let permitted = egress.permit_addresses(from, &addresses, host).await;
            assert_eq!(permitted.is_ok(), expected, "{from} {address} {host}");
        }
    }

    #[tokio::test]
    async fn a_policy_at_either_end_blocks_a_host_that_it_does_not_list() {
        let policy = |namespace, limits_ingress: bool, hosts: &str| {
            let (limits_egress, auth_hosts) = (!limits_ingress, hosts.to_owned());
            (
                ObjectName::new(namespace, "p"),
                Policy {
                    limits_ingress,
                    limits_egress,
                    auth_hosts,
                },
            )
        };
        let egress = Egress::default();
        // The namespace `in` has an ingress policy, and `out` an egress policy. Others have none.
        egress.policies.send_replace(Some(
            [
                policy("in", true, "a, listed"),
                policy("out", false, "listed"),
            ]
            .into(),
        ));
        // Columns: the Ingress's namespace, the destination's namespace, the URL's host, and
        // whether the request is allowed.
        for (from, to, host, expected) in [
            ("free", Some("open"), "h", true),
            ("free", Some("out"), "h", true),
            ("in", None, "h", true),
            ("free", Some("in"), "h", false),
            ("free", Some("in"), "listed", true),
            ("out", Some("out"), "h", true),
            ("out", Some("free"), "h", false),
            ("out", None, "h", false),
            ("out", None, "listed", true),
        ] {
            assert_eq!(
                egress.permit(from, to, host).await.is_ok(),
                expected,
                "{from} {to:?} {host}"
            );
        }
    }
}
