//! Tests that an unfinished (*open*) ACME order is resumed by a later attempt, or by the next
//! leader.
//!
//! `World` is a test cluster with a fake CA. `World::settle` runs the controller for one namespace
//! and returns the text of its Events. `set_time` takes the seconds since the test's start. The
//! tests use the namespace `shop`, the host `a.test` and the Secret `tls`.

use caravel_api::{ApiError, Kind as _};
use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;

use super::fake_ca::Fault;
use super::*;
use crate::ledger::MINUTE;
use crate::records::{Records, StoredConfigMap, failing_orders, is_ordered_by_other};

/// The kinds of requests to the CA that follow after the order has been stored.
const REQUESTS: [&str; 4] = ["challenge", "order", "finalize", "certificate"];
/// A 503 response with a `Retry-After` of 60 seconds.
const DOWN: Fault = Fault::Error(503, "serverInternal", Some(60));

/// The number of requests that a fault affects.
const ONCE: usize = 1;

impl World {
    /// Creates a cluster with one Ingress, and a CA that fails once on this kind of request.
    async fn with_fault(request: &'static str, fault: Fault) -> Self {
        let world = Self::new().await;
        world.ca.state.lock().fault = Some((request, fault, ONCE));
        world.ingress("shop", "a.test", "").await;
        world
    }

    /// Starts a reconcile, and cancels it once a request hangs, as if the leader had crashed.
    async fn interrupt(&self) {
        let (context, _events) = self.context(Some(config()));
        let mut sent_events = SentEvents::default();
        let hangs = async {
            // The third field is the number of requests that will still fail.
            while self.ca.state.lock().fault.unwrap().2 > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            result = reconcile(&context, "shop", &mut sent_events) => panic!("{result:?}"),
            result = tokio::time::timeout(Duration::from_secs(120), hangs) => result.unwrap(),
        }
    }

    fn records(&self) -> Records {
        Records::read(&self.store.snapshot().into(), "shop")
    }

    fn failure_messages(&self) -> String {
        let snapshot = self.store.snapshot();
        let all = snapshot.list(&ConfigMap::resource_type().prefix(None));
        all.flat_map(failing_orders)
            .map(|order| order.message)
            .collect()
    }

    /// Whether an open order keeps other namespaces from ordering a certificate for `a.test`.
    fn is_reserved(&self) -> bool {
        is_ordered_by_other(&self.store.snapshot().into(), "a.test", "other")
    }

    /// Runs the controller, and asserts that it finishes the open order instead of placing another.
    async fn assert_only_order_finishes(&self) {
        let config = Config {
            max_orders: 1,
            ..config()
        };
        assert_contains(
            &self.settle_with("shop", Some(config)).await,
            "CertificateIssued",
        );
        let state = self.ca.state.lock();
        assert_eq!((state.orders.len(), state.signed), (1, 1));
        assert_eq!(state.authorizations["a.test"], "deactivated");
        // The ledger, which is the history of orders for the rate limits, counts the order once.
        let orders = json!(self.records().ledger)["orders"].take();
        assert_eq!(orders[0]["issued"], json!(true));
        assert_eq!(orders[1], Value::Null, "there is no second order");
        assert_ne!(orders[0]["domains"], json!([]));
        // No open order and no back-off remain.
        assert!(self.records().orders.get("tls").is_none() && !self.is_reserved());
        assert_eq!(self.failure_messages(), "");
    }
}

#[tokio::test]
async fn the_next_leader_resumes_an_order_at_once() {
    join_all(REQUESTS.map(async |request| {
        let world = World::with_fault(request, Fault::Hang).await;
        // The first leader crashes during this request. That is not reported as a failure.
        world.interrupt().await;
        assert_eq!(world.failure_messages(), "");
        // The second leader crashes too. The challenges must stay published.
        world.ca.state.lock().fault = Some(("directory", Fault::Hang, ONCE));
        world.interrupt().await;
        let challenges = ConfigMap::resource_type().key("kube-system", "acme-challenges.shop");
        assert!(world.store.snapshot().entry(&challenges).is_some());
        world.assert_only_order_finishes().await;
    }))
    .await;
}

#[tokio::test]
async fn an_order_is_resumed_after_an_outage() {
    join_all(REQUESTS.map(async |request| {
        let world = World::with_fault(request, DOWN).await;
        assert_contains(
            &world.settle("shop").await,
            "the reason. Next attempt at 2027-01-15T08:01:00Z",
        );
        assert_eq!(
            world.failure_messages(),
            "the CA reports serverInternal: the reason"
        );
        // The certificate counts against the limits as soon as the CA has accepted the CSR.
        let is_counted = json!(world.records().ledger)["orders"][0]["issued"] == true;
        assert_eq!(is_counted, request == "certificate");
        // The user requests a retry, but the CA's `Retry-After` still applies.
        world.ingress("shop", "a.test", "again").await;
        assert_contains(&world.settle("shop").await, "CertificateDelayed");
        assert_eq!(world.failure_messages(), "the CA requested a delay");
        // Wait out the `Retry-After`. One case waits for more than three hours, after which the
        // ledger has dropped the order and must add it again.
        world.set_time(if request == "order" { 4 * HOUR } else { MINUTE });
        world.assert_only_order_finishes().await;
    }))
    .await;
}

#[tokio::test]
async fn a_certificate_whose_secret_is_refused_is_stored_later_without_a_new_order() {
    let world = World::new().await;
    world.ingress("shop", "a.test", "").await;
    let refusal = ApiError::bad_request("exceeded quota");
    *world.executor.refuse.lock() = Some(("create secret shop/".into(), refusal));
    assert_contains(
        &world.settle("shop").await,
        "cannot store the certificate: exceeded quota",
    );
    // The certificate has been fetched, so the order no longer blocks other namespaces.
    assert!(!world.is_reserved());
    *world.executor.refuse.lock() = None;
    world.set_time(MINUTE);
    world.assert_only_order_finishes().await;
}

#[tokio::test]
async fn an_order_that_cannot_be_resumed_is_replaced() {
    let cases = ["old", "other host", "other profile", "invalid", "unknown"];
    join_all(cases.map(async |case| {
        // An outage leaves an open order. Each case then makes that order unusable.
        let world = World::with_fault("challenge", DOWN).await;
        assert_contains(&world.settle("shop").await, "CertificateFailed");
        world.set_time(MINUTE);
        let mut config = config();
        match case {
            // An open order is dropped after a day.
            "old" => world.set_time(DAY),
            "other host" => world.ingress("shop", "b.test", "").await,
            "other profile" => config.profile = None,
            // Resuming fails, because the CA has invalidated the order. Wait out the back-off.
            "invalid" => {
                world.ca.state.lock().authorizations = [("a.test".into(), "deactivated")].into();
                assert_contains(&world.settle("shop").await, "the order is invalid");
                world.set_time(HOUR);
            }
            // "unknown": resuming fails, because the CA no longer has the order.
            _ => {
                world.ca.state.lock().fault =
                    Some(("order", Fault::Error(404, "malformed", None), ONCE));
                assert_contains(&world.settle("shop").await, "malformed: the reason");
                world.set_time(HOUR);
            }
        }
        assert_contains(
            &world.settle_with("shop", Some(config)).await,
            "CertificateIssued",
        );
        assert_eq!(
            (world.orders().len(), world.is_reserved()),
            (2, false),
            "{case}"
        );
    }))
    .await;
}

#[tokio::test]
async fn a_failure_is_forgotten_when_no_order_is_needed() {
    for config in [Some(config()), None] {
        let world = World::with_fault("challenge", DOWN).await;
        assert_contains(&world.settle("shop").await, "CertificateFailed");
        // The user supplies the Secret, so no certificate has to be ordered.
        let unmanaged = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "shop", "name": "tls"}});
        world.executor.put(&unmanaged).await.unwrap();
        world.settle_with("shop", config).await;
        assert_eq!(
            (world.failure_messages().as_str(), world.is_reserved()),
            ("", false)
        );
    }
}

/// Creates a cluster in which `shop` has the open orders of a fixture, but no Ingress. The orders
/// are for the Secrets `tls` and `unwritten`.
async fn with_stored_order() -> World {
    let world = World::new().await;
    let stored = include_str!("../../../../tests/upgrade/acme/orders.json");
    world.executor.put(&stored.parse().unwrap()).await.unwrap();
    // Give the CA the state in which it has received that order.
    world.ca.state.lock().orders.push(json!({}));
    world.ca.state.lock().authorizations = [("a.test".into(), "pending")].into();
    world
}

#[tokio::test]
async fn a_stored_order_is_finished_with_its_key() {
    let world = with_stored_order().await;
    let orders = world.records().orders;
    assert!(orders.get("unwritten").unwrap().chain.is_some());
    world.ingress("shop", "a.test", "").await;
    world.assert_only_order_finishes().await;
    let data = world.secret("shop").unwrap().data.clone().unwrap();
    assert_eq!(data["tls.key"].0, orders.get("tls").unwrap().key.as_bytes());
}

#[tokio::test]
async fn an_open_order_never_shares_an_authorization_with_another_namespace() {
    let world = with_stored_order().await;
    // The open order of `shop` reserves the host, so `other` must wait.
    world.ingress("other", "a.test", "").await;
    assert_contains(
        &world.settle("other").await,
        "waiting for an unfinished order",
    );
    // The controller must find `shop` by its stored order, although `shop` has no Ingress.
    let snapshot = world.store.snapshot();
    assert_eq!(
        Vec::from_iter(crate::records::namespaces(&snapshot)),
        ["shop"]
    );
    // `shop` no longer requests the host, so this reconcile drops its order.
    assert_eq!(world.settle("shop").await, "");
    assert_contains(&world.settle("other").await, "CertificateIssued");
}

#[tokio::test]
async fn renewal_information_backs_off_after_transient_failures() {
    let world = World::with_fault("renewal", DOWN).await;
    let absent = Fault::Error(404, "malformed", None);
    let mut now = 0;
    // Each request for ACME Renewal Information (ARI) gets a fault, which is paired with the
    // minutes until the next request. A 404 is not transient, so it resets the back-off.
    let outage = [1, 4, 16, 64, 256, 360].map(|minutes| (DOWN, minutes));
    for (fault, minutes) in outage.into_iter().chain([(absent, 360), (DOWN, 1)]) {
        world.ca.state.lock().fault = Some(("renewal", fault, ONCE));
        world.settle("shop").await;
        now += minutes * MINUTE;
        assert_eq!(
            world.records().ledger.issued["tls"].check_at.as_second(),
            START + now
        );
        world.set_time(now);
    }
}

#[tokio::test]
async fn an_order_is_resumed_after_a_maintenance_page() {
    join_all(REQUESTS.map(async |request| {
        let world = World::with_fault(request, Fault::Page).await;
        assert_contains(&world.settle("shop").await, "the CA's response is not");
        world.set_time(MINUTE);
        world.assert_only_order_finishes().await;
    }))
    .await;
}

/// Checks two things. An order for another host leaves the open order's challenge published. The
/// open order also stays pending while its Ingress has no address.
#[tokio::test]
async fn an_open_order_keeps_its_challenges_during_another_order_and_waits_for_an_address() {
    let world = World::with_fault("challenge", DOWN).await;
    assert_contains(&world.settle("shop").await, "CertificateFailed");
    // The order for `a.test` is now open. Request a second certificate, for `b.test`.
    let tls = json!([{"hosts": ["a.test"], "secretName": "tls"}, {"hosts": ["b.test"], "secretName": "second"}]);
    let mut ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "shop", "name": "web", "uid": "shop", "annotations": {"caravel.io/acme": "true"}},
        "spec": {"ingressClassName": "caravel", "rules": [{"host": "a.test"}, {"host": "b.test"}], "tls": tls},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
    });
    world.executor.put(&ingress).await.unwrap();
    assert_contains(&world.settle("shop").await, "issued for b.test");
    let challenges: Value =
        StoredConfigMap::challenges(&world.store.snapshot().into(), "shop").read();
    assert_contains(&challenges.to_string(), "a.test");

    // Take the address away. No proxy serves the challenge now, so it must not be answered.
    ingress["status"] = json!({});
    world.executor.put(&ingress).await.unwrap();
    world.set_time(MINUTE);
    assert_contains(&world.settle("shop").await, "the Ingress has no address");
    assert_eq!(world.ca.state.lock().authorizations["a.test"], "pending");
    assert!(world.is_reserved());
}
