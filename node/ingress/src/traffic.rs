//! Counts each Ingress's requests to each of its Services, and gives the counts to the node's daemon.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_ingress_rules::traffic::{SOCKET, Traffic};
use http::StatusCode;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;

const WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Counter {
    requests: [AtomicU64; 5],
    micros: AtomicU64,
}

impl Counter {
    pub fn count(&self, status: StatusCode, took: Duration) {
        let class = usize::from(status.as_u16() / 100).clamp(1, 5);
        self.requests[class - 1].fetch_add(1, Relaxed);
        self.micros.fetch_add(took.as_micros() as u64, Relaxed);
    }

    pub fn read(&self, ingress: &ObjectName, service: &str) -> Traffic {
        Traffic {
            namespace: ingress.namespace.clone(),
            ingress: ingress.name.clone(),
            service: service.to_owned(),
            requests: self.requests.each_ref().map(|it| it.load(Relaxed)),
            seconds: self.micros.load(Relaxed) as f64 / 1e6,
        }
    }
}

/// Never returns. A successor takes the socket's path over.
pub(crate) async fn serve(run_dir: &Path, read: impl Fn() -> Vec<Traffic>) {
    let path = run_dir.join(SOCKET);
    _ = std::fs::remove_file(&path);
    let listener = match UnixListener::bind(&path) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "Ingresses have no metrics on this node");
            return std::future::pending().await;
        }
    };
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(WITHIN).await;
            continue;
        };
        let json = caravel_threads::blocking(|| serde_json::to_vec(&read())).unwrap_or_default();
        _ = tokio::time::timeout(WITHIN, stream.write_all(&json)).await;
    }
}
