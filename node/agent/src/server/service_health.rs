//! `healthCheckNodePort`: tells a load balancer whether this node has a ready endpoint of a Service.
//!
//! Upstream: pkg/proxy/healthcheck.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use caravel_network::services::HealthCheck;
use futures::StreamExt;
use http::StatusCode;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_stream::wrappers::TcpListenerStream;

use crate::{server, spawn};

/// Connections of one port, and how long each may last.
const AT_ONCE: usize = 32;
const WITHIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct HealthPorts {
    open: BTreeMap<u16, (watch::Sender<HealthCheck>, AbortHandle)>,
    listeners: JoinSet<()>,
}

impl HealthPorts {
    /// Listens on exactly these ports.
    pub fn serve(&mut self, wanted: BTreeMap<u16, HealthCheck>, on: IpAddr) {
        for (_, (_, listener)) in self
            .open
            .extract_if(.., |port, _| !wanted.contains_key(port))
        {
            listener.abort();
        }
        while self.listeners.try_join_next().is_some() {}
        for (port, check) in wanted {
            if let Some((known, _)) = self.open.get(&port) {
                known.send_replace(check);
                continue;
            }
            match server::listener((on, port).into()) {
                Ok(listener) => {
                    let (sender, check) = watch::channel(check);
                    let accept = TcpListenerStream::new(listener)
                        .for_each_concurrent(AT_ONCE, move |stream| {
                            answer(stream, check.borrow().clone())
                        });
                    self.open
                        .insert(port, (sender, spawn::step(&mut self.listeners, accept)));
                }
                Err(error) => tracing::warn!(port, %error, "health check node port not opened"),
            }
        }
    }
}

async fn answer(stream: std::io::Result<TcpStream>, check: HealthCheck) {
    let Ok(stream) = stream else {
        // Out of descriptors: do not spin.
        return tokio::time::sleep(WITHIN).await;
    };
    let status = if check.ready > 0 {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let service = json!({"namespace": check.namespace, "name": check.name});
    let body =
        json!({"service": service, "localEndpoints": check.ready, "serviceProxyHealthy": true})
            .to_string();
    let page = service_fn(move |_| {
        std::future::ready(Ok::<_, Infallible>(server::answer(
            status,
            "application/json",
            body.clone(),
        )))
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), page);
    let _ = tokio::time::timeout(WITHIN, connection).await;
}
