//! Guards the CPU cost of API operations without measuring time. For each operation, it counts the
//! allocations and the *passes* over a whole object: parsing it, encoding it, converting it to a
//! `serde_json::Value` (a *tree*), cloning it, and transcoding it between JSON and protobuf.
//!
//! The server runs in the test's own thread with a simulated, paused clock, so other load on the
//! machine changes no count. `--nocapture` shows the measured table.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use caravel_api::Kind as _;
use caravel_apiserver::{ApiServer, Body, full_body};
use caravel_auth::UserInfo;
use caravel_codec::passes;
use caravel_host::simulation::Host;
use caravel_protobuf::MEDIA_TYPE as PROTOBUF;
use caravel_registry::Object;
use http::Request;
use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::Pod;

use crate::server::{authority, server};
use crate::support::allocations;
use crate::support::ask::{as_admin, with_default_namespace};

const COLUMNS: [&str; 7] = [
    "parses",
    "encodes",
    "trees",
    "clones",
    "transcodes",
    "allocations",
    "KiB",
];
/// The number of leading columns that count passes.
const PASS_COLUMNS: usize = 5;
type Cost = [usize; COLUMNS.len()];

/// The expected cost of each operation, in the order of `COLUMNS`. The numbers of passes must match
/// exactly, and the allocations and their KiB within 10 %. The last two columns also reveal an
/// extra pass that bypasses `caravel_codec` and so is not counted.
#[rustfmt::skip]
const EXPECTED: &[(&str, Cost)] = &[
    ("create, protobuf",            [   1,    2,    0,    0,    1,  333,   97]),
    ("create by a controller",      [   0,    3,    0,    0,    0,  254,   79]),
    ("create, JSON",                [   1,    2,    0,    0,    0,  319,   92]),
    ("bind",                        [   0,    2,    0,    1,    0,  206,   72]),
    ("status patch, creating",      [   1,    2,    0,    1,    0,  607,  140]),
    ("status patch, running",       [   1,    2,    0,    1,    0,  692,  164]),
    ("status by a controller",      [   0,    3,    0,    1,    0,  312,  112]),
    ("get, JSON",                   [   0,    0,    0,    0,    0,   46,    8]),
    ("get again, protobuf",         [   0,    0,    0,    0,    0,   49,    8]),
    ("list 27, JSON",               [   0,    0,    0,    0,    0,   74,   95]),
    ("list 27 again, protobuf",     [   0,    0,    0,    0,    0,   91,  103]),
    ("create, 10 JSON watches",     [   1,    2,    0,    0,    0,  323,   95]),
    ("create, 10 protobuf watches", [   1,    2,    0,    0,    1,  328,   96]),
    ("renew a Lease",               [   1,    2,    1,    1,    0,  245,   53]),
    ("delete",                      [   0,    0,    0,    1,    0,  201,   56]),
];

const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const POD: &str = include_str!("../../../../../tests/bench/requests/pod.json");
const CREATING: &str = include_str!("../../../../../tests/bench/requests/status-creating.json");
const RUNNING: &str = include_str!("../../../../../tests/bench/requests/status-running.json");
/// How many times each operation is measured. The median is used, which leaves out one-time costs
/// such as initializing a static or growing a hash table.
const ROUNDS: usize = 9;
const WATCHERS: usize = 10;

/// The samples of each operation.
#[derive(Default)]
struct Costs(Vec<(&'static str, Vec<Cost>)>);

impl Costs {
    async fn measure<T>(&mut self, name: &'static str, operation: impl Future<Output = T>) -> T {
        // On paused time, a sleep ends only when all other tasks are idle.
        let idle = || tokio::time::sleep(Duration::from_millis(1));
        idle().await;
        // Reset the counters.
        passes::take();
        allocations::take();
        let result = operation.await;
        idle().await;
        let [count, bytes] = allocations::take();
        let [parses, encodes, trees, clones, transcodes] = passes::take();
        let cost = [
            parses,
            encodes,
            trees,
            clones,
            transcodes,
            count,
            bytes.div_ceil(1024),
        ];
        match self.0.iter_mut().find(|(known, _)| *known == name) {
            Some((_, samples)) => samples.push(cost),
            None => self.0.push((name, vec![cost])),
        }
        result
    }
}

fn median(samples: &[Cost]) -> Cost {
    std::array::from_fn(|column| {
        let mut values: Vec<usize> = samples.iter().map(|cost| cost[column]).collect();
        values.sort_unstable();
        values[values.len() / 2]
    })
}

fn agrees(measured: Cost, expected: Cost) -> bool {
    let is_near = |column: usize| {
        measured[column].abs_diff(expected[column]) <= expected[column].div_ceil(10)
    };
    measured[..PASS_COLUMNS] == expected[..PASS_COLUMNS]
        && (PASS_COLUMNS..COLUMNS.len()).all(is_near)
}

fn admin() -> UserInfo {
    UserInfo::new("admin", &["system:masters", "system:authenticated"])
}

fn request(method: &str, path: &str, format: &str, body: impl Into<Bytes>) -> Request<Body> {
    Request::builder()
        .method(method)
        .uri(path)
        .header("accept", if format == PROTOBUF { PROTOBUF } else { JSON })
        .header("content-type", format)
        .header("user-agent", "test/v1")
        .extension(admin())
        .body(full_body(body.into()))
        .unwrap()
}

async fn send(api: &Arc<ApiServer>, request: Request<Body>) {
    let response = Box::pin(api.handle(request)).await;
    assert!(response.status().is_success(), "{}", response.status());
    let mut body = response.into_body();
    while body.frame().await.transpose().unwrap().is_some() {}
}

fn pod(name: &str) -> String {
    POD.replace('\n', "")
        .replace("$NAME", name)
        .replace("$PLACEMENT", r#""schedulerName":"default-scheduler""#)
}

/// Creates three pods. Then binds one of them, and updates its status three times.
async fn writes(api: &Arc<ApiServer>, costs: &mut Costs, round: usize) {
    // This is the in-process client that controllers use.
    let internal = api.internal(admin(), None);
    let document = caravel_protobuf::from_json(pod(&format!("protobuf-{round}")).as_bytes());
    let create = request("POST", PODS, PROTOBUF, document.unwrap());
    costs.measure("create, protobuf", send(api, create)).await;

    let typed: Pod = caravel_codec::from_slice(pod(&format!("typed-{round}")).as_bytes()).unwrap();
    let typed: Box<dyn Object> = Box::new(typed);
    // `create` encodes the object before its future is polled, so the call is wrapped in an `async`
    // block to move that work into the measurement.
    let create = async {
        internal
            .create(Pod::resource_type(), "default", typed)
            .await
    };
    costs
        .measure("create by a controller", create)
        .await
        .unwrap();

    let name = format!("json-{round}");
    let create = request("POST", PODS, JSON, pod(&name));
    costs.measure("create, JSON", send(api, create)).await;

    let path = format!("{PODS}/{name}");
    let (_, created) = as_admin(api, "GET", &path, "").await;
    let uid = created["metadata"]["uid"].as_str().unwrap();
    let bind = internal.bind("default", &name, Some(uid), "node");
    costs.measure("bind", bind).await.unwrap();

    let status = format!("{path}/status?fieldManager=kubelet");
    for (operation, patch) in [
        ("status patch, creating", CREATING),
        ("status patch, running", RUNNING),
    ] {
        let patch = patch
            .replace('\n', "")
            .replace("$UID", uid)
            .replace("$IP", "10.0.0.1");
        let patch = request("PATCH", &status, STRATEGIC, patch);
        costs.measure(operation, send(api, patch)).await;
    }

    let mut typed: Box<Pod> =
        Box::new(caravel_codec::from_value(&as_admin(api, "GET", &path, "").await.1).unwrap());
    typed.metadata.managed_fields = None;
    typed.status.as_mut().unwrap().reason = Some("NodeLost".into());
    let update = async {
        internal
            .update_status(Pod::resource_type(), "default", typed as Box<dyn Object>)
            .await
    };
    costs
        .measure("status by a controller", update)
        .await
        .unwrap();
}

async fn renewal(api: &Arc<ApiServer>, costs: &mut Costs, round: usize) {
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let lease = format!(
        r#"{{"metadata":{{"name":"n{round}"}},"spec":{{"holderIdentity":"n","renewTime":"2020-01-01T00:00:00.000000Z"}}}}"#
    );
    send(api, request("POST", leases, JSON, lease)).await;
    let patch = r#"{"spec":{"renewTime":"2020-01-01T00:00:10.000000Z"}}"#;
    let patch = request("PATCH", &format!("{leases}/n{round}"), MERGE, patch);
    costs.measure("renew a Lease", send(api, patch)).await;
}

/// Gets one pod, and lists the 27 pods that the rounds of `writes` have created.
async fn reads(api: &Arc<ApiServer>, costs: &mut Costs) {
    let one = format!("{PODS}/json-0");
    for (operation, path, format) in [
        ("get, JSON", one.as_str(), JSON),
        ("get again, protobuf", &one, PROTOBUF),
        ("list 27, JSON", PODS, JSON),
        ("list 27 again, protobuf", PODS, PROTOBUF),
    ] {
        let get = request("GET", path, format, "");
        costs.measure(operation, send(api, get)).await;
    }
}

/// Measures a create together with the delivery of its event to all watches, so that it does not
/// matter which task encodes the event.
async fn deliveries(api: &Arc<ApiServer>, costs: &mut Costs) {
    for (operation, prefix, format) in [
        ("create, 10 JSON watches", "a", JSON),
        ("create, 10 protobuf watches", "b", PROTOBUF),
    ] {
        let (_, list) = as_admin(api, "GET", &format!("{PODS}?limit=1"), "").await;
        let version = list["metadata"]["resourceVersion"].as_str().unwrap();
        let path = format!("{PODS}?watch=true&resourceVersion={version}");
        let mut watches = Vec::new();
        for _ in 0..WATCHERS {
            let response = api.handle(request("GET", &path, format, "")).await;
            assert_eq!(response.status(), 200);
            watches.push(response.into_body());
        }
        for round in 0..ROUNDS {
            let name = format!("watched-{prefix}{round}");
            let create = request("POST", PODS, JSON, pod(&name));
            let delivery = async {
                send(api, create).await;
                for watch in &mut watches {
                    let event = watch.frame().await.unwrap().unwrap().into_data().unwrap();
                    assert!(memchr::memmem::find(&event, name.as_bytes()).is_some());
                }
            };
            costs.measure(operation, delivery).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_operation_has_its_expected_cost() {
    let _host = Host::new(1).enter();
    let api = with_default_namespace(server(authority(), None).await).await;
    let mut costs = Costs::default();
    for round in 0..ROUNDS {
        Box::pin(writes(&api, &mut costs, round)).await;
    }
    for _ in 0..ROUNDS {
        reads(&api, &mut costs).await;
    }
    deliveries(&api, &mut costs).await;
    for round in 0..ROUNDS {
        renewal(&api, &mut costs, round).await;
        let delete = request("DELETE", &format!("{PODS}/typed-{round}"), JSON, "");
        costs.measure("delete", send(&api, delete)).await;
    }

    println!("{COLUMNS:?}");
    let mut changed = Vec::new();
    for (name, samples) in &costs.0 {
        let measured = median(samples);
        println!("    ({:30} {measured:4?}),", format!("{name:?},"));
        let expected = EXPECTED.iter().find(|(known, _)| known == name);
        if !expected.is_some_and(|(_, expected)| agrees(measured, *expected)) {
            changed.push(name);
        }
    }
    assert!(
        changed.is_empty(),
        "if the new costs of {changed:?} are intended, copy the table above to EXPECTED"
    );
    assert_eq!(costs.0.len(), EXPECTED.len());
}
