//! The node's heartbeat: a Lease in kube-node-lease, renewed every 10 s. All that an idle node sends.
//!
//! It has its own thread and its own connection, so a node that is busy with pods stays Ready.
//! Follows pkg/kubelet's use of component-helpers/apimachinery/lease.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::time;
use caravel_host::DedicatedThread;
use futures::FutureExt as _;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::heartbeat::Heartbeat;
use crate::sources::api::{Api, Transport, code};

const NAMESPACE: &str = "kube-node-lease";
/// Seconds after which the node counts as gone.
const DURATION: i32 = 40;
/// After a first failure; doubled with each further one.
const AGAIN: Duration = Duration::from_millis(200);
/// The longest pause between failures: several of them must fit into the time after which the node counts as gone.
const MOST: Duration = Duration::from_secs(7);

pub(crate) struct Renewer {
    pub node: String,
    pub client: caravel_client::Config,
    pub period: Duration,
    pub heartbeat: Arc<Mutex<Heartbeat>>,
}

impl Renewer {
    /// Starts renewing at once, until `shutdown` or until the returned future is dropped.
    pub fn start(
        self,
        shutdown: CancellationToken,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        let thread = DedicatedThread::start("lease")?;
        let renewing = thread.run(shutdown.run_until_cancelled_owned(keep(self).boxed()));
        Ok(async move {
            renewing.await;
            drop(thread);
        })
    }
}

async fn keep(renewer: Renewer) {
    let api = Api::connect(renewer.client, Transport::Exclusive).await;
    let mut failures = 0;
    let mut period = renewer.period;
    loop {
        failures = match renew(&api, &renewer.node).await {
            Ok(lease) => {
                // The servers shorten the Lease where they wait less long.
                let seconds = lease
                    .spec
                    .and_then(|spec| spec.lease_duration_seconds)
                    .unwrap_or(DURATION);
                period = renewer
                    .period
                    .min(Duration::from_secs(seconds.max(1).unsigned_abs().into()) / 4);
                0
            }
            Err(error) => {
                tracing::warn!(%error, "lease not renewed");
                failures + 1
            }
        };
        renewer
            .heartbeat
            .lock()
            .record(failures == 0, std::time::Instant::now());
        tokio::time::sleep(pause(period, failures)).await;
    }
}

/// Until the next renewal, after so many failures in a row.
fn pause(period: Duration, failures: u32) -> Duration {
    match failures {
        0 => period,
        _ => AGAIN
            .saturating_mul(1 << (failures - 1).min(8))
            .min(MOST)
            .min(period),
    }
}

async fn renew(api: &Api, name: &str) -> kube::Result<Lease> {
    let leases = api.namespaced::<Lease>(NAMESPACE);
    let now = time::micro_time(time::now_micro());
    let patch = serde_json::json!({"spec": {"holderIdentity": name, "leaseDurationSeconds": DURATION, "renewTime": now}});
    match api
        .heartbeat(leases.patch(name, &PatchParams::default(), &Patch::Merge(&patch)))
        .await
    {
        Err(error) if code(&error) == Some(404) => {
            // Of the Node as it is now: with one that was deleted its Lease goes, too.
            let nodes = caravel_client::Api::<Node>::all(api.client());
            let Some(node) = api.heartbeat(nodes.get_opt(name)).await? else {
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
                spec: Some(LeaseSpec {
                    holder_identity: Some(name.to_owned()),
                    lease_duration_seconds: Some(DURATION),
                    renew_time: Some(now),
                    ..LeaseSpec::default()
                }),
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

    /// The only thread of this runtime plays the API server with blocking calls.
    #[tokio::test]
    async fn the_lease_is_renewed_while_all_workers_are_blocked() {
        caravel_client::connect::install_crypto();
        let authority = Authority::create(caravel_auth::authority::DEFAULT_ISSUER).unwrap();
        let issued = authority
            .issue_server(&[], &[[127, 0, 0, 1].into()])
            .unwrap();
        let key = rustls::pki_types::PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes());
        let chain = caravel_auth::certificate::parse_pem(&issued.cert_pem);
        let tls = caravel_tls::server().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(chain, key.unwrap()).unwrap());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let timeout = Some(Duration::from_secs(60));
        socket2::SockRef::from(&listener)
            .set_read_timeout(timeout)
            .unwrap();
        let renewer = Renewer {
            node: "a".into(),
            client: caravel_client::Config {
                servers: vec![format!("https://{}", listener.local_addr().unwrap())],
                ca: authority.ca_pem(),
                credential: caravel_client::Credential::Anonymous,
                namespace: None,
            },
            period: Duration::from_millis(1),
            heartbeat: Arc::default(),
        };
        let _renewing = renewer.start(CancellationToken::new()).unwrap();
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
    fn a_failure_is_tried_again_long_before_the_node_counts_as_gone() {
        let period = Duration::from_secs(10);
        for (failures, expected) in [
            (0, 10_000),
            (1, 200),
            (2, 400),
            (6, 6_400),
            (7, 7_000),
            (u32::MAX, 7_000),
        ] {
            let expected = Duration::from_millis(expected);
            assert_eq!(pause(period, failures), expected, "{failures}");
        }
        assert_eq!(pause(Duration::from_secs(1), 9), Duration::from_secs(1));
    }
}
