//! Tests complete ACME orders, with an in-memory cluster and a fake CA. `tests/e2e/ingress/acme.sh`
//! tests them against a real ACME server.

mod fake_ca;
mod requests;
mod resuming;
mod tenants;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_controllers::EventRecord;
use caravel_controllers::fake::FakeExecutor;
use caravel_store::Store;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::config::Config;
use crate::context::{Ca, Context};
use crate::failure::Failure;
use crate::ledger::{DAY, HOUR};
use crate::reconcile::{SentEvents, reconcile};
use crate::secret::{self, SecretContent};
use crate::transport::Session;
use fake_ca::FakeCa;

/// The time at which each test starts: 2027-01-15T08:00:00Z.
const START: i64 = 1_800_000_000;

pub fn config() -> Config {
    Config {
        directory: "https://ca.test/directory".parse().unwrap(),
        email: Some("admin@example.com".into()),
        ca_file: None,
        external_account: None,
        profile: Some("classic".into()),
        max_orders: 50,
        max_certificates: 20,
    }
}

struct World {
    store: Store,
    executor: Arc<FakeExecutor>,
    ca: Arc<FakeCa>,
}

impl World {
    async fn new() -> Self {
        let store = Store::memory().await.unwrap();
        store.leadership().wait_for(Option::is_some).await.unwrap();
        let executor = Arc::new(FakeExecutor::new(store.clone()));
        let world = Self {
            store,
            executor,
            ca: Arc::default(),
        };
        world.set_time(0);
        world.ca.state.lock().renew_at = START + 70 * DAY;
        world
    }

    /// Sets the clock to `seconds` after [`START`].
    fn set_time(&self, seconds: i64) {
        self.ca.now.store(START + seconds, Ordering::Relaxed);
    }

    /// A fresh context, like that of a new leader.
    fn context(&self, config: Option<Config>) -> (Context, mpsc::Receiver<EventRecord>) {
        let ((events, received), now) = (mpsc::channel(64), self.ca.now.clone());
        let context = Context {
            store: self.store.clone(),
            executor: self.executor.clone(),
            epoch: self.store.leadership().borrow().unwrap(),
            events,
            clock: Box::new(move || Timestamp::from_second(now.load(Ordering::Relaxed)).unwrap()),
            ca: config.map(|config| Ca {
                validation_delay: Duration::ZERO,
                ..Ca::new(config, self.ca.clone())
            }),
        };
        (context, received)
    }

    /// Stores an Ingress that requests a certificate. `retry` is the value of its retry annotation,
    /// which a user changes to skip a back-off.
    async fn ingress(&self, namespace: &str, host: &str, retry: &str) {
        let annotations = json!({"caravel.io/acme": "true", "caravel.io/acme-retry": retry});
        self.annotated_ingress(namespace, host, annotations).await;
    }

    async fn annotated_ingress(&self, namespace: &str, host: &str, annotations: Value) {
        let ingress = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"namespace": namespace, "name": "web", "uid": namespace, "annotations": annotations},
            "spec": {"ingressClassName": "caravel", "rules": [{"host": host}], "tls": [{"hosts": [host], "secretName": "tls"}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
        });
        self.executor.put(&ingress).await.unwrap();
    }

    /// Reconciles until the namespace has nothing more to do at this time, each time with the
    /// context of a new leader. Returns the events, one on each line.
    async fn settle_with(&self, namespace: &str, config: Option<Config>) -> String {
        let mut event_text = String::new();
        for _ in 0..5 {
            let (context, mut events) = self.context(config.clone());
            let next_reconcile_at = reconcile(&context, namespace, &mut SentEvents::default())
                .await
                .unwrap();
            event_text.extend(std::iter::from_fn(|| {
                Some(format!("{}\n", events.try_recv().ok()?))
            }));
            if next_reconcile_at != Some(context.now()) {
                return event_text;
            }
        }
        panic!("the reconciles never settle: {event_text}");
    }

    async fn settle(&self, namespace: &str) -> String {
        self.settle_with(namespace, Some(config())).await
    }

    fn orders(&self) -> Vec<Value> {
        self.ca.state.lock().orders.clone()
    }

    fn secret(&self, namespace: &str) -> Option<Arc<Secret>> {
        self.store
            .snapshot()
            .get(&ObjectName::new(namespace, "tls"))
            .unwrap()
    }
}

#[track_caller]
fn assert_contains(event_text: &str, expected: &str) {
    assert!(
        event_text.contains(expected),
        "expected {expected:?} in {event_text:?}"
    );
}

#[tokio::test]
async fn a_certificate_is_renewed_when_the_ca_suggests_and_replaced_for_another_ca() {
    let world = World::new().await;
    world.ingress("shop", "a.test", "").await;
    assert_contains(&world.settle_with("shop", None).await, "AcmeNotConfigured");
    assert_eq!(world.orders().len(), 0);
    assert_contains(
        &world.settle("shop").await,
        "CertificateIssued: Secret tls: issued for a.test",
    );
    let first = world.secret("shop").unwrap();
    let SecretContent::Certificate(leaf) =
        secret::content(Some(&first), config().directory.as_str())
    else {
        panic!("not recognized");
    };
    world.set_time(65 * DAY);
    assert_eq!(
        world.settle("shop").await,
        "",
        "the CA suggests day 70, which overrides the default of day 60"
    );
    // The CA now suggests an immediate renewal, but its last `Retry-After` was six hours.
    world.ca.state.lock().renew_at = START;
    world.set_time(65 * DAY + 5 * HOUR);
    assert_eq!(
        world.settle("shop").await,
        "",
        "the CA is not asked before its Retry-After"
    );
    world.set_time(65 * DAY + 6 * HOUR);
    assert_contains(&world.settle("shop").await, "CertificateIssued");
    assert_ne!(world.secret("shop").unwrap().data, first.data);
    let orders = world.orders();
    assert_eq!(orders.len(), 2);
    assert_eq!(
        (&orders[1]["replaces"], &orders[1]["profile"]),
        (&json!(leaf.id.unwrap()), &json!("classic"))
    );
    let directory = "https://ca.test/directory/other".parse().unwrap();
    assert_contains(
        &world
            .settle_with(
                "shop",
                Some(Config {
                    directory,
                    ..config()
                }),
            )
            .await,
        "CertificateIssued",
    );
}

#[tokio::test]
async fn retry_after_still_applies_under_a_new_leader_or_retry_annotation() {
    let world = World::new().await;
    // The fake CA rate-limits this host, with a `Retry-After` of two hours.
    world.ingress("shop", "limited.test", "").await;
    let reason = "rateLimited: too many certificates. Next attempt at 2027-01-15T10:00:00Z";
    assert_contains(&world.settle("shop").await, reason);
    world.set_time(2 * HOUR - 1);
    assert_contains(&world.settle("shop").await, reason);
    world.ingress("shop", "limited.test", "again").await;
    assert_contains(
        &world.settle("shop").await,
        "CertificateDelayed: Secret tls: the CA requested a delay",
    );
    assert_eq!(world.orders().len(), 1);
    world.ingress("other", "b.test", "").await;
    assert_contains(&world.settle("other").await, "CertificateIssued");
    world.set_time(2 * HOUR);
    world.settle("shop").await;
    assert_eq!(world.orders().len(), 3);
}

#[tokio::test]
async fn an_authorization_that_the_ca_has_cached_is_not_accepted() {
    let world = World::new().await;
    world.ca.state.lock().skips_validation = true;
    world.ingress("shop", "a.test", "").await;
    assert_contains(
        &world.settle("shop").await,
        "does not offer a new HTTP-01 challenge",
    );
    assert!(world.secret("shop").is_none());

    // A leader that crashes before cleaning up leaves a valid authorization at the CA. The next
    // order deactivates it, and a second order gets a new challenge.
    let world = World::new().await;
    let proved = [("a.test".to_owned(), "valid")];
    world.ca.state.lock().authorizations = proved.into();
    world.ingress("shop", "a.test", "").await;
    assert_contains(&world.settle("shop").await, "CertificateIssued");
    assert_eq!(world.orders().len(), 2);
    assert_eq!(
        world.ca.state.lock().authorizations["a.test"],
        "deactivated"
    );
}

/// While the CA does not respond to some namespaces' orders, another namespace still gets its
/// certificate. The next leader counts an interrupted order as failed.
#[tokio::test]
async fn a_hung_acme_order_does_not_block_other_namespaces_and_counts_as_failed_on_failover() {
    let world = World::new().await;
    // The fake CA never responds to an order for a host that starts with `hangs.`.
    for number in 0..20 {
        world
            .ingress(&format!("a{number}"), &format!("hangs.{number}.test"), "")
            .await;
    }
    world.ingress("z", "z.test", "").await;
    let (context, mut events) = world.context(Some(config()));
    let wait_for_orders = async {
        while !events
            .recv()
            .await
            .unwrap()
            .message
            .contains("issued for z.test")
        {}
        while world.orders().len() < 21 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = crate::runner::control(context.into()) => unreachable!(),
        result = tokio::time::timeout(Duration::from_secs(120), wait_for_orders) => result.unwrap(),
    }
    // The interrupted order counts as failed, so the next leader backs off.
    assert_contains(
        &world.settle("a0").await,
        "Next attempt at 2027-01-15T08:01:00Z",
    );
    assert_eq!(world.orders().len(), 21);
}

#[tokio::test]
async fn a_namespace_that_is_being_deleted_orders_nothing() {
    let world = World::new().await;
    let metadata = json!({"name": "shop", "deletionTimestamp": "2027-01-01T00:00:00Z"});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    world.executor.put(&namespace).await.unwrap();
    world.ingress("shop", "a.test", "").await;
    assert_eq!(world.settle("shop").await, "");
    assert_eq!(world.orders().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_to_a_silent_ca_times_out() {
    let session = Session::new(Arc::new(FakeCa::default()));
    let result = session
        .account()
        .create_from_key(key(), "https://ca.test/hangs".into())
        .await;
    assert_contains(
        &Failure::from(result.err().unwrap()).message,
        "the CA did not respond in 30s",
    );
}

fn key() -> (instant_acme::Key, rustls_pki_types::PrivateKeyDer<'static>) {
    let (key, der) = instant_acme::Key::generate_pkcs8().unwrap();
    (key, der.into())
}

#[tokio::test]
async fn stored_secrets_are_used_and_unmanaged_ones_are_left_alone() {
    // The file has an ACME account and a TLS Secret as an earlier release stored them.
    let stored = include_str!("../../../tests/upgrade/acme/secrets.json");
    let [account, managed]: [Value; 2] = serde_json::from_str(stored).unwrap();
    let changed = |pointer, value: Value| {
        let mut secret = managed.clone();
        *secret.pointer_mut(pointer).unwrap() = value;
        secret
    };
    let by_cert_manager = json!({"cert-manager.io/certificate-name": "tls"});
    for (secret, expected) in [
        (managed.clone(), ""),
        (
            changed("/metadata/annotations", json!({})),
            "somebody else created it",
        ),
        (
            changed("/metadata/annotations", by_cert_manager),
            "it belongs to cert-manager",
        ),
        (
            changed("/data/tls.crt", json!("b3RoZXI=")),
            "somebody else changed its certificate",
        ),
    ] {
        let world = World::new().await;
        world.executor.put(&account).await.unwrap();
        world.executor.put(&secret).await.unwrap();
        world.ingress("shop", "a.test", "").await;
        let event_text = world.settle("shop").await;
        assert_contains(&event_text, expected);
        assert_eq!(
            (event_text.is_empty(), world.orders().len()),
            (expected.is_empty(), 0)
        );
        world.ingress("other", "b.test", "").await;
        assert_contains(&world.settle("other").await, "CertificateIssued");
        // The stored account is reused, so its Secret is never written.
        let log = world.executor.log.lock().join("\n");
        assert!(!log.contains("acme-account"), "{log}");
    }
}
