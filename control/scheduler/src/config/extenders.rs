//! Reads the `extenders` of the scheduler's configuration file, and builds an HTTP client for each.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use caravel_http::Roots;
use k8s_openapi::ByteString;
use reqwest::{Client, Url, redirect};
use serde::Deserialize;

use super::check::{check_range, check_unique};
use crate::extender::Extender;

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct ExtenderSpec {
    url_prefix: String,
    filter_verb: String,
    prioritize_verb: String,
    preempt_verb: String,
    bind_verb: String,
    weight: i64,
    #[serde(rename = "enableHTTPS")]
    enable_https: bool,
    tls_config: Tls,
    http_timeout: Option<String>,
    node_cache_capable: bool,
    managed_resources: Vec<Managed>,
    ignorable: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Managed {
    name: String,
    ignored_by_scheduler: bool,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Tls {
    insecure: bool,
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    ca_data: Option<ByteString>,
    cert_data: Option<ByteString>,
    key_data: Option<ByteString>,
}

pub fn read(specs: &[ExtenderSpec]) -> Result<Vec<Extender>> {
    let binders = specs.iter().filter(|spec| !spec.bind_verb.is_empty());
    ensure!(
        binders.count() <= 1,
        "extenders: only one may have a bindVerb"
    );
    let managed = specs.iter().flat_map(|spec| &spec.managed_resources);
    check_unique(
        "extenders: managedResources",
        managed.map(|resource| &resource.name),
    )?;
    let mut extenders = Vec::new();
    for (index, spec) in specs.iter().enumerate() {
        extenders.push(spec.read().with_context(|| format!("extenders[{index}]"))?);
    }
    // As upstream does, call the ignorable extenders last.
    extenders.sort_by_key(|extender| extender.ignorable);
    Ok(extenders)
}

pub fn ignored_resources(specs: &[ExtenderSpec]) -> impl Iterator<Item = String> {
    let managed = specs.iter().flat_map(|spec| &spec.managed_resources);
    managed
        .filter(|resource| resource.ignored_by_scheduler)
        .map(|resource| resource.name.clone())
}

impl ExtenderSpec {
    fn read(&self) -> Result<Extender> {
        let url = Url::parse(&self.url_prefix).context("urlPrefix")?;
        let https = url.scheme() == "https";
        ensure!(
            https || url.scheme() == "http",
            "urlPrefix: must begin with http:// or https://"
        );
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "urlPrefix: must not hold credentials, since events show it"
        );
        ensure!(
            https || (!self.enable_https && self.tls_config == Tls::default()),
            "urlPrefix: enableHTTPS and tlsConfig need https://"
        );
        for Managed { name, .. } in &self.managed_resources {
            ensure!(
                name.contains('/'),
                "managedResources: {name:?} is not an extended resource such as example.com/gpu"
            );
        }
        // An extender that prioritizes nodes needs a weight of at least 1.
        let min_weight = if self.prioritize_verb.is_empty() {
            0
        } else {
            1
        };
        Ok(Extender {
            weight: check_range("weight", self.weight, min_weight..=i64::from(i32::MAX))?,
            client: self
                .tls_config
                .client(self.timeout()?)
                .context("tlsConfig")?,
            url: self.url_prefix.trim_end_matches('/').to_owned(),
            filter_verb: self.filter_verb.clone(),
            prioritize_verb: self.prioritize_verb.clone(),
            preempt_verb: self.preempt_verb.clone(),
            bind_verb: self.bind_verb.clone(),
            node_cache_capable: self.node_cache_capable,
            ignorable: self.ignorable,
            managed_resources: self
                .managed_resources
                .iter()
                .map(|resource| resource.name.clone())
                .collect(),
        })
    }

    fn timeout(&self) -> Result<Duration> {
        let Some(text) = &self.http_timeout else {
            return Ok(TIMEOUT);
        };
        let parsed = text.parse::<jiff::SignedDuration>().ok();
        match parsed.and_then(|parsed| Duration::try_from(parsed).ok()) {
            Some(Duration::ZERO) => Ok(TIMEOUT),
            Some(timeout) if timeout <= MAX_TIMEOUT => Ok(timeout),
            _ => bail!("httpTimeout: expected a time such as 30s, at most 1h, not {text:?}"),
        }
    }
}

impl Tls {
    fn client(&self, timeout: Duration) -> Result<Client> {
        let ca = pem(&self.ca_data, &self.ca_file)?;
        ensure!(
            ca.is_none() || !self.insecure,
            "insecure: not allowed with a CA"
        );
        let identity = match (
            pem(&self.cert_data, &self.cert_file)?,
            pem(&self.key_data, &self.key_file)?,
        ) {
            (Some(cert), Some(key)) => Some([cert, key].join(&b'\n')),
            (None, None) => None,
            _ => bail!("a client certificate and its key must be given together"),
        };
        let tls = caravel_http::Tls {
            roots: ca.map_or(Roots::System, Roots::Only),
            identity,
            skip_verify: self.insecure,
        };
        let builder = caravel_http::client(&tls)?
            .no_proxy()
            .redirect(redirect::Policy::none());
        Ok(builder.read_timeout(timeout).timeout(timeout).build()?)
    }
}

/// Returns the inline `data` if it is set, and otherwise the contents of `file`.
fn pem(data: &Option<ByteString>, file: &Option<PathBuf>) -> Result<Option<Vec<u8>>> {
    match (data, file) {
        (None, Some(file)) => std::fs::read(file)
            .map(Some)
            .with_context(|| format!("read {}", file.display())),
        _ => Ok(data.as_ref().map(|data| data.0.clone())),
    }
}
