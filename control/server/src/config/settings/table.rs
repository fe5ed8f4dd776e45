//! The table of the settings that should be the same on all servers.
//!
//! Most are *inherited*: the cluster stores one value, which every server uses. The others are only
//! *compared*: each server uses its own value, and a difference raises a warning.

pub(super) use crate::config::Kind;
use crate::config::{DECLARATIONS, InvalidValue, Parser, Values};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::sync::LazyLock;

pub(super) const CLUSTER_CIDR: &str = "cluster-cidr";
pub(super) const SERVICE_CIDR: &str = "service-cidr";
pub(super) const DOMAIN: &str = "cluster-domain";
pub(super) const API_ADDRESS: &str = "api-address";
pub(super) const POD_ENCRYPTION: &str = "pod-encryption";

pub(super) struct Setting {
    pub name: &'static str,
    pub kind: Kind,
    default: String,
    /// Converts a flag's value to the canonical text in which it is stored and compared.
    pub canonical: Parser<String>,
}

impl Setting {
    fn new(name: &'static str, kind: Kind, default: &str, canonical: Parser<String>) -> Self {
        Self {
            name,
            kind,
            default: canonical(default).expect("the declared defaults are valid"),
            canonical,
        }
    }

    pub fn default(&self) -> String {
        self.default.clone()
    }

    /// Returns this setting's entry in `values`, or its default.
    pub fn value(&self, values: &Values) -> String {
        let value = values.get(self.name).cloned();
        value.unwrap_or_else(|| self.default())
    }

    pub fn set(&self, values: &mut Values, value: String) {
        values.insert(self.name.to_owned(), value);
    }

    /// Whether the cluster's value returns to the default when the setting is removed from a
    /// server's configuration. `Early` settings are needed before the datastore opens, and `Node`
    /// settings are defaults for the nodes.
    pub fn resets(&self) -> bool {
        matches!(self.kind, Kind::Changeable | Kind::Early | Kind::Node)
    }
}

/// The settings that `ClusterSettings` declares, followed by those in `COMPARED`.
pub(super) static SETTINGS: LazyLock<Vec<Setting>> = LazyLock::new(|| {
    let declared = DECLARATIONS
        .iter()
        .map(|row| Setting::new(row.name, row.kind, row.default, row.canonical));
    let compared = COMPARED
        .iter()
        .map(|(name, canonical)| Setting::new(name, Kind::Compared, "", *canonical));
    declared.chain(compared).collect()
});

/// The settings that are only compared, each with the function that returns its canonical text.
/// Each setting needs an entry in `docs/operate/settings.md`.
const COMPARED: &[(&str, Parser<String>)] = &[
    ("scheduler-config", |path| Ok(digest(path))),
    ("metrics-rules", |path| Ok(digest(path))),
    // For these two, compare only whether they are set. The file's content is reloaded while the
    // server runs, and the URL may contain a password.
    ("authentication-config", presence),
    ("prometheus-url", presence),
    ("oidc-issuer-url", verbatim),
    ("oidc-client-id", verbatim),
    ("oidc-username-claim", |text| Ok(or_default(text, "sub"))),
    ("oidc-username-prefix", verbatim),
    ("oidc-groups-claim", verbatim),
    ("oidc-groups-prefix", verbatim),
    ("oidc-signing-algs", |text| {
        Ok(sorted(&or_default(text, "RS256")))
    }),
    ("oidc-required-claim", |text| Ok(sorted(text))),
    ("acme-directory", verbatim),
    ("acme-email", verbatim),
    ("acme-eab-key-id", verbatim),
    ("acme-profile", verbatim),
    ("acme-namespace-orders", |text| Ok(or_default(text, "50"))),
    ("acme-namespace-certificates", |text| {
        Ok(or_default(text, "20"))
    }),
];

/// Returns the canonical text of each of `flags` that is in [`SETTINGS`].
pub(super) fn canonical(flags: &Values) -> Result<Values, InvalidValue> {
    let mut values = Values::new();
    for setting in SETTINGS.iter() {
        let Some(given) = flags.get(setting.name) else {
            continue;
        };
        let value = (setting.canonical)(given).map_err(|reason| InvalidValue {
            name: setting.name.to_owned(),
            value: given.clone(),
            reason,
        })?;
        setting.set(&mut values, value);
    }
    Ok(values)
}

pub(super) fn inherited() -> impl Iterator<Item = &'static Setting> {
    SETTINGS
        .iter()
        .filter(|setting| setting.kind != Kind::Compared)
}

pub(super) fn of_kind(kind: Kind) -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(move |setting| setting.kind == kind)
}

/// Returns the value of every inherited setting: its entry in `values`, or its default.
pub(super) fn with_defaults(values: &Values) -> Values {
    let entry = |setting: &Setting| (setting.name.to_owned(), setting.value(values));
    inherited().map(entry).collect()
}

/// Formats a value for a message.
pub(super) fn shown(value: &str) -> &str {
    if value.is_empty() { "unset" } else { value }
}

fn verbatim(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

/// Returns `text`, or `default` if `text` is empty. A server without OIDC or ACME reports an empty
/// text, which must not count as a difference. `default` must equal the flag's own default.
fn or_default(text: &str, default: &str) -> String {
    if text.is_empty() { default } else { text }.to_owned()
}

fn sorted(list: &str) -> String {
    Vec::from_iter(BTreeSet::from_iter(list.split(','))).join(",")
}

fn presence(text: &str) -> Result<String, String> {
    verbatim(if text.is_empty() { "" } else { "set" })
}

/// Identifies a YAML file by its data, so that its path, comments and line endings do not count.
fn digest(path: &str) -> String {
    if path.is_empty() {
        return String::new();
    }
    let text = caravel_yaml::read_file(path).unwrap_or_default();
    let parsed = caravel_yaml::from_str::<serde_json::Value>(&text);
    let hash = Sha256::digest(parsed.map_or(text, |data| data.to_string()));
    format!("a file with the digest {}", hex::encode(&hash[..6]))
}
