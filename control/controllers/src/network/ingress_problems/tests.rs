//! Tests the Events that report an Ingress's problems. The controller computes them for one Ingress
//! at a time, and they must match a routing table that is built from all Ingresses.

use caravel_api::Kind;
use caravel_ingress_rules::Table;
use k8s_openapi::ByteString;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::*;
use crate::engine::writes::action::name_of;
use crate::settings::Settings;
use crate::testing::{cluster, decide};

fn ingress(namespace: &str, name: &str, created_second: u32, spec: &Value) -> Value {
    let mut spec = spec.clone();
    spec["ingressClassName"] = "caravel".into();
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "spec": spec,
        "metadata": {"namespace": namespace, "name": name, "creationTimestamp": format!("2026-01-01T00:00:0{created_second}Z")}})
}

fn rule(host: &str, path: &str, path_type: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    json!({"host": Some(host).filter(|host| !host.is_empty()),
        "http": {"paths": [{"path": path, "pathType": path_type, "backend": backend}]}})
}

/// An Ingress with random rules. `number` determines its namespace, name and age.
fn random_ingress(random: &mut StdRng, number: u32) -> Value {
    let rules = [(); 2].map(|()| {
        rule(
            ["", "x.test", "y.test", "*.test"].choose(random).unwrap(),
            ["/", "/a", "/a/", "/b"].choose(random).unwrap(),
            ["Exact", "Prefix"].choose(random).unwrap(),
        )
    });
    let tls = random
        .random_bool(0.5)
        .then(|| json!([{"secretName": format!("s{number}")}]));
    let namespace = ["a", "a-b", "c"][number as usize % 3];
    ingress(
        namespace,
        &format!("i{number}"),
        number % 4,
        &json!({"rules": rules, "tls": tls}),
    )
}

/// Reconciles `key`, and returns the reason and message of each Event that the controller emits.
fn events(cluster: &caravel_store::Snapshot, key: &str) -> Vec<(String, String)> {
    let settings = Settings {
        ingress: true,
        ..Settings::default()
    };
    let actions = decide(&CONTROLLER, cluster, key, &settings).actions;
    let event = |action| match action {
        Action::Emit(event) => (event.reason, event.message),
        other => panic!("{other}"),
    };
    actions.into_iter().map(event).collect()
}

#[tokio::test]
async fn an_ingress_has_the_conflicts_that_the_whole_table_shows() {
    let random = &mut StdRng::seed_from_u64(1);
    let mut conflicts = 0;
    for _ in 0..20 {
        let objects = Vec::from_iter((0..12).map(|number| random_ingress(random, number)));
        let typed = objects
            .iter()
            .map(|object| serde_json::from_value(object.clone()).unwrap());
        let typed: Vec<Ingress> = typed.collect();
        let table = Table::build(&typed);
        let texts = Vec::from_iter(objects.iter().map(Value::to_string));
        let snapshot = cluster(&texts).await.0.snapshot();
        for name in typed.iter().map(name_of) {
            let problems = table.problems(&name).into_iter();
            let mut expected = Vec::from_iter(
                problems.map(|problem| (problem.reason.to_owned(), problem.message)),
            );
            expected.dedup();
            let mut reported = events(&snapshot, &name.to_string());
            reported.retain(|(reason, _)| reason.ends_with("Conflict"));
            assert_eq!(reported, expected, "{name} of {texts:?}");
            conflicts += expected.len();
        }
    }
    assert!(conflicts > 100);
}

#[tokio::test]
async fn a_change_enqueues_every_ingress_whose_problems_it_changes() {
    let random = &mut StdRng::seed_from_u64(2);
    let objects = Vec::from_iter((0..8).map(|number| random_ingress(random, number).to_string()));
    let (store, executor) = cluster(&objects).await;
    for _ in 0..150 {
        let before = store.snapshot();
        let number = random.random_range(0..8);
        let mut object = random_ingress(random, number);
        if random.random_bool(0.3) {
            object["spec"]["ingressClassName"] = "other".into();
        }
        executor.put(&object).await.unwrap();
        let after = store.snapshot();
        let text = |field: &str| object["metadata"][field].as_str().unwrap();
        let key = Ingress::resource_type().key(text("namespace"), text("name"));
        let enqueued = affected_by_ingress(&Changed {
            entry: &after.entry(&key).unwrap(),
            previous: before.entry(&key).as_ref(),
            deleted: false,
            cluster: &after.clone().into(),
        });
        let names = after
            .list(&Ingress::resource_type().prefix(None))
            .map(|entry| entry.key.object());
        for name in names.filter(|name| !enqueued.contains(name)) {
            let name = name.to_string();
            assert_eq!(
                events(&before, &name),
                events(&after, &name),
                "{name} after {object}"
            );
        }
    }
}

#[tokio::test]
async fn secrets_beyond_the_limit_are_reported() {
    let with_secrets = |name: &str, numbers: std::ops::Range<usize>| {
        let rules = numbers
            .clone()
            .map(|number| json!({"host": format!("h{number}")}));
        let tls = numbers.map(
            |number| json!({"hosts": [format!("h{number}")], "secretName": format!("s{number}")}),
        );
        let spec = json!({"rules": Vec::from_iter(rules), "tls": Vec::from_iter(tls)});
        ingress("a", name, 0, &spec).to_string()
    };
    // The limit is 512 Secrets. `SECRET_LIMITS` is the work queue key whose reconcile checks it.
    for (secret_count, event_count) in [(512, 0), (513, 1)] {
        let objects = [
            with_secrets("first", 0..500),
            with_secrets("second", 500..secret_count),
        ];
        let snapshot = cluster(&objects).await.0.snapshot();
        assert_eq!(events(&snapshot, SECRET_LIMITS).len(), event_count);
        assert!(
            events(&snapshot, "a/second")[0]
                .1
                .starts_with("Secret s500: it does not exist")
        );
    }
}

#[test]
fn an_expired_certificate_is_reported() {
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = [
        ("tls.crt", params.self_signed(&key).unwrap().pem()),
        ("tls.key", key.serialize_pem()),
    ];
    let secret = Secret {
        data: Some(
            pem.map(|(name, pem)| (name.to_owned(), ByteString(pem.into())))
                .into(),
        ),
        ..Secret::default()
    };
    let at = |time: &str| certificate_problem(Some(&secret), time.parse().unwrap());
    assert_eq!(at("2019-01-01T00:00:00Z"), None);
    assert_eq!(
        at("2021-01-01T00:00:00Z").unwrap(),
        "the certificate expired at 2020-01-01T00:00:00Z"
    );
}
