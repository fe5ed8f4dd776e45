//! The schema of `registries.yaml`, which configures the mirrors, logins and TLS of registries.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use crate::pull::config_file::{ACCEPT_ALL, ANY_STRING, Schema, Shape};
use crate::pull::credentials::Login;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct File {
    pub mirrors: BTreeMap<String, Mirror>,
    pub configs: BTreeMap<String, RegistryConfig>,
    /// Logins by registry. This is the older form of `configs.REGISTRY.auth`.
    pub auths: BTreeMap<String, Auth>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Mirror {
    #[serde(alias = "endpoints")]
    pub endpoint: Vec<String>,
    /// Rules that rewrite repository names for these endpoints: a regular expression and its
    /// replacement.
    pub rewrite: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RegistryConfig {
    pub auth: Option<Auth>,
    pub tls: Option<Tls>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Auth {
    username: String,
    password: String,
    /// `USERNAME:PASSWORD` in base64.
    auth: String,
    #[serde(alias = "identitytoken")]
    identity_token: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Tls {
    pub ca_file: String,
    pub cert_file: String,
    pub key_file: String,
    pub insecure_skip_verify: bool,
}

// These shapes describe the same structure as the types above. They are used to validate the file.
// `String` takes a check of the value, and `Map` takes a check of the keys and the shape of the
// values.
const ENDPOINTS: Shape = Shape::List(&Shape::String(|url| Address::parse(url).map(drop)));
const AUTH: Shape = Shape::Fields(&[
    ("username", ANY_STRING),
    ("password", ANY_STRING),
    ("auth", Shape::String(check_auth)),
    ("identity_token", ANY_STRING),
    ("identitytoken", ANY_STRING),
]);
const TLS: Shape = Shape::Fields(&[
    ("ca_file", ANY_STRING),
    ("cert_file", ANY_STRING),
    ("key_file", ANY_STRING),
    ("insecure_skip_verify", Shape::Bool),
]);
const MIRROR: Shape = Shape::Fields(&[
    ("endpoint", ENDPOINTS),
    ("endpoints", ENDPOINTS),
    ("rewrite", Shape::Map(check_pattern, &ANY_STRING)),
]);

impl Schema for File {
    const SHAPE: Shape = Shape::Fields(&[
        ("mirrors", Shape::Map(ACCEPT_ALL, &MIRROR)),
        (
            "configs",
            Shape::Map(ACCEPT_ALL, &Shape::Fields(&[("auth", AUTH), ("tls", TLS)])),
        ),
        ("auths", Shape::Map(ACCEPT_ALL, &AUTH)),
    ]);
}

fn check_auth(auth: &str) -> Result<(), String> {
    if auth.is_empty() || Login::decode(auth).is_some() {
        return Ok(());
    }
    Err("is not base64 of USERNAME:PASSWORD".into())
}

fn check_pattern(pattern: &str) -> Result<(), String> {
    // The regex error spans several lines, and only the last one gives the cause.
    let cause = |error: regex::Error| {
        error
            .to_string()
            .lines()
            .last()
            .unwrap_or_default()
            .to_owned()
    };
    regex::Regex::new(pattern)
        .map(drop)
        .map_err(|error| format!("is not a regular expression ({})", cause(error)))
}

impl Auth {
    /// Returns the login, with containerd's precedence among the fields.
    pub fn login(&self) -> Option<Login> {
        let password = if !self.username.is_empty() {
            &self.password
        } else if !self.identity_token.is_empty() {
            &self.identity_token
        } else if self.auth.is_empty() && !self.password.is_empty() {
            &self.password
        } else {
            return Login::decode(&self.auth);
        };
        Some(Login {
            username: self.username.clone(),
            password: password.to_owned(),
        })
    }
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.login().fmt(f)
    }
}

/// An endpoint, or a registry's key in `mirrors`, `configs` or `auths`:
/// `[SCHEME://]HOST[:PORT][/PATH]`.
pub(super) struct Address {
    /// Whether the scheme is `http`. It is `None` if no scheme is given.
    pub plain_http: Option<bool>,
    pub host: String,
    pub path: String,
}

impl Address {
    pub fn parse(text: &str) -> Result<Self, String> {
        let (plain_http, rest) = match text.split_once("://") {
            None => (None, text),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Some(true), rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Some(false), rest),
            Some((scheme, _)) => {
                return Err(format!("the scheme must be https or http, not {scheme}"));
            }
        };
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if host.is_empty()
            || (plain_http.is_none() && reqwest::Url::parse(&format!("https://{host}")).is_err())
        {
            return Err("must name a host, as in https://registry.example.com:5000".into());
        }
        Ok(Self {
            plain_http,
            host: host.to_owned(),
            path: path.trim_end_matches('/').to_owned(),
        })
    }
}
