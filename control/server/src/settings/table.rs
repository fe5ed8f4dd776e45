//! The table of cluster-wide settings. A new one needs a row here and an entry in `docs/operate/settings.md`.

use super::Values;
use crate::config::ServerConfig;
use caravel_api::Selector;
use caravel_net::Pool;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::Ipv6Addr;
use std::str::FromStr;
use std::sync::LazyLock;
use std::time::Duration;

pub(super) const CLUSTER_CIDR: &str = "cluster-cidr";
pub(super) const SERVICE_CIDR: &str = "service-cidr";
pub(super) const DOMAIN: &str = "cluster-domain";
pub(super) const API_ADDRESS: &str = "api-address";
pub(super) const POD_ENCRYPTION: &str = "pod-encryption";
const DENY_EXTERNAL_IPS: &str = "DenyServiceExternalIPs";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Existing objects depend on it, so `network::Usage` must allow a change.
    Fixed,
    /// A server takes the cluster's value when it starts.
    Changeable,
    /// It is changeable, but needed before the store opens, so it comes from the server's cache.
    Early,
    /// The cluster's value is an annotation, which kubectl can change and nodes watch.
    Annotation,
    /// It depends on a server's own files, so it is compared but not inherited.
    Compared,
}

pub(super) struct Setting {
    pub name: &'static str,
    pub kind: Kind,
    /// Returns the canonical value, from the parsed configuration or from the flag's text.
    pub read: fn(&ServerConfig, &str) -> String,
    pub write: fn(&mut ServerConfig, &str) -> Result<(), String>,
}

impl Setting {
    pub fn default(&self) -> String {
        static DEFAULTS: LazyLock<ServerConfig> = LazyLock::new(ServerConfig::default);
        (self.read)(&DEFAULTS, "")
    }

    /// Its entry in `values`, or its default.
    pub fn value(&self, values: &Values) -> String {
        let value = values.get(self.name).cloned();
        value.unwrap_or_else(|| self.default())
    }

    pub fn set(&self, values: &mut Values, value: String) {
        values.insert(self.name.to_owned(), value);
    }

    /// Whether removing the key restores the default.
    pub fn resets(&self) -> bool {
        matches!(self.kind, Kind::Changeable | Kind::Early)
    }
}

macro_rules! field {
    ($name:expr, $kind:ident, $($field:ident).+) => {
        Setting {
            name: $name,
            kind: Kind::$kind,
            read: |config, _| config.$($field).+.to_string(),
            write: |config, text| parse(text).map(|value| config.$($field).+ = value),
        }
    };
}

macro_rules! autoscaler_duration {
    ($name:literal, $field:ident) => {
        Setting {
            name: concat!("horizontal-pod-autoscaler-", $name),
            kind: Kind::Changeable,
            read: |config, _| format!("{}s", config.autoscaler.$field.as_secs_f64()),
            write: |config, text| duration(text).map(|value| config.autoscaler.$field = value),
        }
    };
}

/// Rows are applied in order: a pool follows `disable`, and the grace period overrides its profile.
pub(super) static SETTINGS: &[Setting] = &[
    field!(CLUSTER_CIDR, Fixed, cluster_cidr),
    field!(SERVICE_CIDR, Fixed, service_cidr),
    field!(DOMAIN, Fixed, domain),
    field!("heartbeat-interval", Early, heartbeat_ms),
    field!("election-timeout", Early, election_ms),
    Setting {
        name: API_ADDRESS,
        kind: Kind::Early,
        read: |config, _| joined(config.api_address),
        write: |config, text| {
            config.api_address = list(text)?.pop();
            let is_ipv6 = config.api_address.is_some_and(|address| address.is_ipv6());
            if is_ipv6 && config.listen.ip().is_unspecified() {
                config.listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
            }
            Ok(())
        },
    },
    Setting {
        name: "service-node-port-range",
        kind: Kind::Changeable,
        read: |config, _| format!("{}-{}", config.node_ports.start(), config.node_ports.end()),
        write: |config, text| {
            let (first, last) = text.split_once('-').ok_or("expected FIRST-LAST")?;
            config.node_ports = parse(first)?..=parse(last)?;
            Ok(())
        },
    },
    Setting {
        name: "disable",
        kind: Kind::Changeable,
        read: |config, _| {
            let ingress = (!config.ingress).then_some("ingress");
            let balancer = config.load_balancer.is_none().then_some("load-balancer");
            joined(ingress.into_iter().chain(balancer))
        },
        write: |config, text| {
            config.ingress = !has(text, "ingress");
            config.load_balancer = (!has(text, "load-balancer")).then(Vec::new);
            Ok(())
        },
    },
    Setting {
        name: "load-balancer-pool",
        kind: Kind::Changeable,
        read: |_, text| list::<Pool>(text).map_or_else(|_| text.to_owned(), joined),
        write: |config, text| {
            if let Some(pools) = &mut config.load_balancer {
                *pools = list(text)?;
            }
            Ok(())
        },
    },
    Setting {
        name: "ingress-node-selector",
        kind: Kind::Changeable,
        read: |config, _| config.ingress_nodes.to_string(),
        write: |config, text| {
            config.ingress_nodes = Selector::parse(text).map_err(|error| error.to_string())?;
            Ok(())
        },
    },
    field!("embedded-registry", Changeable, embedded_registry),
    Setting {
        name: POD_ENCRYPTION,
        kind: Kind::Annotation,
        read: |config, _| config.pod_encryption.as_deref().unwrap_or("none").into(),
        write: |config, text| {
            // Only a server that was given the flag writes the annotation.
            if let Some(value) = &mut config.pod_encryption {
                text.clone_into(value);
            }
            Ok(())
        },
    },
    Setting {
        name: "node-failure-profile",
        kind: Kind::Changeable,
        read: |_, text| if text.is_empty() { "default" } else { text }.to_owned(),
        write: |config, text| {
            let is_fast = text == "fast";
            config.admission.toleration_seconds = is_fast.then_some(super::FAST_TOLERATION_SECONDS);
            config.admission.node_grace_seconds = is_fast.then_some(super::FAST_GRACE_SECONDS);
            Ok(())
        },
    },
    Setting {
        name: "node-monitor-grace-period",
        kind: Kind::Changeable,
        read: |config, text| {
            joined(
                config
                    .admission
                    .node_grace_seconds
                    .filter(|_| !text.is_empty()),
            )
        },
        write: |config, text| {
            if !text.is_empty() {
                config.admission.node_grace_seconds = Some(parse(text)?);
            }
            Ok(())
        },
    },
    Setting {
        name: "enable-admission-plugins",
        kind: Kind::Changeable,
        read: |_, text| joined(has(text, DENY_EXTERNAL_IPS).then_some(DENY_EXTERNAL_IPS)),
        write: |config, text| {
            config.admission.deny_service_external_ips = has(text, DENY_EXTERNAL_IPS);
            Ok(())
        },
    },
    field!(
        "legacy-token-secrets",
        Changeable,
        admission.legacy_token_secrets
    ),
    Setting {
        name: "service-account-issuer",
        kind: Kind::Changeable,
        read: |config, _| joined(&config.service_accounts.issuers),
        write: |config, text| list(text).map(|all| config.service_accounts.issuers = all),
    },
    Setting {
        name: "service-account-jwks-uri",
        kind: Kind::Changeable,
        read: |config, _| joined(&config.service_accounts.jwks_uri),
        write: |config, text| {
            config.service_accounts.jwks_uri = (!text.is_empty()).then(|| text.to_owned());
            Ok(())
        },
    },
    field!(
        "terminated-pod-gc-threshold",
        Changeable,
        terminated_pod_threshold
    ),
    field!(
        "horizontal-pod-autoscaler-tolerance",
        Changeable,
        autoscaler.tolerance
    ),
    autoscaler_duration!("sync-period", period),
    autoscaler_duration!("downscale-stabilization", downscale_window),
    autoscaler_duration!("initial-readiness-delay", readiness_delay),
    autoscaler_duration!("cpu-initialization-period", cpu_initialization),
    compared("scheduler-config", digest),
    compared("metrics-rules", digest),
    // This file is reloaded while the server runs, and the URL may hold a password.
    compared("authentication-config", presence),
    compared("prometheus-url", presence),
    compared("oidc-issuer-url", verbatim),
    compared("oidc-client-id", verbatim),
    compared("oidc-username-claim", |_, text| or_default(text, "sub")),
    compared("oidc-username-prefix", verbatim),
    compared("oidc-groups-claim", verbatim),
    compared("oidc-groups-prefix", verbatim),
    compared("oidc-signing-algs", |_, text| {
        sorted(&or_default(text, "RS256"))
    }),
    compared("oidc-required-claim", |_, text| sorted(text)),
    compared("acme-directory", verbatim),
    compared("acme-email", verbatim),
    compared("acme-eab-key-id", verbatim),
    compared("acme-profile", verbatim),
    compared("acme-namespace-orders", |_, text| or_default(text, "50")),
    compared("acme-namespace-certificates", |_, text| {
        or_default(text, "20")
    }),
];

pub(super) fn inherited() -> impl Iterator<Item = &'static Setting> {
    SETTINGS
        .iter()
        .filter(|setting| setting.kind != Kind::Compared)
}

pub(super) fn of_kind(kind: Kind) -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(move |setting| setting.kind == kind)
}

/// Every inherited setting, with its default where `values` lacks it.
pub(super) fn complete(values: &Values) -> Values {
    let entry = |setting: &Setting| (setting.name.to_owned(), setting.value(values));
    inherited().map(entry).collect()
}

/// A value as messages show it.
pub(super) fn shown(value: &str) -> &str {
    if value.is_empty() { "unset" } else { value }
}

const fn compared(name: &'static str, read: fn(&ServerConfig, &str) -> String) -> Setting {
    Setting {
        name,
        kind: Kind::Compared,
        read,
        write: |_, _| Ok(()),
    }
}

fn verbatim(_: &ServerConfig, text: &str) -> String {
    text.to_owned()
}

/// `default` repeats the flag's, which a server without OIDC or ACME does not have in its configuration.
fn or_default(text: &str, default: &str) -> String {
    if text.is_empty() { default } else { text }.to_owned()
}

fn sorted(list: &str) -> String {
    joined(BTreeSet::from_iter(list.split(',')))
}

fn presence(_: &ServerConfig, text: &str) -> String {
    joined((!text.is_empty()).then_some("set"))
}

/// Identifies a YAML file by its data, so that its path, comments and line endings do not count.
fn digest(_: &ServerConfig, path: &str) -> String {
    if path.is_empty() {
        return String::new();
    }
    let text = caravel_yaml::read_file(path).unwrap_or_default();
    let parsed = caravel_yaml::from_str::<serde_json::Value>(&text);
    let hash = Sha256::digest(parsed.map_or(text, |data| data.to_string()));
    format!("a file with the digest {}", hex::encode(&hash[..6]))
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn list<T: FromStr<Err: Display>>(text: &str) -> Result<Vec<T>, String> {
    text.split_terminator(',').map(parse).collect()
}

fn has(list: &str, wanted: &str) -> bool {
    list.split(',').any(|item| item == wanted)
}

fn joined(items: impl IntoIterator<Item: Display>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(",")
}

fn duration(text: &str) -> Result<Duration, String> {
    let seconds = parse(text.trim_end_matches('s'))?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}
