//! The node's API client, which fails over to another server when the current one stops responding.
//! Every request has a deadline.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::NamespaceResourceScope;
use kube::Client;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher;
use parking_lot::RwLock;

pub use crate::connector::{Connector, Transport};
use crate::metrics::{self, METRICS};

const DEADLINE: Duration = Duration::from_secs(10);
/// The deadline after a request has exceeded `DEADLINE`. An admission webhook may be hanging, and a
/// write then succeeds only after the server has given up on that webhook.
const LONG_DEADLINE: Duration = Duration::from_secs(65);
/// How long `LONG_DEADLINE` applies after the last slow request.
const LONG_DEADLINE_PERIOD: Duration = Duration::from_secs(300);
/// The minimum time between two attempts to connect.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Api(Arc<Inner>);

struct Inner {
    connector: Arc<dyn Connector>,
    transport: Transport,
    client: RwLock<Client>,
    last_reconnect: tokio::sync::Mutex<Option<Instant>>,
    /// When a request last took `DEADLINE` or longer.
    last_slow: RwLock<Option<Instant>>,
}

impl Api {
    /// Connects to an API server, and retries indefinitely until one is reachable.
    pub async fn connect(connector: Arc<dyn Connector>, transport: Transport) -> Self {
        loop {
            match connector.connect(transport).await {
                Ok(client) => {
                    return Self(Arc::new(Inner {
                        connector,
                        transport,
                        client: RwLock::new(client),
                        last_reconnect: tokio::sync::Mutex::default(),
                        last_slow: RwLock::default(),
                    }));
                }
                Err(error) => tracing::warn!(%error, "no API server yet"),
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    pub fn client(&self) -> Client {
        self.0.client.read().clone()
    }

    pub fn namespaced<K>(&self, namespace: &str) -> caravel_client::Api<K>
    where
        K: k8s_openapi::Resource<Scope = NamespaceResourceScope> + caravel_codec::Codec,
    {
        caravel_client::Api::namespaced(self.client(), namespace)
    }

    /// Runs one request with a deadline. If the server cannot be reached, later requests go to another one.
    pub async fn request<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> kube::Result<T> {
        let last_slow = *self.0.last_slow.read();
        let deadline = match last_slow.is_some_and(|at| at.elapsed() < LONG_DEADLINE_PERIOD) {
            true => LONG_DEADLINE,
            false => DEADLINE,
        };
        let started = Instant::now();
        let result = self.within(deadline, request).await;
        if started.elapsed() >= DEADLINE {
            *self.0.last_slow.write() = Some(Instant::now());
        }
        result
    }

    /// Like [`Self::request`], but always with the short deadline. It is for Lease renewals, which
    /// no webhook delays, and which must detect a dead server quickly.
    pub async fn heartbeat<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> kube::Result<T> {
        self.within(DEADLINE, request).await
    }

    /// Like [`Self::request`], with the caller's deadline.
    pub async fn within<T>(
        &self,
        deadline: Duration,
        request: impl Future<Output = kube::Result<T>>,
    ) -> kube::Result<T> {
        let began = Instant::now();
        let result = tokio::time::timeout(deadline, request).await;
        let status = match &result {
            Ok(Ok(_)) => "2xx".to_owned(),
            Ok(Err(kube::Error::Api(status))) => status.code.to_string(),
            _ => "<error>".to_owned(),
        };
        metrics::count(&METRICS.requests, &[&status]);
        metrics::observe(&METRICS.request_duration, &[], began);
        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => {
                if !matches!(error, kube::Error::Api(_)) {
                    self.fail_over().await;
                }
                Err(error)
            }
            Err(_) => {
                self.fail_over().await;
                Err(kube::Error::Service(
                    format!(
                        "the API server did not respond within {} s",
                        deadline.as_secs()
                    )
                    .into(),
                ))
            }
        }
    }

    /// Decides whether the caller should keep polling a watcher after an error. Polling again
    /// resumes the watch from its last resource version.
    ///
    /// Returns true if the error is transient (a failed connection or a busy server) and there is
    /// no other server to try. Otherwise this method fails over if necessary, and returns false.
    /// The caller must then start a new watcher, which lists everything again.
    pub async fn resumes(&self, error: &watcher::Error) -> bool {
        if !self.0.connector.has_several_servers() && is_transient(error) {
            return true;
        }
        self.check_server().await;
        false
    }

    /// Probes the server after a stream has failed, and fails over if it does not respond.
    pub async fn check_server(&self) {
        if self.0.connector.has_several_servers() {
            let probe = self.client();
            let _ = self.request(probe.apiserver_version()).await;
        }
    }

    async fn fail_over(&self) {
        if self.0.connector.has_several_servers() {
            self.reconnect().await;
        }
    }

    /// Replaces the client, so that later requests use new connections. Open watches keep their old
    /// connections.
    pub async fn reconnect(&self) {
        let mut last_reconnect = self.0.last_reconnect.lock().await;
        if last_reconnect.is_some_and(|at| at.elapsed() < RECONNECT_INTERVAL) {
            return;
        }
        if let Ok(client) = self.0.connector.connect(self.0.transport).await {
            *self.0.client.write() = client;
        }
        *last_reconnect = Some(Instant::now());
    }

    pub async fn patch_status<K>(
        &self,
        namespace: &str,
        name: &str,
        patch: &serde_json::Value,
    ) -> kube::Result<K>
    where
        K: k8s_openapi::Resource<Scope = NamespaceResourceScope> + caravel_codec::Codec,
    {
        let api = self.namespaced::<K>(namespace);
        self.request(api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)))
            .await
    }
}

fn is_transient(error: &watcher::Error) -> bool {
    use kube::Error::{HyperError, ReadEvents, Service};
    use watcher::Error::{WatchFailed, WatchStartFailed};
    match error {
        WatchFailed(ReadEvents(_)) | WatchStartFailed(HyperError(_) | Service(_)) => true,
        WatchStartFailed(error) => code(error) == Some(429),
        _ => false,
    }
}

/// The HTTP status code of an error response, or `None` if the server did not send one.
pub fn code(error: &kube::Error) -> Option<u16> {
    match error {
        kube::Error::Api(status) => Some(status.code),
        _ => None,
    }
}

/// The text of an error for an Event. A Status is reduced to its message.
pub fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}
