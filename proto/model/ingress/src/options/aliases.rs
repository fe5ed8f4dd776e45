//! The aliases of an Ingress: the additional hosts from the annotations `server-alias` and
//! `from-to-www-redirect`.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::names;
use k8s_openapi::api::networking::v1::{Ingress, IngressRule};

use super::given::{AnnotationReader, Parsed};

/// The most aliases from each of the two annotations. The limit is needed because the API server
/// records in another annotation when the Ingress first claimed each alias.
const MAX_ALIASES: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Alias {
    /// The host that this is an alias of.
    pub of: Box<str>,
    /// Whether requests are redirected to that host, rather than served by its rules.
    pub redirects: bool,
}

pub(super) fn parse(list: &str) -> Parsed<Vec<String>> {
    let hosts = list.split([',', ' ', '\n']).filter(|host| !host.is_empty());
    // One host more than the limit suffices to detect a list that is too long.
    let hosts = Vec::from_iter(hosts.take(MAX_ALIASES + 1).map(str::to_ascii_lowercase));
    let is_valid = |host: &String| is_dns_name(host.strip_prefix("*.").unwrap_or(host));
    if hosts.len() > MAX_ALIASES || !hosts.iter().all(is_valid) {
        return Err("is not a list of up to 64 hosts");
    }
    Ok(hosts)
}

/// Whether `host` is a valid DNS name, and not an IP address.
fn is_dns_name(host: &str) -> bool {
    let problems = names::dns_subdomain(host);
    problems.is_empty() && host.parse::<std::net::IpAddr>().is_err()
}

/// Returns the Ingress's aliases, except those that are hosts in `rules`. The order of the map must
/// not change, because the API server's annotation lists the aliases' claims in that order.
pub(crate) fn of(ingress: &Ingress, rules: &[IngressRule]) -> BTreeMap<String, Alias> {
    let mut aliases = BTreeMap::new();
    let Some(annotations) = &ingress.metadata.annotations else {
        return aliases;
    };
    let mut reader = AnnotationReader::new(annotations);
    let hosts = || {
        rules
            .iter()
            .filter_map(|rule| rule.host.as_deref())
            .filter(|host| !host.is_empty())
    };
    let Some(first_host) = hosts().next() else {
        return aliases;
    };
    // A canary Ingress has no aliases.
    if reader.flag("canary") == Some(true) {
        return aliases;
    }
    for name in reader.read("server-alias", parse).unwrap_or_default() {
        let alias = Alias {
            of: first_host.into(),
            redirects: false,
        };
        aliases.insert(name, alias);
    }
    if reader.flag("from-to-www-redirect") == Some(true) {
        for host in BTreeSet::from_iter(hosts()).into_iter().take(MAX_ALIASES) {
            let name = match host.strip_prefix("www.") {
                Some(without_www) => without_www.to_owned(),
                None => format!("www.{host}"),
            };
            if is_dns_name(&name) {
                let alias = Alias {
                    of: host.into(),
                    redirects: true,
                };
                aliases.insert(name, alias);
            }
        }
    }
    for host in hosts() {
        aliases.remove(host);
    }
    aliases
}
