//! Tests a datastore that has reached its size quota: which writes the API refuses, and how objects
//! are deleted from a stopped server.

use crate::config::ServerConfig;
use crate::datastore::Datastore;
use crate::datastore::datastore_quota::QuotaMonitor;
use crate::datastore::stored_objects::{self, Selection};
use crate::start::simulation::{Nodes, Server};
use caravel_api::{KeyRange, Kind as _};
use caravel_apiserver::DeleteOptions;
use caravel_auth::UserInfo;
use caravel_exporter::{Registry, warnings};
use caravel_store::{Store, Txn};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use serde_json::json;

#[tokio::test]
async fn a_namespace_that_fills_the_quota_cannot_create_objects_but_can_delete_them() {
    let store = Store::memory().await.unwrap();
    let api = Server::start(store.clone(), Nodes::default())
        .await
        .unwrap()
        .api();
    // Creating a monitor applies its quota. The monitor's warning lasts until the monitor is
    // dropped.
    let set_quota = |bytes| {
        let config = ServerConfig {
            datastore_quota: Some(bytes),
            ..ServerConfig::default()
        };
        QuotaMonitor::new(api.clone(), &config, &Registry::new()).unwrap()
    };
    let admin = api.internal(UserInfo::new("admin", &["system:masters"]), None);
    let create = async |namespace: &str, number: u32| {
        let metadata = json!({"name": format!("c{number}"), "finalizers": ["example.com/held"]});
        let object = json!({"metadata": metadata, "data": {"a": "x".repeat(100_000)}});
        admin
            .create(ConfigMap::resource_type(), namespace, object)
            .boxed_local()
            .await
    };
    // Fill the namespace with objects of 100 kB until a create is refused.
    set_quota(2 << 20);
    let mut stored = 0;
    while create("default", stored).await.is_ok() {
        stored += 1;
        assert!(stored < 17);
    }
    let refusal = create("default", stored).await.unwrap_err();
    assert_eq!(refusal.code, 507);
    assert!(refusal.message.contains("namespace default"), "{refusal}");
    // A name that exists gets AlreadyExists, not the quota's error.
    assert_eq!(create("default", 0).await.unwrap_err().code, 409);
    create("kube-public", 0).await.unwrap();

    // Lower the quota far below the usage. Deleting an object and removing its finalizer still
    // work.
    let _far_exceeded = set_quota(1 << 19);
    let names_the_namespace =
        |entry: &warnings::Entry| entry.message.contains("namespace default take the most");
    let warning = warnings::active()
        .into_iter()
        .find(names_the_namespace)
        .unwrap();
    assert!(warning.message.ends_with("large new ones are refused"));
    let resource = ConfigMap::resource_type();
    admin
        .delete(resource, "default", "c0", &DeleteOptions::default())
        .boxed_local()
        .await
        .unwrap();
    let release = json!({"metadata": {"finalizers": null}});
    admin
        .merge(resource, "default", "c0", "", &release)
        .boxed_local()
        .await
        .unwrap();
    assert!(
        store
            .snapshot()
            .entry(&resource.key("default", "c0"))
            .is_none()
    );
    store.shutdown().await;
}

#[tokio::test]
async fn an_offline_delete_removes_only_the_selected_service_and_its_allocations() {
    let store = Store::memory().await.unwrap();
    let api = Server::start(store.clone(), Nodes::default())
        .await
        .unwrap()
        .api();
    for (name, number) in [("web", 1), ("web-2", 2)] {
        let ports = json!([{"port": 80, "nodePort": 30_000 + number}]);
        let spec =
            json!({"type": "NodePort", "clusterIP": format!("10.43.1.{number}"), "ports": ports});
        let service = json!({"metadata": {"name": name}, "spec": spec});
        api.internal(UserInfo::apiserver(), None)
            .create(Service::resource_type(), "default", service)
            .boxed_local()
            .await
            .unwrap();
    }
    let before = store.snapshot();
    store.shutdown().await;
    // Copy the objects from the in-memory store to a datastore on disk.
    let dir = tempfile::tempdir().unwrap();
    let config = ServerConfig {
        data_dir: dir.path().join("data"),
        etc_dir: dir.path().join("etc"),
        ..ServerConfig::default()
    };
    let on_disk = Datastore::lock(&config).unwrap().current();
    let store = Store::open(on_disk.clone()).await.unwrap();
    let entries = || before.list(&KeyRange::all());
    let copies =
        entries().flat_map(|entry| Txn::create(entry.key.clone(), entry.encoded()).changes);
    store.commit(Txn::new().with_all(copies)).await.unwrap();
    assert!(
        stored_objects::list(&config).is_err(),
        "a datastore that is in use cannot be read"
    );
    store.shutdown().await;

    let delete = |resource: &str, namespace: Option<&str>, names: &[&str]| {
        let selection = Selection {
            resource: resource.to_owned(),
            namespace: namespace.map(str::to_owned),
            names: names.iter().map(ToString::to_string).collect(),
        };
        let may_reset_cluster = false;
        stored_objects::delete(&config, &selection, may_reset_cluster)
    };
    for (resource, namespace, names, reason) in [
        ("services", None, &[][..], "add --namespace"),
        ("services", Some("def"), &[], "no object matches"),
        ("services", Some("default"), &["web", "typo"], "not found"),
        ("nodeports.caravel", None, &[], "no object matches"),
    ] {
        let error = delete(resource, namespace, names).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    delete("services", Some("default"), &["web"]).unwrap();
    let store = Store::open(on_disk).await.unwrap();
    let after = store.snapshot();
    let lost = entries().filter(|entry| {
        after
            .entry(&entry.key)
            .is_none_or(|kept| kept.meta != entry.meta)
    });
    let lost = Vec::from_iter(lost.map(|entry| entry.key.object().name));
    // The Service is deleted together with the records of its node port and its cluster IP.
    assert_eq!(lost, ["30001", "web", "10.43.1.1"]);
    store.shutdown().await;
}
