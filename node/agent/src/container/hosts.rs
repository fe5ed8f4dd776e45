//! A pod's `/etc/hosts`, `/etc/resolv.conf` and host name, as the kubelet writes them. This module
//! does no I/O.
//!
//! Upstream: pkg/kubelet/kubelet_pods.go (managedHostsFileContent) and pkg/kubelet/network/dns.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_api::ObjectMetaExt;
use caravel_net::{Nameserver, ResolvConf};
use k8s_openapi::api::core::v1::{Pod, PodSpec};

/// The length of a DNS label, to which the pod's own part of the host name is cut.
const MAX_LABEL_LENGTH: usize = 63;
const MAX_SERVERS: usize = 3;
const MAX_SEARCH_DOMAINS: usize = 32;
/// Some resolvers abort on a longer search domain or search list.
const MAX_DOMAIN_LENGTH: usize = 253;
const MAX_SEARCH_LIST_LENGTH: usize = 2048;
/// The kernel's limit on a host name.
const MAX_HOSTNAME_LENGTH: usize = 64;

/// The node's and the cluster's inputs to a pod's `hosts` and `resolv.conf`.
#[derive(Clone, Debug)]
pub(crate) struct DnsEnvironment<'a> {
    pub cluster_domain: &'a str,
    pub cluster_dns: IpAddr,
    /// The contents of the host's `resolv.conf`.
    pub host_resolv: &'a str,
    /// The contents of the host's `/etc/hosts`.
    pub host_hosts: &'a str,
    pub host_name: &'a str,
}

pub(crate) fn hostname(pod: &Pod, dns: &DnsEnvironment<'_>) -> String {
    let spec = pod.spec.as_ref();
    if spec.and_then(|spec| spec.host_network) == Some(true) {
        return dns.host_name.to_owned();
    }
    if let Some(name) = spec.and_then(|spec| spec.hostname_override.clone()) {
        return name;
    }
    let name = spec
        .and_then(|spec| spec.hostname.clone())
        .filter(|name| !name.is_empty())
        .or_else(|| pod.metadata.name.clone())
        .unwrap_or_default();
    let name = name
        .get(..MAX_LABEL_LENGTH)
        .unwrap_or(&name)
        .trim_end_matches(['-', '.'])
        .to_owned();
    match domain(pod, dns) {
        Some(domain) if spec.and_then(|spec| spec.set_hostname_as_fqdn) == Some(true) => {
            format!("{name}.{domain}")
        }
        _ => name,
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the host name {0} has more than {MAX_HOSTNAME_LENGTH} characters: shorten it, or remove setHostnameAsFQDN"
)]
pub(crate) struct LongHostname(String);

/// Returns the host name, if the kernel accepts it.
pub(crate) fn check_hostname_length(hostname: String) -> Result<String, LongHostname> {
    if hostname.len() > MAX_HOSTNAME_LENGTH {
        return Err(LongHostname(hostname));
    }
    Ok(hostname)
}

fn domain(pod: &Pod, dns: &DnsEnvironment<'_>) -> Option<String> {
    let subdomain = pod
        .spec
        .as_ref()
        .filter(|spec| spec.hostname_override.is_none())?
        .subdomain
        .as_deref()
        .filter(|name| !name.is_empty())?;
    Some(format!(
        "{subdomain}.{}.svc.{}",
        pod.metadata.namespace.as_deref()?,
        dns.cluster_domain
    ))
}

pub(crate) fn hosts(pod: &Pod, ips: &[IpAddr], dns: &DnsEnvironment<'_>) -> String {
    let spec = pod.spec.as_ref();
    let mut text = if spec.and_then(|spec| spec.host_network) == Some(true) {
        format!(
            "# Kubernetes-managed hosts file (host network).\n{}",
            dns.host_hosts
        )
    } else {
        let mut text = String::from(
            "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
        );
        for ip in ips {
            let full = hostname(pod, dns);
            let name = full.split('.').next().unwrap_or(&full);
            match domain(pod, dns) {
                Some(domain) => text.push_str(&format!("{ip}\t{name}.{domain}\t{name}\n")),
                None => text.push_str(&format!("{ip}\t{full}\n")),
            }
        }
        text
    };
    let aliases: Vec<_> = spec
        .into_iter()
        .flat_map(|spec| spec.host_aliases.iter().flatten())
        .collect();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
        for alias in aliases {
            text.push_str(&format!(
                "{}\t{}\n",
                alias.ip,
                alias
                    .hostnames
                    .iter()
                    .flatten()
                    .cloned()
                    .collect::<Vec<_>>()
                    .join("\t")
            ));
        }
    }
    text
}

pub(crate) fn resolv_conf(pod: &Pod, dns: &DnsEnvironment<'_>) -> String {
    let empty_spec = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty_spec);
    let host = ResolvConf::parse(dns.host_resolv);
    let is_host_network = spec.host_network == Some(true);
    let base = match spec.dns_policy.as_deref() {
        Some("None") => ResolvConf::default(),
        Some("ClusterFirstWithHostNet") => in_cluster(host, pod, dns),
        _ if is_host_network => host,
        Some("Default") => replace_host_local_nameservers(host, dns),
        _ => in_cluster(host, pod, dns),
    };
    with_pod_config(base, spec).to_string()
}

/// A pod cannot reach a nameserver on the host's loopback or link-local address. The pod gets the
/// cluster DNS server instead, which forwards to that nameserver.
fn replace_host_local_nameservers(mut host: ResolvConf, dns: &DnsEnvironment<'_>) -> ResolvConf {
    for server in host
        .nameservers
        .iter_mut()
        .filter(|server| server.is_host_local())
    {
        *server = dns.cluster_dns.into();
    }
    host
}

fn in_cluster(host: ResolvConf, pod: &Pod, dns: &DnsEnvironment<'_>) -> ResolvConf {
    let namespace = pod.metadata.namespace();
    let domain = dns.cluster_domain;
    let mut search = vec![
        format!("{namespace}.svc.{domain}"),
        format!("svc.{domain}"),
        domain.to_owned(),
    ];
    search.extend(host.search);
    ResolvConf {
        nameservers: vec![dns.cluster_dns.into()],
        search,
        options: vec!["ndots:5".into()],
        ignored: Vec::new(),
    }
}

fn with_pod_config(mut conf: ResolvConf, spec: &PodSpec) -> ResolvConf {
    if let Some(config) = &spec.dns_config {
        let servers = config.nameservers.iter().flatten();
        conf.nameservers
            .extend(servers.filter_map(|server| Nameserver::parse(server)));
        conf.search
            .extend(config.searches.iter().flatten().cloned());
        for option in config.options.iter().flatten() {
            match (&option.name, &option.value) {
                (Some(name), Some(value)) if !value.is_empty() => {
                    conf.set_option(&format!("{name}:{value}"))
                }
                (Some(name), _) => conf.set_option(name),
                (None, _) => {}
            }
        }
    }
    let mut seen = BTreeSet::new();
    conf.nameservers
        .retain(|server| seen.insert(server.to_string()));
    conf.nameservers.truncate(MAX_SERVERS);
    seen.clear();
    conf.search.retain(|domain| seen.insert(domain.clone()));
    conf.search
        .retain(|domain| domain.len() <= MAX_DOMAIN_LENGTH);
    conf.search.truncate(MAX_SEARCH_DOMAINS);
    while conf.search.join(" ").len() > MAX_SEARCH_LIST_LENGTH {
        conf.search.pop();
    }
    conf
}

/// Whether this `resolv.conf` lists only systemd-resolved's stub resolver, which a pod cannot reach
/// from its own network namespace.
pub(crate) fn is_stub(resolv: &str) -> bool {
    ResolvConf::parse(resolv).nameservers == [IpAddr::from([127, 0, 0, 53]).into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(spec: &str) -> Pod {
        let mut value = serde_json::json!({"metadata": {"name": "p", "namespace": "n"}});
        value["spec"] = serde_json::from_str(spec).unwrap();
        serde_json::from_value(value).unwrap()
    }

    const DNS: DnsEnvironment<'static> = DnsEnvironment {
        cluster_domain: "cluster.local",
        cluster_dns: IpAddr::V4(std::net::Ipv4Addr::new(10, 43, 0, 10)),
        host_resolv: "# x\nsearch lan.\nnameserver 9.9.9.9\noptions edns0\n",
        host_hosts: "127.0.0.1 localhost\n",
        host_name: "machine",
    };

    #[test]
    fn resolv_conf_follows_the_dns_policy() {
        for (spec, want) in [
            (
                r#"{"containers":[]}"#,
                "search n.svc.cluster.local svc.cluster.local cluster.local lan\nnameserver 10.43.0.10\noptions ndots:5\n",
            ),
            (
                r#"{"containers":[],"dnsPolicy":"Default"}"#,
                "search lan\nnameserver 9.9.9.9\noptions edns0\n",
            ),
            (
                r#"{"containers":[],"hostNetwork":true,"dnsPolicy":"ClusterFirst"}"#,
                "search lan\nnameserver 9.9.9.9\noptions edns0\n",
            ),
            (
                r#"{"containers":[],"dnsPolicy":"None","dnsConfig":{"nameservers":["1.1.1.1"],"searches":["a.b"],"options":[{"name":"ndots","value":"2"},{"name":"rotate"}]}}"#,
                "search a.b\nnameserver 1.1.1.1\noptions ndots:2 rotate\n",
            ),
            (
                r#"{"containers":[],"dnsPolicy":"None","dnsConfig":{"searches":[".","a.b."],"options":[{"name":"use-vc","value":""}]}}"#,
                "search . a.b.\noptions use-vc\n",
            ),
        ] {
            assert_eq!(resolv_conf(&pod(spec), &DNS), want, "{spec}");
        }
    }

    #[test]
    fn cluster_dns_stands_in_for_nameservers_that_only_the_host_reaches() {
        let dns = DnsEnvironment {
            host_resolv: "nameserver 127.0.0.1 # dnsmasq\nnameserver fe80::1%eth0\nnameserver 9.9.9.9\n",
            ..DNS
        };
        let own = pod(r#"{"containers":[],"dnsPolicy":"Default"}"#);
        assert_eq!(
            resolv_conf(&own, &dns),
            "nameserver 10.43.0.10\nnameserver 9.9.9.9\n"
        );
        let host = pod(r#"{"containers":[],"dnsPolicy":"Default","hostNetwork":true}"#);
        assert!(
            resolv_conf(&host, &dns).starts_with("nameserver 127.0.0.1\nnameserver fe80::1%eth0\n")
        );
    }

    #[test]
    fn host_names_and_hosts_files() {
        let plain = pod(
            r#"{"containers":[],"hostAliases":[{"ip":"10.1.2.3","hostnames":["foo.remote","bar.remote"]}]}"#,
        );
        let text = hosts(&plain, &[[10, 42, 0, 7].into()], &DNS);
        assert!(
            text.starts_with("# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n"),
            "{text}"
        );
        assert!(text.ends_with("10.42.0.7\tp\n\n# Entries added by HostAliases.\n10.1.2.3\tfoo.remote\tbar.remote\n"), "{text}");
        let named = pod(r#"{"containers":[],"hostname":"h","subdomain":"s"}"#);
        assert!(
            hosts(&named, &[[10, 42, 0, 7].into()], &DNS)
                .contains("10.42.0.7\th.s.n.svc.cluster.local\th\n")
        );
        assert_eq!(hostname(&named, &DNS), "h");
        let host = pod(r#"{"containers":[],"hostNetwork":true}"#);
        assert_eq!(hostname(&host, &DNS), "machine");
        assert!(hosts(&host, &[], &DNS).contains("(host network).\n127.0.0.1 localhost\n"));
    }

    #[test]
    fn names_stay_within_the_limits_of_the_resolver_and_the_kernel() {
        let searches = Vec::from_iter((0..8).map(|index| format!("{index:0253}")));
        let spec = serde_json::json!({"dnsConfig": {"searches": searches}});
        let text = resolv_conf(&pod(&spec.to_string()), &DNS);
        assert!(text.contains(&searches[6]) && !text.contains(&searches[7]));
        assert!(
            check_hostname_length("a".repeat(64)).is_ok()
                && check_hostname_length("a".repeat(65)).is_err()
        );
    }
}
