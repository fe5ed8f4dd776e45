//! The settings for all built-in Ingress proxies, which an administrator puts in annotations of the
//! built-in IngressClass.

use std::net::IpAddr;

use caravel_api::field::abbreviated;
use caravel_api::storage::annotation;
use ipnet::IpNet;
use k8s_openapi::api::networking::v1::IngressClass;

const TRUSTED_PROXIES: &str = "ingress.caravel.io/trusted-proxies";
const PROXY_PROTOCOL: &str = "ingress.caravel.io/proxy-protocol";
const EXTERNAL_NAMES: &str = "ingress.caravel.io/allow-external-name";
const ADDRESS: &str = "ingress.caravel.io/address";
/// The known annotations. The last three are written by the leader's controllers, not by an
/// administrator.
const KNOWN: [&str; 8] = [
    TRUSTED_PROXIES,
    PROXY_PROTOCOL,
    EXTERNAL_NAMES,
    ADDRESS,
    crate::class::SERVE_TRAEFIK,
    "ingress.caravel.io/default-if-only-class",
    crate::class::NODE_SELECTOR,
    crate::gateways::IN_USE,
];
const MAX_RANGES: usize = 256;
const MAX_UNKNOWN_REPORTED: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The peers whose `X-Forwarded-*` headers are trusted.
    pub trusted_proxies: Ranges,
    /// The peers whose connections start with a PROXY protocol header.
    pub proxy_protocol: Ranges,
    pub allows_external_names: bool,
    /// The addresses of a load balancer for the Ingresses, or `None` for no load balancer. An empty
    /// list stands for `auto`, which takes any address from the load balancer pool.
    pub address: Option<Vec<IpAddr>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<IpNet>);

impl Ranges {
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&ip))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let range = |item: &str| {
            let range = item.parse().or(item.parse::<IpAddr>().map(IpNet::from));
            range.map_err(|_| format!("{:?} is not an IP address or a CIDR", abbreviated(item)))
        };
        if items(text).nth(MAX_RANGES).is_some() {
            return Err(format!("it has more than {MAX_RANGES} entries"));
        }
        items(text).map(range).collect::<Result<_, _>>().map(Self)
    }
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    let items = text.split(|letter: char| letter == ',' || letter.is_whitespace());
    items.filter(|item| !item.is_empty())
}

fn address(text: &str) -> Result<Option<Vec<IpAddr>>, String> {
    if text.trim() == "auto" {
        return Ok(Some(Vec::new()));
    }
    // Three items are enough to tell that there are too many.
    let ips: Result<Vec<IpAddr>, _> = items(text).take(3).map(str::parse).collect();
    match ips.as_deref() {
        Ok([_]) => Ok(ips.ok()),
        Ok([one, other]) if one.is_ipv4() != other.is_ipv4() => Ok(ips.ok()),
        _ => Err("it must be auto, or one IP address of each family".to_owned()),
    }
}

fn boolean(text: &str) -> Result<bool, String> {
    (text.trim().parse()).map_err(|_| "it must be true or false".to_owned())
}

impl Settings {
    /// The settings, and a message for each annotation that is ignored as malformed or unknown.
    pub fn of(class: &IngressClass) -> (Self, Vec<String>) {
        let mut reader = Reader {
            class,
            warnings: Vec::new(),
        };
        let settings = Self {
            trusted_proxies: reader.read(TRUSTED_PROXIES, Ranges::parse),
            proxy_protocol: reader.read(PROXY_PROTOCOL, Ranges::parse),
            allows_external_names: reader.read(EXTERNAL_NAMES, boolean),
            address: reader.read(ADDRESS, address),
        };
        // This annotation is used elsewhere. It is read here only to report a malformed value.
        reader.read(crate::class::SERVE_TRAEFIK, boolean);
        let keys = class.metadata.annotations.iter().flat_map(|all| all.keys());
        let own = keys.filter(|key| key.starts_with("ingress.caravel.io/"));
        let unknown = own
            .filter(|key| !KNOWN.contains(&key.as_str()))
            .take(MAX_UNKNOWN_REPORTED);
        reader
            .warnings
            .extend(unknown.map(|key| format!("annotation {key} is unknown, and is ignored")));
        (settings, reader.warnings)
    }
}

/// Reads the annotations of a class, and collects a message for each annotation that is ignored.
struct Reader<'a> {
    class: &'a IngressClass,
    warnings: Vec<String>,
}

impl Reader<'_> {
    fn read<T: Default>(&mut self, key: &str, parse: fn(&str) -> Result<T, String>) -> T {
        let Some(text) = annotation(&self.class.metadata, key) else {
            return T::default();
        };
        let parsed = if crate::class::is_built_in(self.class) {
            parse(text)
        } else {
            Err(format!(
                "it belongs on the IngressClass {}",
                crate::class::CLASS
            ))
        };
        parsed.unwrap_or_else(|why| {
            self.warnings
                .push(format!("annotation {key} is ignored: {why}"));
            T::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn read(class: &str, key: &str, value: &str) -> (Settings, String) {
        let metadata = json!({"name": class, "annotations": {key: value}});
        let class = json!({"metadata": metadata, "spec": {"controller": crate::CONTROLLER}});
        let (settings, problems) = Settings::of(&from_value(class).unwrap());
        (settings, problems.concat())
    }

    #[test]
    fn a_malformed_setting_is_ignored_with_a_reason() {
        let many = "10.0.0.1,".repeat(MAX_RANGES + 1);
        // Columns: the class's name, the annotation, its value, and a part of the expected message.
        for (class, key, value, expected) in [
            (
                "caravel",
                TRUSTED_PROXIES,
                "10.0.0.0/8, ::1\n192.0.2.1,",
                "",
            ),
            (
                "caravel",
                TRUSTED_PROXIES,
                "10.0.0.0/8,all",
                "\"all\" is not",
            ),
            ("caravel", PROXY_PROTOCOL, "true", "or a CIDR"),
            ("caravel", PROXY_PROTOCOL, &many, "more than 256"),
            ("caravel", EXTERNAL_NAMES, "true", ""),
            ("caravel", EXTERNAL_NAMES, "yes", "true or false"),
            ("caravel", ADDRESS, "auto", ""),
            ("caravel", ADDRESS, "192.0.2.1,2001:db8::1", ""),
            ("caravel", ADDRESS, "192.0.2.1,192.0.2.2", "of each family"),
            ("caravel", "ingress.caravel.io/adress", "auto", "unknown"),
            ("nginx", ADDRESS, "auto", "belongs on the IngressClass"),
        ] {
            let (settings, problem) = read(class, key, value);
            assert!(problem.contains(expected), "{value}: {problem}");
            assert_eq!(problem.is_empty(), expected.is_empty(), "{value}");
            assert_eq!(settings != Settings::default(), expected.is_empty());
        }
    }
}
