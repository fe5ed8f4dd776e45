//! The aliases of an Ingress: the additional hosts from the annotations `server-alias` and
//! `from-to-www-redirect`.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::names;
use k8s_openapi::api::networking::v1::{Ingress, IngressRule};

use super::given::{AnnotationReader, Parsed};

/// The most aliases from each of the two annotations. The limit is needed because the API server
/// records in another annotation when the Ingress first claimed each of its hosts, including every
/// alias.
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
    let hosts = Vec::from_iter(hosts.take(MAX_ALIASES + 1).map(str::to_ascii_lowercase));
    if hosts.len() > MAX_ALIASES
        || !hosts
            .iter()
            .all(|host| is_name(host.strip_prefix("*.").unwrap_or(host)))
    {
        return Err("is not a list of up to 64 hosts");
    }
    Ok(hosts)
}

fn is_name(host: &str) -> bool {
    names::dns_subdomain(host).is_empty() && host.parse::<std::net::IpAddr>().is_err()
}

/// The Ingress's aliases, except those that are hosts in `rules`. The API server's record of claims
/// lists the aliases in the order of this map, so that order must not change.
pub(crate) fn of(ingress: &Ingress, rules: &[IngressRule]) -> BTreeMap<String, Alias> {
    let mut aliases = BTreeMap::new();
    let Some(mut annotations) = ingress
        .metadata
        .annotations
        .as_ref()
        .map(AnnotationReader::new)
    else {
        return aliases;
    };
    let hosts = || {
        rules
            .iter()
            .filter_map(|rule| rule.host.as_deref())
            .filter(|host| !host.is_empty())
    };
    // A canary Ingress has no aliases. `server-alias` applies to the first host.
    let Some(first) = hosts()
        .next()
        .filter(|_| annotations.flag("canary") != Some(true))
    else {
        return aliases;
    };
    for name in annotations.read("server-alias", parse).unwrap_or_default() {
        aliases.insert(
            name,
            Alias {
                of: first.into(),
                redirects: false,
            },
        );
    }
    if annotations.flag("from-to-www-redirect") == Some(true) {
        for host in BTreeSet::from_iter(hosts()).into_iter().take(MAX_ALIASES) {
            let name = host
                .strip_prefix("www.")
                .map_or_else(|| format!("www.{host}"), String::from);
            if is_name(&name) {
                aliases.insert(
                    name,
                    Alias {
                        of: host.into(),
                        redirects: true,
                    },
                );
            }
        }
    }
    for host in hosts() {
        aliases.remove(host);
    }
    aliases
}
