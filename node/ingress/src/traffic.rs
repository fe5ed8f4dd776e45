//! Counts each Ingress's requests to each of its Services, and gives the counts to the node's daemon.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use caravel_ingress_rules::Table;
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
}

#[derive(Default)]
pub(crate) struct Counters {
    /// By namespace, Ingress and Service.
    named: BTreeMap<[String; 3], Arc<Counter>>,
    /// For each of the table's backends.
    pub of_backends: Vec<Arc<Counter>>,
}

impl Counters {
    /// Those of a new table. What it has in common with the last one keeps counting.
    pub fn carried_to(&self, table: &Table) -> Self {
        let mut new = Self::default();
        for it in &table.backends {
            let key = [&it.ingress.namespace, &it.ingress.name, &it.service].map(String::clone);
            let old = self.named.get(&key).cloned();
            let counter = new
                .named
                .entry(key)
                .or_insert_with(|| old.unwrap_or_default());
            new.of_backends.push(counter.clone());
        }
        new
    }

    pub fn read(&self) -> Vec<Traffic> {
        let read = |([namespace, ingress, service], it): (&[String; 3], &Arc<Counter>)| Traffic {
            namespace: namespace.clone(),
            ingress: ingress.clone(),
            service: service.clone(),
            requests: it.requests.each_ref().map(|it| it.load(Relaxed)),
            seconds: it.micros.load(Relaxed) as f64 / 1e6,
        };
        self.named.iter().map(read).collect()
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
        let json = serde_json::to_vec(&read()).unwrap_or_default();
        _ = tokio::time::timeout(WITHIN, stream.write_all(&json)).await;
    }
}
