//! Finds a pod's metrics endpoint from the `prometheus.io/*` annotations, which the usual
//! Prometheus configuration for Kubernetes reads.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::wire::Monitored;

/// The time limit of a scrape, from the first packet to the last byte. It is Prometheus' default.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest timeout that a ServiceMonitor or PodMonitor can set. With a longer timeout, a
/// one-minute range might not contain the two scrapes that a rate needs.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(30);

const SCRAPE: &str = "prometheus.io/scrape";
const SCHEME: &str = "prometheus.io/scheme";
const PORT: &str = "prometheus.io/port";
const PATH: &str = "prometheus.io/path";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

/// One metrics endpoint of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub scheme: Scheme,
    pub ip: IpAddr,
    pub port: u16,
    /// The path, including any query string.
    pub path: String,
}

/// An annotation has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("annotation {annotation}: {value:?} is {problem}")]
pub struct Refusal {
    annotation: &'static str,
    value: String,
    /// The fault of the value, such as "neither http nor https".
    problem: &'static str,
}

impl Target {
    /// Returns the endpoint that the pod's annotations describe, or `None` if the pod has not opted
    /// in, has no IP address, or is not Running.
    ///
    /// # Errors
    /// An annotation is invalid.
    pub fn of(pod: &Pod, ip: Option<IpAddr>) -> Result<Option<Self>, Refusal> {
        let annotation = |name: &str| {
            let value = pod.metadata.annotations.as_ref()?.get(name)?;
            Some(value.as_str()).filter(|value| !value.is_empty())
        };
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
        if annotation(SCRAPE) != Some("true") || phase != Some("Running") {
            return Ok(None);
        }
        let Some(ip) = ip else {
            return Ok(None);
        };
        let refusal = |annotation, value: &str, problem| Refusal {
            annotation,
            value: value.to_owned(),
            problem,
        };
        let scheme = match annotation(SCHEME) {
            None | Some("http") => Scheme::Http,
            Some("https") => Scheme::Https,
            Some(other) => return Err(refusal(SCHEME, other, "neither http nor https")),
        };
        let port = match annotation(PORT) {
            Some(text) => match text.parse::<u16>() {
                Ok(port) if port > 0 => port,
                _ => return Err(refusal(PORT, text, "not a valid port number")),
            },
            None => first_tcp_port(pod).unwrap_or(match scheme {
                Scheme::Http => 80,
                Scheme::Https => 443,
            }),
        };
        let path = annotation(PATH).unwrap_or("/metrics");
        if path.contains(|c: char| c.is_ascii_control() || c == ' ' || c == '#') {
            // "no path" means that the value is not a valid URL path.
            return Err(refusal(PATH, path, "no path"));
        }
        let slash = if path.starts_with('/') { "" } else { "/" };
        Ok(Some(Self {
            scheme,
            ip,
            port,
            path: format!("{slash}{path}"),
        }))
    }

    /// Returns the endpoint that a ServiceMonitor or PodMonitor selects, on the pod at `ip`.
    pub fn monitored(endpoint: &Monitored, ip: IpAddr) -> Option<Self> {
        Some(Self {
            scheme: if endpoint.https {
                Scheme::Https
            } else {
                Scheme::Http
            },
            ip,
            port: endpoint.port.try_into().ok()?,
            path: endpoint.path.clone(),
        })
    }

    pub fn authority(&self) -> String {
        std::net::SocketAddr::new(self.ip, self.port).to_string()
    }

    pub fn url(&self) -> String {
        let scheme = match self.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
        };
        format!("{scheme}://{}{}", self.authority(), self.path)
    }
}

/// Returns the first TCP port that a container declares.
fn first_tcp_port(pod: &Pod) -> Option<u16> {
    let containers = &pod.spec.as_ref()?.containers;
    let mut ports = containers.iter().flat_map(|c| c.ports.iter().flatten());
    let port = ports.find(|port| port.protocol.as_deref().unwrap_or("TCP") == "TCP")?;
    u16::try_from(port.container_port)
        .ok()
        .filter(|port| *port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::{Container, ContainerPort, PodSpec, PodStatus};

    fn pod(annotations: &[(&str, &str)], port: Option<i32>) -> Pod {
        let mut pod = Pod::default();
        pod.metadata.annotations = Some(
            annotations
                .iter()
                .map(|(name, value)| (format!("prometheus.io/{name}"), (*value).to_owned()))
                .collect(),
        );
        let port = port.map(|container_port| ContainerPort {
            container_port,
            ..ContainerPort::default()
        });
        pod.spec = Some(PodSpec {
            containers: vec![Container {
                ports: port.map(|port| vec![port]),
                ..Container::default()
            }],
            ..PodSpec::default()
        });
        pod.status = Some(PodStatus {
            phase: Some("Running".into()),
            ..PodStatus::default()
        });
        pod
    }

    #[test]
    fn annotations() {
        let opted_in = ("scrape", "true");
        // The columns are the annotations, the container's port, and the URL or the error. `-`
        // means that the pod is not scraped.
        for (annotations, port, expected) in [
            (&[][..], Some(8080), "-"),
            (&[("scrape", "false")], Some(8080), "-"),
            (&[opted_in], None, "http://10.0.0.9:80/metrics"),
            (&[opted_in], Some(8080), "http://10.0.0.9:8080/metrics"),
            (
                &[
                    opted_in,
                    ("port", "9102"),
                    ("path", "stats?format=prometheus"),
                    ("scheme", "https"),
                ],
                Some(8080),
                "https://10.0.0.9:9102/stats?format=prometheus",
            ),
            (
                &[opted_in, ("port", "web")],
                None,
                "annotation prometheus.io/port: \"web\" is not a valid port number",
            ),
            (
                &[opted_in, ("path", "/a b")],
                None,
                "annotation prometheus.io/path: \"/a b\" is no path",
            ),
            (
                &[opted_in, ("scheme", "ftp")],
                None,
                "annotation prometheus.io/scheme: \"ftp\" is neither http nor https",
            ),
        ] {
            let actual = match Target::of(&pod(annotations, port), "10.0.0.9".parse().ok()) {
                Ok(target) => target.map_or("-".into(), |target| target.url()),
                Err(refusal) => refusal.to_string(),
            };
            assert_eq!(actual, expected, "{annotations:?}");
        }
        let mut unscraped = pod(&[opted_in], None);
        let no_ip = None;
        assert_eq!(Target::of(&unscraped, no_ip), Ok(None));
        // Without a status, the pod is not Running.
        unscraped.status = None;
        assert_eq!(Target::of(&unscraped, "10.0.0.9".parse().ok()), Ok(None));
    }
}
