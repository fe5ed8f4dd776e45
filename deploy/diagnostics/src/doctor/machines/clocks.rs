//! Checks for `caravel doctor` whether a wrong clock explains why a server does not respond, or why
//! a node sends no heartbeats.
//!
//! The request carries no credential and verifies no certificate, since with a wrong clock a
//! credential or a certificate may seem expired. Only the `Date` header of the response is used.

use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, SET_CLOCK_REMEDY, Severity, describe_skew};
use caravel_client::Kubeconfig;
use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

const PER_MACHINE_TIMEOUT: Duration = Duration::from_secs(2);
const ALL_MACHINES_TIMEOUT: Duration = Duration::from_secs(10);
const PARALLEL: usize = 32;
const MAX_RESPONSE_BYTES: u64 = 8192;
/// A smaller clock difference does not make certificates look invalid.
const TOLERANCE_MS: i64 = 60_000;
const KUBELET_PORT: u16 = 10250;
const DEFAULT_API_PORT: u16 = 6443;

struct Machine {
    role: &'static str,
    name: String,
    url: String,
}

pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let checks = Vec::from_iter(unresponsive(kubeconfig, facts).into_iter().map(check));
    let found = stream::iter(checks)
        .buffered(PARALLEL)
        .take_until(tokio::time::sleep(ALL_MACHINES_TIMEOUT));
    found
        .collect::<Vec<_>>()
        .await
        .into_iter()
        .flatten()
        .collect()
}

fn unresponsive(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Machine> {
    let mut machines = Vec::new();
    let mut add = |role, name, url| machines.push(Machine { role, name, url });
    // If the cluster's servers could not be listed, use those in the kubeconfig.
    if facts.members.is_err() {
        for url in kubeconfig.config().servers {
            add("server", url.clone(), url);
        }
    }
    for server in facts.servers.iter().filter(|server| server.health.is_err()) {
        add(
            "server",
            server.member.name.clone(),
            server.member.api_url.clone(),
        );
    }
    for node in facts
        .nodes
        .iter()
        .flatten()
        .filter(|node| node.has_stopped_heartbeats())
    {
        if let Some(address) = node.address {
            add(
                "node",
                node.name.clone(),
                format!("https://{}", SocketAddr::new(address, KUBELET_PORT)),
            );
        }
    }
    machines
}

async fn check(Machine { role, name, url }: Machine) -> Option<Finding> {
    let Ok(Some(date)) = tokio::time::timeout(PER_MACHINE_TIMEOUT, fetch_date(&url)).await else {
        return None;
    };
    let ahead = date.as_millisecond() - caravel_host::clock::machine_now().as_millisecond();
    (ahead.abs() > TOLERANCE_MS).then(|| Finding {
        severity: Severity::Problem,
        code: "clock-skew",
        message: format!(
            "the clock of {role} {name} is {} this machine's",
            describe_skew(ahead)
        ),
        subject: name,
        remedy: SET_CLOCK_REMEDY.to_owned(),
    })
}

async fn fetch_date(url: &str) -> Option<Timestamp> {
    let uri: http::Uri = url.parse().ok()?;
    let config = caravel_tls::client();
    let verifier = caravel_tls::AnyCertificate(config.crypto_provider().clone());
    let config = config
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let host = uri.host()?.trim_matches(['[', ']']);
    let stream = caravel_tls::connect(
        Arc::new(config),
        host,
        uri.port_u16().unwrap_or(DEFAULT_API_PORT),
    );
    let mut stream = stream.await.ok()?;
    stream
        .write_all(b"GET /healthz HTTP/1.0\r\n\r\n")
        .await
        .ok()?;
    stream.flush().await.ok()?;
    let mut lines = BufReader::new(stream.take(MAX_RESPONSE_BYTES)).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Some(date) = line.strip_prefix("date: ") {
            return DateTimeParser::new().parse_timestamp(date).ok();
        }
    }
    None
}
