//! The node's heartbeat: a Lease in kube-node-lease, renewed every 10 s. An idle node sends nothing
//! else.
//!
//! A *fenced* pod has opted in to run only while the node keeps renewing its Lease. It is killed at
//! a deadline, which each renewal extends. With such pods, renewals are more frequent.
//!
//! The renewer has its own thread and its own connection, so a node that is busy with pods stays
//! Ready. Follows pkg/kubelet's use of component-helpers/apimachinery/lease.

mod fenced;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::time;
use caravel_fencing::{Enforcer, Ledger};
use caravel_host::{Backoff, DedicatedThread};
use caravel_node_state::api::{Api, Connector, Transport, code, message};
use caravel_node_state::events::Events;
use caravel_node_state::heartbeat::Heartbeat;
use caravel_pod::fencing::Coverage;
use caravel_supervisor::{Statuses, busy, monitored};
use futures::FutureExt as _;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::component_health::failed_reporter;
use fenced::FencedRenewal;

const NAMESPACE: &str = "kube-node-lease";
/// A node that does not renew within this time is considered down.
const LEASE_DURATION_SECONDS: i32 = 40;
/// The back-off after a failed renewal. Several retries must fit into the Lease's duration.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(7));
/// How often a lasting problem is reported again, so that its Event does not expire.
const WARN_EVERY: Duration = Duration::from_secs(1800);

#[derive(Clone)]
pub(crate) struct Renewer {
    pub node: String,
    pub connector: Arc<dyn Connector>,
    /// The time between renewals on a node without fenced pods.
    pub period: Duration,
    /// Becomes true once the Node is registered with the API server.
    pub registered: watch::Receiver<bool>,
    /// The deadline of each fenced pod.
    pub ledger: Arc<Ledger>,
    /// A process outside the daemon that kills a fenced pod if its deadline passes. It can also arm
    /// a watchdog device that resets the machine.
    pub enforcer: Arc<dyn Enforcer>,
    pub heartbeat: Arc<Mutex<Heartbeat>>,
    /// The states of the daemon's supervised components.
    pub statuses: Statuses,
    pub events: Events,
}

impl Renewer {
    /// Returns only if its thread cannot be started.
    pub async fn run(self) -> io::Result<Infallible> {
        let thread = DedicatedThread::start("lease")?;
        thread
            .run(monitored(self.renew_periodically().boxed()))
            .await
    }

    async fn renew_periodically(mut self) -> Infallible {
        // Renew only once the node is registered. Registration fails on a machine that was cloned
        // from another node's disk, and such a clone must not renew the original's Lease.
        //
        // The wait is skipped if a fenced pod has time left, because that pod needs a renewal at
        // once. Such a machine cannot be a clone, since booting expires all deadlines.
        if self.ledger.time_left().is_zero() {
            _ = self
                .registered
                .wait_for(|is_registered| *is_registered)
                .await;
        }
        let api = Api::connect(self.connector.clone(), Transport::Exclusive).await;
        let mut failures: u32 = 0;
        let mut period = self.period;
        let mut last_lease = None;
        let mut watchdog_warned_at = None;
        loop {
            if let Some(lease) = self.try_renew(&api, last_lease.as_ref(), failures).await {
                // An API server that is configured with a shorter node grace period lowers the
                // Lease's duration. Renew at least four times within the stored duration.
                let spec = lease.spec.as_ref();
                let seconds = spec
                    .and_then(|spec| spec.lease_duration_seconds)
                    .unwrap_or(LEASE_DURATION_SECONDS);
                let duration = Duration::from_secs(seconds.max(1).unsigned_abs().into());
                period = self.period.min(duration / 4);
                failures = 0;
                last_lease = Some(lease);
            } else {
                failures = failures.saturating_add(1);
            }
            self.warn_of_watchdog(&mut watchdog_warned_at);
            self.heartbeat
                .lock()
                .record(failures == 0, std::time::Instant::now());
            let delay = if self.ledger.is_empty() {
                // There are no fenced pods.
                renewal_delay(period, failures)
            } else if self.ledger.time_left().is_zero() {
                // All fenced pods are past their deadlines. They can resume after a renewal, so
                // their shorter period still applies.
                renewal_delay(period, failures).min(self.ledger.settings().period())
            } else {
                // A timely renewal keeps a fenced pod alive, so the back-off stops at 400 ms.
                renewal_delay(period, failures.min(2)).min(self.ledger.settings().period())
            };
            // The delay is cut short if a fenced pod needs a renewal before it can start.
            _ = tokio::time::timeout(delay, self.ledger.until_renewal_is_requested()).await;
        }
    }

    /// Makes one attempt to renew. Returns the stored Lease, or `None` after a failure. `last` is
    /// the Lease from the last success, and `failures` counts the failures since then.
    async fn try_renew(&self, api: &Api, last: Option<&Lease>, failures: u32) -> Option<Lease> {
        // The supervisor reports a stall if this guard is held for too long. That cannot happen
        // merely because a server is slow, since each request has a deadline.
        let _stall_guard = busy();
        // The enforcer runs only while there are fenced pods. `enforcer_state` is one of:
        // - `Ok(None)`: there are no fenced pods, so the enforcer is stopped.
        // - `Ok(Some(timeout))`: the enforcer runs. `timeout` is the watchdog's, or zero.
        // - `Err(_)`: there are fenced pods, but the enforcer cannot be started.
        let enforcer_state = if self.ledger.is_empty() {
            self.enforcer.dismiss();
            Ok(None)
        } else {
            self.enforcer.ensure().await.map(Some)
        };
        // If a component that reports the node's status is down, the node cannot report NotReady.
        // So stop renewing: the control plane marks the node as unhealthy when the Lease expires.
        if let Some(name) = failed_reporter(&self.statuses) {
            tracing::warn!("lease not renewed: the component {name} is down");
            return None;
        }
        let renewed = if let Ok(Some(watchdog_timeout)) = enforcer_state {
            let renewal = FencedRenewal {
                api,
                node: &self.node,
                ledger: &self.ledger,
                watchdog: watchdog_timeout,
                timeout: self
                    .ledger
                    .settings()
                    .timeout(failures, self.ledger.time_left()),
            };
            let version = last.and_then(|lease| lease.metadata.resource_version.clone());
            Box::pin(renewal.run(version)).await
        } else {
            // There are no fenced pods, or their enforcer does not run. No deadline is extended.
            renew(api, &self.node, last).await
        };
        // Tell the fenced pods that this attempt is over, and why it failed if it did.
        let problem = match enforcer_state {
            Err(error) => {
                tracing::error!(%error, "fenced pods cannot run");
                Some(error.to_string())
            }
            Ok(_) => renewed.as_ref().err().map(message),
        };
        self.ledger.record_attempt(problem);
        renewed
            .inspect_err(|error| tracing::warn!(%error, "lease not renewed"))
            .ok()
    }

    /// Emits an Event if the watchdog is unreliable. Fenced pods keep running, because they are no
    /// less safe than on a node without a watchdog.
    fn warn_of_watchdog(&self, watchdog_warned_at: &mut Option<Instant>) {
        if !self.ledger.is_empty()
            && watchdog_warned_at.is_none_or(|at| at.elapsed() > WARN_EVERY)
            && let Some(warning) = self.enforcer.warning()
        {
            tracing::warn!("{warning}");
            self.events
                .warn_node(&self.node, "WatchdogUnreliable", warning);
            *watchdog_warned_at = Some(Instant::now());
        }
    }
}

/// The time until the next renewal, after `failures` consecutive failures.
fn renewal_delay(period: Duration, failures: u32) -> Duration {
    match failures {
        0 => period,
        _ => RETRY.delay(failures).min(period),
    }
}

fn spec(name: &str, now: Timestamp) -> LeaseSpec {
    LeaseSpec {
        holder_identity: Some(name.to_owned()),
        lease_duration_seconds: Some(LEASE_DURATION_SECONDS),
        renew_time: Some(time::micro_time(now)),
        ..LeaseSpec::default()
    }
}

/// Renews the Lease on a node without fenced pods, and removes the annotation in which earlier
/// renewals listed such pods. `last` is the result of the previous renewal. `api.heartbeat` runs a
/// request with a short deadline.
async fn renew(api: &Api, name: &str, last: Option<&Lease>) -> kube::Result<Lease> {
    let leases = api.namespaced::<Lease>(NAMESPACE);
    let spec = spec(name, time::now_micro());
    let mut patch = serde_json::json!({"spec": spec});
    let annotations = last.and_then(|lease| lease.metadata.annotations.as_ref());
    if annotations.is_some_and(|annotations| annotations.contains_key(Coverage::KEY)) {
        patch["metadata"] = serde_json::json!({"annotations": {Coverage::KEY: null}});
    }
    match api
        .heartbeat(leases.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
        .await
    {
        // The Lease does not exist, so it is created.
        Err(error) if code(&error) == Some(404) => {
            // The owner must be the current Node, or the Lease would be garbage collected.
            let nodes = caravel_client::Api::<Node>::all(api.client());
            let Some(node) = api.heartbeat(nodes.get_opt(name)).await? else {
                // The Node does not exist, so no Lease is created.
                return Ok(Lease::default());
            };
            let owner = OwnerReference {
                api_version: "v1".into(),
                kind: "Node".into(),
                name: name.to_owned(),
                uid: node.metadata.uid.unwrap_or_default(),
                ..OwnerReference::default()
            };
            let lease = Lease {
                metadata: ObjectMeta {
                    name: Some(name.to_owned()),
                    namespace: Some(NAMESPACE.into()),
                    owner_references: Some(vec![owner]),
                    ..ObjectMeta::default()
                },
                spec: Some(spec),
            };
            api.heartbeat(leases.create(&PostParams::default(), &lease))
                .await
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::Authority;
    use rustls::pki_types::pem::PemObject as _;
    use std::io::{BufRead as _, BufReader, Write as _};

    /// The test blocks the Tokio runtime's only thread by acting as the API server on it, so the
    /// renewals can come only from the renewer's own thread.
    #[tokio::test]
    async fn the_lease_is_renewed_while_all_workers_are_blocked() {
        caravel_client::connect::install_crypto();
        let ca = Authority::create(caravel_auth::authority::DEFAULT_ISSUER).unwrap();
        let issued = ca.issue_server(&[], &[[127, 0, 0, 1].into()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes());
        let chain = caravel_auth::certificate::parse_pem(&issued.cert_pem);
        let tls = caravel_tls::server().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(chain, key.unwrap()).unwrap());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let timeout = Some(Duration::from_secs(60));
        socket2::SockRef::from(&listener)
            .set_read_timeout(timeout)
            .unwrap();
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let mounter = Arc::new(caravel_volumes::KernelMounter);
        let renewer = Renewer {
            registered: watch::channel(true).1,
            ledger: Arc::new(Ledger::open(Default::default(), root, root).unwrap()),
            enforcer: Arc::new(caravel_fencing::FakeEnforcer::new(
                root,
                root,
                Arc::default(),
                mounter,
            )),
            node: "a".into(),
            connector: Arc::new(caravel_client::Config {
                servers: vec![format!("https://{}", listener.local_addr().unwrap())],
                ca: ca.ca_pem(),
                credential: caravel_client::Credential::Anonymous,
                namespace: None,
            }),
            statuses: Statuses::default(),
            events: Events::new().0,
            period: Duration::from_millis(1),
            heartbeat: Arc::default(),
        };
        let mut renewing = Box::pin(renewer.run());
        assert!(futures::poll!(&mut renewing).is_pending());
        // The client's first connection only checks that the server is reachable.
        let _probe = listener.accept().unwrap();
        let mut connections = Vec::new();
        for _ in 0..3 {
            let session = rustls::ServerConnection::new(tls.clone()).unwrap();
            let mut stream = rustls::StreamOwned::new(session, listener.accept().unwrap().0);
            let mut line = String::new();
            BufReader::new(&mut stream).read_line(&mut line).unwrap();
            assert!(
                line.starts_with("PATCH ") && line.contains("/leases/a"),
                "{line}"
            );
            let response = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
            stream.write_all(response.as_bytes()).unwrap();
            connections.push(stream);
        }
    }

    #[test]
    fn a_failed_renewal_is_retried_long_before_the_lease_expires() {
        let period = Duration::from_secs(10);
        // The delay, in milliseconds, doubles with each failure up to the limit of `RETRY`.
        for (failures, expected) in [
            (0, 10_000),
            (1, 200),
            (2, 400),
            (6, 6_400),
            (7, 7_000),
            (u32::MAX, 7_000),
        ] {
            let expected = Duration::from_millis(expected);
            assert_eq!(renewal_delay(period, failures), expected, "{failures}");
        }
        assert_eq!(
            renewal_delay(Duration::from_secs(1), 9),
            Duration::from_secs(1)
        );
    }
}
