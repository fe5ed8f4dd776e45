//! Tests the Gateway controller, which publishes each Gateway and route as a *config* in a
//! ConfigMap for the proxies.
//!
//! The tests change one object at a time, and reconcile only the keys that the controller's event
//! handlers return. After each change, `World::settle` asserts that reconciling any key plans no
//! write. A write would show that an event handler missed a change.

mod sharing;

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::{Key, KeyRange, ObjectName};
use caravel_store::{Change, Expect, Snapshot, Store, Txn};
use serde_json::{Value, json};

use super::CONTROLLER;
use super::object::{GROUP, Kind};
use crate::engine::controller::Changed;
use crate::fake::FakeExecutor;
use crate::testing::{cluster, decide};
use crate::{Action, Cluster, Executor as _, Settings};

struct World {
    store: Store,
    executor: Arc<FakeExecutor>,
    /// The state up to which changes have been passed to the event handlers.
    dispatched: Snapshot,
    /// All keys that have been reconciled so far.
    keys: BTreeSet<ObjectName>,
}

fn crd(kind: Kind) -> String {
    let singular = kind.name().to_lowercase();
    // Correct the plurals of GatewayClass and BackendTLSPolicy.
    let plural = format!("{singular}s")
        .replace("sss", "sses")
        .replace("cys", "cies");
    let scope = if kind == Kind::GatewayClass {
        "Cluster"
    } else {
        "Namespaced"
    };
    let names =
        json!({"plural": plural, "singular": singular, "kind": kind.name(), "listKind": "List"});
    let version = json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"), "uid": plural},
        "spec": {"group": GROUP, "scope": scope, "names": names, "versions": [version]},
        "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}, {"type": "NamesAccepted", "status": "True"}]},
    });
    crd.to_string()
}

impl World {
    /// Creates the CRDs, the namespace `shop`, and the Gateway `infra/public`, whose listener
    /// accepts routes from namespaces with the label `team`.
    async fn new() -> Self {
        let (store, executor) = cluster(&[""; 0]).await;
        let mut world = Self {
            dispatched: store.snapshot(),
            store,
            executor,
            keys: BTreeSet::new(),
        };
        for kind in Kind::all() {
            let object = serde_json::from_str(&crd(kind)).unwrap();
            world.executor.put(&object).await.unwrap();
        }
        let allowed = json!({"namespaces": {"from": "Selector", "selector": {"matchLabels": {"team": "yes"}}}});
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP", "hostname": "*.test", "allowedRoutes": allowed});
        let spec = json!({"gatewayClassName": "caravel", "listeners": [listener]});
        world
            .put("Gateway infra public", json!({"spec": spec}))
            .await;
        world
            .put(
                "Namespace  shop",
                json!({"metadata": {"labels": {"team": "yes"}}}),
            )
            .await;
        world
    }

    /// Returns the API version and the store key of `id`. See `put` for the syntax of `id`.
    fn key(&self, id: &str) -> (String, Key) {
        let [kind, namespace, name] = id.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{id}")
        };
        let is_custom = Kind::all().any(|known| known.name() == kind);
        let version = if is_custom {
            format!("{GROUP}/v1")
        } else if kind == "EndpointSlice" {
            "discovery.k8s.io/v1".to_owned()
        } else if kind == "Ingress" {
            "networking.k8s.io/v1".to_owned()
        } else {
            "v1".to_owned()
        };
        let catalog = self.store.snapshot().catalog();
        let key = catalog
            .by_api_version(&version, kind)
            .unwrap()
            .key(namespace, name);
        (version, key)
    }

    /// Stores an object, and reconciles until nothing changes. `id` is the kind, the namespace and
    /// the name, separated by spaces. A cluster-scoped object has an empty namespace, so its `id`
    /// has two spaces in a row.
    async fn put(&mut self, id: &str, mut object: Value) {
        let [kind, namespace, name] = id.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{id}")
        };
        let (api_version, _) = self.key(id);
        object["apiVersion"] = api_version.into();
        object["kind"] = kind.into();
        let metadata = &mut object["metadata"];
        metadata["namespace"] = namespace.into();
        metadata["name"] = name.into();
        metadata["uid"] = id.into();
        metadata["generation"] = self.store.snapshot().revision().0.into();
        self.executor.put(&object).await.unwrap();
        self.settle().await;
    }

    async fn delete(&mut self, id: &str) {
        let (_, key) = self.key(id);
        let expect = Expect::Any;
        self.store
            .commit(Txn::new().with(Change::Delete { key, expect }))
            .await
            .unwrap();
        self.settle().await;
    }

    fn get(&self, id: &str) -> Value {
        let (_, key) = self.key(id);
        let entry = self.store.snapshot().entry(&key);
        entry.map_or(Value::Null, |entry| {
            serde_json::from_slice(&entry.json).unwrap()
        })
    }

    fn plan(&self, key: &ObjectName) -> Vec<Action> {
        let settings = Settings {
            ingress: true,
            ..Settings::default()
        };
        let key = format!("{}/{}", key.namespace, key.name);
        decide(&CONTROLLER, &self.store.snapshot(), &key, &settings).actions
    }

    /// Passes the changes since the last call to the controller's event handlers (`wakes`), and
    /// returns the keys that they enqueue.
    fn take_woken_keys(&mut self) -> BTreeSet<ObjectName> {
        let before = std::mem::replace(&mut self.dispatched, self.store.snapshot());
        let (cluster, mut keys) = (Cluster::from(self.dispatched.clone()), BTreeSet::new());
        for (old, new) in self.dispatched.changes_since(&before) {
            let changed = Changed {
                entry: new.as_ref().or(old.as_ref()).unwrap(),
                previous: old.as_ref(),
                deleted: new.is_none(),
                cluster: &cluster,
            };
            for wake in CONTROLLER.wakes {
                let range = (wake.kind)().map_or(KeyRange::all(), |kind| kind.prefix(None));
                if range.contains(&changed.entry.key) {
                    keys.extend((wake.keys)(&changed));
                }
            }
        }
        keys
    }

    /// Reconciles the enqueued keys ten times over, and then asserts that no write is left to do.
    async fn settle(&mut self) {
        let epoch = self.store.leadership().borrow().unwrap();
        for _ in 0..10 {
            for key in self.take_woken_keys() {
                for action in self.plan(&key) {
                    self.executor.apply(epoch, "", action).await.unwrap();
                }
                self.keys.insert(key);
            }
        }
        for key in &self.keys {
            assert_eq!(
                self.plan(key),
                [],
                "{key} was not woken, or never converges"
            );
        }
    }

    /// The reasons of the conditions of the route `shop/web`.
    fn reasons(&self) -> String {
        let route = self.get("HTTPRoute shop web");
        let parents = super::condition::items(&route["status"]["parents"]);
        let conditions = parents.flat_map(|parent| super::condition::items(&parent["conditions"]));
        Vec::from_iter(conditions.map(|condition| condition["reason"].as_str().unwrap())).join(" ")
    }

    /// The config that the proxies get for the route `shop/web`.
    fn served(&self) -> Value {
        let stored = self.get("ConfigMap kube-system httproute.shop.web");
        let config: Value = stored["data"]["config"]
            .as_str()
            .map_or(Value::Null, |json| json.parse().unwrap());
        config["route"].clone()
    }

    /// Stores the route `shop/web`.
    async fn route(&mut self, hostname: &str, rules: Value) {
        let parents = json!([{"namespace": "infra", "name": "public"}]);
        let spec = json!({"parentRefs": parents, "hostnames": [hostname], "rules": rules});
        self.put("HTTPRoute shop web", json!({"spec": spec})).await;
    }
}

#[tokio::test]
async fn a_backend_in_another_namespace_is_served_only_while_it_is_granted() {
    let mut world = World::new().await;
    let backend = json!({"namespace": "data", "name": "api", "port": 80});
    world
        .route("a.test", json!([{"backendRefs": [backend]}]))
        .await;
    // The backend's index in the config's list of Services. It is null if the backend is not
    // served.
    let service = |world: &World| world.served()["rules"][0]["backends"][0]["service"].clone();
    assert_eq!(world.reasons(), "Accepted RefNotPermitted");
    let from = json!([{"group": GROUP, "kind": "HTTPRoute", "namespace": "shop"}]);
    let grant = |name: &str| json!({"spec": {"from": from, "to": [{"group": "", "kind": "Service", "name": name}]}});
    world.put("ReferenceGrant data shop", grant("other")).await;
    assert_eq!(world.reasons(), "Accepted RefNotPermitted");
    world.put("ReferenceGrant data shop", grant("api")).await;
    assert_eq!(world.reasons(), "Accepted BackendNotFound");
    world
        .put(
            "Service data api",
            json!({"spec": {"ports": [{"port": 80}]}}),
        )
        .await;
    assert_eq!(
        (&*world.reasons(), service(&world)),
        ("Accepted ResolvedRefs", 0.into())
    );

    let validation = json!({"hostname": "api", "caCertificateRefs": [{"name": "ca"}]});
    let policy = json!({"spec": {"targetRefs": [{"name": "api"}], "validation": validation}});
    world.put("BackendTLSPolicy data tls", policy).await;
    assert_eq!(
        service(&world),
        Value::Null,
        "a missing CA must not cause a fallback to plain HTTP"
    );
    let ca = rcgen::generate_simple_self_signed(["ca".to_owned()])
        .unwrap()
        .cert
        .pem();
    world
        .put("ConfigMap data ca", json!({"data": {"ca.crt": ca}}))
        .await;
    assert_eq!(world.served()["services"][0]["tls"]["hostname"], "api");
    let status = &world.get("BackendTLSPolicy data tls")["status"];
    assert_eq!(status["ancestors"][0]["ancestorRef"]["name"], "public");

    world.delete("ReferenceGrant data shop").await;
    assert_eq!(
        (&*world.reasons(), service(&world)),
        ("Accepted RefNotPermitted", Value::Null)
    );
}

#[tokio::test]
async fn a_route_is_reconciled_when_its_namespace_or_gateway_class_changes() {
    let mut world = World::new().await;
    let attached = |world: &World| {
        world.get("Gateway infra public")["status"]["listeners"][0]["attachedRoutes"].clone()
    };
    world.route("a.example", json!([{}])).await;
    assert_eq!(world.reasons(), "NoMatchingListenerHostname ResolvedRefs");
    world.route("a.test", json!([{}])).await;
    assert_eq!(attached(&world), 1);
    world.put("Namespace  shop", json!({})).await;
    assert_eq!(world.reasons(), "NotAllowedByListeners ResolvedRefs");
    assert_eq!((attached(&world), world.served()), (0.into(), Value::Null));
    assert_eq!(
        world.get("Service infra public-caravel")["spec"]["ports"][0]["port"],
        80
    );
    world
        .put(
            "GatewayClass  caravel",
            json!({"spec": {"controllerName": "example.com/other"}}),
        )
        .await;
    // The class now belongs to another controller, so this one removes what it wrote.
    assert_eq!(world.reasons(), "");
    assert_eq!(world.get("Service infra public-caravel"), Value::Null);
    assert_eq!(
        world.get("ConfigMap kube-system gateway.infra.public"),
        Value::Null
    );
}

/// A route that is too costly or unsupported reports the reason in its status, and its requests
/// fail instead of reaching a backend.
#[tokio::test]
async fn over_budget_and_unsupported_routes_report_the_reason_and_fail_closed() {
    let mut world = World::new().await;
    let regex = |text: &str| json!({"path": {"type": "RegularExpression", "value": text}});
    for (rule, expected) in [
        (
            json!({"matches": [regex("(a{100}){100}")]}),
            "UnsupportedValue ResolvedRefs",
        ),
        (
            json!({"matches": vec![regex("/a"); 600]}),
            "BudgetExceeded ResolvedRefs",
        ),
    ] {
        world.route("a.test", json!([rule])).await;
        assert_eq!(world.reasons(), expected);
        let served = world.served();
        // A route that is not accepted is published as *closed*: its requests fail.
        assert_eq!(served["isClosed"], true);
        assert_eq!(served["rules"][0]["filters"], json!(["unsupported"]));
    }
    world
        .route("a.test", json!([{"filters": [{"type": "ExternalAuth"}]}]))
        .await;
    // With an unsupported filter, the route is still accepted, and a third condition reports it.
    assert_eq!(world.reasons(), "Accepted ResolvedRefs UnsupportedValue");
    assert_eq!(
        world.served()["rules"][0]["filters"],
        json!(["unsupported"])
    );
}

#[tokio::test]
async fn a_tenant_cannot_give_its_gateway_another_node_port_or_other_endpoints() {
    let mut world = World::new().await;
    let id = "Service infra public-caravel";
    let mut service = world.get(id);
    service["spec"]["type"] = "ExternalName".into();
    service["spec"]["ports"][0]["nodePort"] = 6443.into();
    service["spec"]["ipFamilies"] = json!(["IPv4"]);
    world.put(id, service).await;
    // The controller undoes the tenant's node port, and below recreates the deleted EndpointSlice.
    assert_eq!(world.get(id)["spec"]["ports"][0]["nodePort"], Value::Null);
    let config = world.get("ConfigMap kube-system gateway.infra.public");
    assert!(!config["data"].to_string().contains("6443"), "{config}");
    let id = "EndpointSlice infra public-caravel-ipv4";
    world.delete(id).await;
    assert_eq!(world.get(id)["addressType"], "IPv4");
}

#[tokio::test]
async fn the_total_size_of_referenced_ca_certificates_is_limited() {
    let mut world = World::new().await;
    let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
    let padded = ca.cert.pem() + &format!("{}\n", "#".repeat(1023)).repeat(250);
    let data = json!({"data": {"ca.crt": padded}});
    world.put("ConfigMap shop ca", data).await;
    let snapshot = Cluster::from(world.store.snapshot());
    let referrer = super::references::Referrer {
        cluster: &snapshot,
        kind: Kind::Gateway,
        namespace: "shop",
        bytes_read: &std::cell::Cell::default(),
    };
    let references = serde_json::from_value::<Vec<_>>(json!(vec![json!({"name": "ca"}); 200]));
    let (bundle, problem) = referrer.ca_bundle(&references.unwrap(), "InvalidKind");
    // The 200 references total about 50 MiB, but reading stops at the limit of 16 MiB.
    assert!(bundle.unwrap().len() <= 17 << 20);
    assert!(problem.unwrap().message.contains("too many certificates"));
}

#[tokio::test]
async fn a_gateway_that_requests_certificates_takes_port_80_only_if_it_is_free() {
    let mut world = World::new().await;
    let listener = json!({"name": "https", "port": 8443, "protocol": "HTTPS"});
    let spec = json!({"gatewayClassName": "caravel", "listeners": [listener]});
    let metadata = json!({"annotations": {"caravel.io/acme": "true"}});
    let gateway = json!({"metadata": metadata, "spec": spec});
    world.put("Gateway infra public", gateway).await;
    let opens_port_80 = |world: &World, acme, pools| {
        let balancer = crate::settings::LoadBalancer {
            pools,
            api_address: None,
            reserved_ports: Vec::new(),
            node_ports: 30000..=32767,
        };
        let settings = Settings {
            ingress: true,
            acme,
            load_balancer: Some(balancer),
            ..Settings::default()
        };
        let key = "infra/Gateway/public";
        let plan = decide(&CONTROLLER, &world.store.snapshot(), key, &settings);
        format!("{:?}", plan.actions).contains("\"port-80\"")
    };
    let (acme_on, acme_off, no_pools) = (true, false, Vec::new);
    assert!(opens_port_80(&world, acme_on, no_pools()));
    assert!(!opens_port_80(&world, acme_off, no_pools()));
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "shop", "name": "web"}, "spec": {"ingressClassName": "caravel"},
    });
    world.executor.put(&ingress).await.unwrap();
    // The Ingress now uses port 80, unless the Gateway can get its own address from a pool.
    assert!(!opens_port_80(&world, acme_on, no_pools()));
    let pools = vec!["192.0.2.0/24".parse().unwrap()];
    assert!(opens_port_80(&world, acme_on, pools));
}

/// The object that named a host first has the *claim* to it, and may order its certificate.
#[tokio::test]
async fn a_host_belongs_to_the_object_that_named_it_first_and_not_to_the_oldest() {
    let mut world = World::new().await;
    // Columns: the Gateway that is written, in the namespace `old` or `new`, its hostnames, and the
    // namespace that then owns bank.example.
    for (gateway, hostnames, expected) in [
        ("Gateway old web", &["other.example"][..], None),
        ("Gateway new web", &["bank.example"], Some("new")),
        ("Gateway old web", &["bank.example"], Some("new")),
        (
            "Gateway new web",
            &["a.example", "bank.example"],
            Some("new"),
        ),
        ("Gateway new web", &["a.example"], Some("old")),
        ("Gateway new web", &["bank.example"], Some("old")),
    ] {
        let listener = |hostname| json!({"name": hostname, "hostname": hostname, "port": 80, "protocol": "HTTP"});
        let listeners = Value::from_iter(hostnames.iter().map(listener));
        let spec = json!({"gatewayClassName": "caravel", "listeners": listeners});
        world.put(gateway, json!({"spec": spec})).await;
        let first = super::claims::earliest_claim(&world.store.snapshot().into(), "bank.example");
        let owner = first.as_ref().map(|(_, namespaces)| namespaces[0].as_str());
        assert_eq!(owner, expected, "{gateway} {hostnames:?}");
    }
    world.route("a.test", json!([{}])).await;
    let first = super::claims::earliest_claim(&world.store.snapshot().into(), "a.test");
    // A route's claim is held by both its Gateway's namespace and its own.
    assert_eq!(first.unwrap().1, ["infra", "shop"]);
}

#[tokio::test]
async fn a_gateway_adopts_its_restored_service_and_keeps_the_other_owner_reference() {
    let mut world = World::new().await;
    let id = "Service infra public-caravel";
    let mut service = world.get(id);
    service["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "other", "uid": "other"}]);
    world.put(id, service).await;
    let owners = &world.get(id)["metadata"]["ownerReferences"];
    assert_eq!(
        [&owners[0]["kind"], &owners[1]["kind"]],
        ["ConfigMap", "Gateway"]
    );
}
