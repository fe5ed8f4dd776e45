//! Runs a container's preStop hook while a migration from k3s or kubeadm stops the old cluster's
//! pods. The kubelet has exited by then, but it has recorded the hook in the container's
//! annotations.

use crate::cluster::object::{items, text};
use anyhow::{Context as _, Result};
use caravel_http::probe::{self, Protocol};
use caravel_kubelet::cri::runtime_service_client::RuntimeServiceClient;
use caravel_kubelet::cri::{Container, ExecSyncRequest, InspectRequest};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::transport::Channel;
use url::Url;

#[derive(Debug, PartialEq)]
enum Hook {
    Exec(Vec<String>),
    Sleep(Duration),
    /// The `httpGet` action, and its port as a number.
    Get(Value, u16),
}

fn hook(annotations: &BTreeMap<String, String>) -> Option<Hook> {
    let parse = |name: &str| {
        let json = annotations.get(&format!("io.kubernetes.container.{name}"))?;
        serde_json::from_str::<Value>(json).ok()
    };
    let handler = parse("preStopHandler")?;
    if let Ok(command) = serde_json::from_value(handler["exec"]["command"].clone()) {
        return Some(Hook::Exec(command));
    }
    if let Some(seconds) = handler["sleep"]["seconds"].as_u64() {
        return Some(Hook::Sleep(Duration::from_secs(seconds)));
    }
    let action = handler.get("httpGet")?;
    let container_ports = parse("ports").unwrap_or_default();
    let port = port_number(&action["port"], &container_ports)?;
    Some(Hook::Get(action.clone(), port))
}

/// Resolves an action's `port`, which is a number or the name of one of the `container_ports`.
fn port_number(port: &Value, container_ports: &Value) -> Option<u16> {
    let mut declared = container_ports.as_array().into_iter().flatten();
    let number = match declared.find(|candidate| candidate["name"] == *port) {
        Some(named) => named["containerPort"].as_u64()?,
        None => port.as_u64()?,
    };
    u16::try_from(number).ok()
}

/// Runs the container's hook, if it has one. `seconds` is the timeout of an exec hook. Sleep and
/// HTTP hooks have no timeout here, so the caller must apply one.
pub(super) async fn run(
    runtime: &mut RuntimeServiceClient<Channel>,
    container: &Container,
    seconds: i64,
) -> Result<()> {
    match hook(&container.annotations) {
        None => {}
        Some(Hook::Sleep(duration)) => tokio::time::sleep(duration).await,
        Some(Hook::Exec(command)) => {
            let request = ExecSyncRequest {
                id: container.id.clone(),
                command,
                timeout_seconds: seconds,
            };
            runtime.exec_sync(request).await?;
        }
        Some(Hook::Get(action, port)) => {
            let request = InspectRequest {
                id: container.sandbox_id.clone(),
                verbose: false,
            };
            let sandbox = runtime.pod_sandbox_status(request).await?.into_inner();
            let network = sandbox.status.and_then(|status| status.network);
            let url = url_of(&action, port, &network.unwrap_or_default().ip)?;
            Box::pin(get(&url, &action)).await?;
        }
    }
    Ok(())
}

/// The URL of an `httpGet` action. `ip` is the pod's address, which is empty for a pod in the
/// host's network.
fn url_of(action: &Value, port: u16, ip: &str) -> Result<Url> {
    let mut hosts = [text(action, "/host"), ip].into_iter();
    let host = hosts.find(|host| !host.is_empty()).unwrap_or("127.0.0.1");
    let scheme = action["scheme"].as_str().unwrap_or("http");
    let address = caravel_net::host_port(host, port);
    let path = text(action, "/path").trim_start_matches('/');
    Ok(format!("{scheme}://{address}/{path}").parse()?)
}

async fn get(url: &Url, action: &Value) -> Result<()> {
    let mut request = http::Request::get(&url[url::Position::BeforePath..]);
    for header in items(action, "/httpHeaders") {
        request = request.header(text(header, "/name"), text(header, "/value"));
    }
    let mut request = request.body(http_body_util::Full::default())?;
    let host_header = request.headers_mut().entry(http::header::HOST);
    host_header.or_insert(url.authority().try_into()?);
    let host = url.host_str().context("the hook has no host")?;
    let port = url.port_or_known_default().unwrap_or_default();
    let stream = probe::dial(&format!("{host}:{port}")).await?;
    let tls_name = if url.scheme() == "https" {
        let unbracketed = host.trim_matches(['[', ']']).to_owned();
        Some(unbracketed.try_into()?)
    } else {
        None
    };
    let ignore_response = |_| async { anyhow::Ok(()) };
    probe::exchange(stream, tls_name, Protocol::Http1, request, ignore_response).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_kind_of_hook_is_read_from_the_annotations() {
        let port_resolves_to = |port: Value, number| {
            let action = json!({"port": port});
            (json!({"httpGet": action}), Some(Hook::Get(action, number)))
        };
        for (handler, expected) in [
            (
                json!({"exec": {"command": ["sync"]}}),
                Some(Hook::Exec(vec!["sync".into()])),
            ),
            (
                json!({"sleep": {"seconds": 5}}),
                Some(Hook::Sleep(Duration::from_secs(5))),
            ),
            port_resolves_to(json!(80), 80),
            port_resolves_to(json!("admin"), 9901),
            (json!({"httpGet": {"port": "unknown"}}), None),
        ] {
            let ports = json!([{"containerPort": 1}, {"name": "admin", "containerPort": 9901}]);
            let annotations = [("preStopHandler", &handler), ("ports", &ports)]
                .map(|(name, json)| (format!("io.kubernetes.container.{name}"), json.to_string()));
            assert_eq!(hook(&annotations.into()), expected, "{handler}");
        }
    }

    #[test]
    fn a_request_goes_to_the_hooks_host_or_else_to_its_pod() {
        for (action, ip, expected) in [
            (json!({"path": "/a?b"}), "fd00::1", "http://[fd00::1]:9/a?b"),
            (json!({"path": "a"}), "", "http://127.0.0.1:9/a"),
            (
                json!({"host": "a.example", "scheme": "HTTPS"}),
                "10.0.0.1",
                "https://a.example:9/",
            ),
        ] {
            assert_eq!(url_of(&action, 9, ip).unwrap().as_str(), expected);
        }
    }
}
