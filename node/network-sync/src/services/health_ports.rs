//! Serves `healthCheckNodePort`, which tells a load balancer whether this node has a ready endpoint of a Service.
//!
//! Upstream: pkg/proxy/healthcheck.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use caravel_host::shares::Pool;
use caravel_network::services::HealthCheck;
use caravel_node_state::socket::listen;
use http::{Response, StatusCode, header};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// The limit on the connections to all ports together. At the limit, a connection of the source
/// address that has the most is closed.
const MAX_CONNECTIONS: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct HealthPorts {
    open: BTreeMap<u16, OpenPort>,
    tasks: JoinSet<()>,
    /// Divides `MAX_CONNECTIONS` among the source addresses.
    pool: Pool<IpAddr>,
}

struct OpenPort {
    /// The state that the port reports.
    check: watch::Sender<HealthCheck>,
    /// The task that accepts the port's connections.
    task: AbortHandle,
}

impl Default for HealthPorts {
    fn default() -> Self {
        Self {
            open: BTreeMap::new(),
            tasks: JoinSet::new(),
            pool: Pool::new(MAX_CONNECTIONS),
        }
    }
}

impl HealthPorts {
    /// Listens on exactly these ports.
    pub fn serve(&mut self, wanted: BTreeMap<u16, HealthCheck>, ip: IpAddr) {
        let unwanted = self
            .open
            .extract_if(.., |port, _| !wanted.contains_key(port));
        for (_, open_port) in unwanted {
            open_port.task.abort();
        }
        // Remove the tasks that have ended from the set.
        while self.tasks.try_join_next().is_some() {}
        for (port, check) in wanted {
            if let Some(open_port) = self.open.get(&port) {
                open_port.check.send_replace(check);
                continue;
            }
            match listen((ip, port).into()) {
                Ok(listener) => {
                    let (sender, receiver) = watch::channel(check);
                    let task = self
                        .tasks
                        .spawn(accept(listener, receiver, self.pool.clone()));
                    self.open.insert(
                        port,
                        OpenPort {
                            check: sender,
                            task,
                        },
                    );
                }
                Err(error) => tracing::warn!(port, %error, "health check node port not opened"),
            }
        }
    }
}

async fn accept(listener: TcpListener, check: watch::Receiver<HealthCheck>, pool: Pool<IpAddr>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, source)) = accepted else {
            // Probably out of file descriptors. Wait instead of spinning.
            tokio::time::sleep(TIMEOUT).await;
            continue;
        };
        // An address that has too many connections loses its oldest one, rather than having the new
        // one refused. The reason is that one address may stand for many clients, such as all pods
        // of another node.
        let evicted = CancellationToken::new();
        if let Ok(permit) = pool.take_replacing(source.ip(), 1, evicted.clone()) {
            let responding = respond(stream, source.ip(), check.borrow().clone());
            connections.spawn(async move {
                evicted.run_until_cancelled(responding).await;
                drop(permit);
            });
        }
    }
}

async fn respond(stream: TcpStream, client: IpAddr, check: HealthCheck) {
    // Count this node's ready endpoints in the client's IP family.
    let ready = check.ready_for(client);
    let status = if ready > 0 {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let service = json!({"namespace": check.namespace, "name": check.name});
    let body = json!({"service": service, "localEndpoints": ready, "serviceProxyHealthy": true})
        .to_string();
    let handler = service_fn(move |_| {
        let response = Response::builder()
            .status(status)
            .header("x-load-balancing-endpoint-weight", ready)
            .header(header::CONTENT_TYPE, "application/json");
        std::future::ready(response.body(body.clone()))
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), handler);
    let _ = tokio::time::timeout(TIMEOUT, connection).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// At the connection limit, an idle connection is closed so that a new one can be served.
    #[tokio::test]
    async fn an_idle_health_check_connection_is_closed_at_the_connection_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let check = HealthCheck {
            namespace: "ns".into(),
            name: "a".into(),
            ready: vec![(caravel_net::Family::V4, 1)],
        };
        let mut running = JoinSet::new();
        running.spawn(accept(listener, watch::channel(check).1, Pool::new(1)));
        let idle = caravel_host::net::connect(address).await.unwrap();
        let mut client = caravel_host::net::connect(address).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: n\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("endpoint-weight: 1"), "{response}");
        // The socket does not block, so `peek` would fail with `WouldBlock` if it were still open.
        assert!(
            idle.into_std().unwrap().peek(&mut [0]).is_ok(),
            "the idle connection is closed"
        );
    }
}
