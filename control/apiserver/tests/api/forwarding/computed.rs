//! Tests of *computed* API groups: built-in groups such as `metrics.k8s.io`, whose objects are
//! computed for each request instead of being stored. Only the leader computes them. A follower
//! forwards the request to the leader, here over TLS on loopback.

use async_trait::async_trait;
use caravel_api::ApiError;
use caravel_api::table::Column;
use caravel_apiserver::{
    ApiResource, ApiServer, ComputedApi, ComputedRequest, ComputedResponse, Item, Leader,
    LeaderLocation, empty_body, full_body,
};
use caravel_auth::{Authority, UserInfo, certificate, tls};
use caravel_store::Store;
use http::Request;
use http_body_util::BodyExt;
use rustls::RootCertStore;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

#[allow(
    dead_code,
    reason = "these tests build their own servers, with a computed group"
)]
use crate::server as test_server;

/// A computed group whose kind `Toy` has two objects in every namespace.
struct Toys {
    /// Shows which server has answered. It appears in each toy's field `where`, and as a
    /// subresource in discovery.
    server_name: &'static str,
}

const COLUMN: Column = Column {
    name: "Name",
    kind: "string",
    format: "name",
    description: "",
    priority: 0,
};

#[async_trait]
impl ComputedApi for Toys {
    fn group(&self) -> &'static str {
        "toys.example"
    }

    fn versions(&self) -> &'static [&'static str] {
        &["v1"]
    }

    fn resources(&self, _: &str) -> Vec<ApiResource> {
        vec![ApiResource {
            name: format!("toys/{}", self.server_name).into(),
            singular_name: "",
            namespaced: true,
            kind: "Toy",
            verbs: &["get", "list"],
        }]
    }

    fn resources_are_fixed(&self) -> bool {
        false
    }

    async fn answer(&self, request: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError> {
        let toy = |name: &str| {
            let object = json!({"metadata": {"name": name, "namespace": request.namespace}, "where": self.server_name, "sub": request.subresource});
            Item::new(&object, vec![name.into()])
        };
        match request.name {
            // A request without a name is a list. `fields` refuses selectors on any other field.
            "" => {
                request.fields(&["metadata.name"])?;
                Ok(
                    ComputedResponse::list("ToyList", vec![toy("a")?, toy("b")?])
                        .with_columns(vec![COLUMN]),
                )
            }
            "a" | "b" | "*" => Ok(ComputedResponse::one("Toy", toy(request.name)?)),
            name => Err(ApiError::not_found_in("toys.example", "toys", name)),
        }
    }
}

/// Starts a leader on a loopback port, and a follower that forwards to it.
async fn leader_and_follower(stop: &CancellationToken) -> [Arc<ApiServer>; 2] {
    let (authority, store) = (test_server::authority(), Store::memory().await.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = authority.issue_server(&[], &[address.ip()]).unwrap();
    let serving = tls::server_config(&serving.cert_pem, &serving.key_pem).unwrap();
    let leader = server(&store, &authority, "leader", LeaderLocation::Here);
    let (api, stop) = (leader.clone(), stop.clone());
    caravel_host::spawn(async move { api.serve(listener, serving, stop).await });
    [
        leader,
        server(&store, &authority, "other", LeaderLocation::At(address)),
    ]
}

fn server(
    store: &Store,
    authority: &Arc<Authority>,
    name: &'static str,
    leader_location: LeaderLocation,
) -> Arc<ApiServer> {
    let mut config = test_server::config(store.clone(), authority.clone(), None);
    config.computed = vec![Arc::new(Toys { server_name: name })];
    config.leader = Leader {
        locate: Arc::new(move || leader_location),
        address: Arc::new(|_| None),
        tls: proxy_tls(authority),
    };
    ApiServer::new(config).unwrap()
}

fn proxy_tls(authority: &Authority) -> Arc<rustls::ClientConfig> {
    let issued = authority.issue_front_proxy_client().unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(authority.cluster_ca().der().clone()).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            certificate::parse_pem(&issued.cert_pem),
            PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap(),
        );
    Arc::new(config.unwrap())
}

const ANONYMOUS: &str = "";

/// Sends a request as `user`. Returns the body of a successful response, and the JSON array
/// `[status code, message]` for an error.
async fn send_as(
    api: &Arc<ApiServer>,
    user: &str,
    method: &str,
    path: &str,
    accept: &str,
) -> Value {
    let user = match user {
        "admin" => UserInfo::new(user, &["system:masters", "system:authenticated"]),
        ANONYMOUS => UserInfo::anonymous(),
        user => UserInfo::new(user, &["system:authenticated"]),
    };
    let request = Request::builder().method(method).uri(path);
    let request = request.header("accept", accept).extension(user);
    let response = api.handle(request.body(empty_body()).unwrap()).await;
    let code = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    match serde_json::from_slice::<Value>(&body) {
        Ok(mut status) if code != 200 => json!([code, status["message"].take()]),
        Ok(value) => value,
        Err(_) => json!([code, String::from_utf8_lossy(&body)]),
    }
}

const JSON: &str = "application/json";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
const AGGREGATED_DISCOVERY: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const ROOT: &str = "/apis/toys.example/v1";

/// The entry of `toys.example/v1` in aggregated discovery, in which that group comes last.
async fn discovered_toys_version(api: &Arc<ApiServer>) -> Value {
    let groups = send_as(api, "admin", "GET", "/apis", AGGREGATED_DISCOVERY).await;
    let toys_group = groups["items"].as_array().unwrap().last().unwrap();
    toys_group["versions"][0].clone()
}

#[tokio::test]
async fn a_follower_gives_the_same_responses_as_the_leader() {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    for api in leader_and_follower(&stop).await {
        let get = async |user, path: &str, accept| {
            send_as(&api, user, "GET", &format!("{ROOT}{path}"), accept).await
        };
        let list = get("admin", "/namespaces/n/toys", JSON).await;
        assert_eq!(list["kind"], "ToyList");
        assert_eq!(list["items"][1]["metadata"]["namespace"], "n");
        assert_eq!(list["items"][1]["where"], "leader");
        let one = get("admin", "/namespaces/n/toys/*/red?x=%2F", JSON).await;
        assert_eq!(
            one,
            json!({"kind": "Toy", "apiVersion": "toys.example/v1", "metadata": {"name": "*", "namespace": "n"}, "where": "leader", "sub": "red"})
        );
        let table = get("admin", "/toys", TABLE).await;
        assert_eq!(table["columnDefinitions"][0]["name"], "Name");
        assert_eq!(table["rows"][1]["cells"], json!(["b"]));
        assert_eq!(table["rows"][1]["object"]["kind"], "PartialObjectMetadata");
        for (user, method, path, expected) in [
            (
                "admin",
                "GET",
                "/namespaces/n/toys/x",
                json!([404, "toys.toys.example \"x\" not found"]),
            ),
            (
                "admin",
                "GET",
                "/toys?watch=1",
                json!([
                    405,
                    "watch is not supported on resources of kind \"toys.toys.example\""
                ]),
            ),
            (
                "admin",
                "POST",
                "/namespaces/n/toys",
                json!([
                    405,
                    "create is not supported on resources of kind \"toys.toys.example\""
                ]),
            ),
            (
                "admin",
                "GET",
                "/toys?fieldSelector=spec.x=1",
                json!([
                    400,
                    "\"spec.x\" is not a known field selector: only \"metadata.name\""
                ]),
            ),
            (
                "jane",
                "GET",
                "/toys",
                json!([
                    403,
                    "toys.toys.example is forbidden: User \"jane\" cannot list resource \"toys\" in API group \"toys.example\" at the cluster scope"
                ]),
            ),
            (
                ANONYMOUS,
                "GET",
                "/toys",
                json!([
                    403,
                    "toys.toys.example is forbidden: User \"system:anonymous\" cannot list resource \"toys\" in API group \"toys.example\" at the cluster scope"
                ]),
            ),
        ] {
            let got = send_as(&api, user, method, &format!("{ROOT}{path}"), JSON).await;
            assert_eq!(got, expected, "{user} {method} {path}");
        }
        let discovery = get("admin", "", JSON).await;
        assert_eq!(discovery["resources"][0]["name"], "toys/leader");
        let group_list = send_as(&api, "admin", "GET", "/apis", JSON).await;
        let groups = group_list["groups"].as_array().unwrap();
        assert!(groups.iter().any(|group| group["name"] == "toys.example"));
        let version = discovered_toys_version(&api).await;
        assert_eq!(version["freshness"], "Current");
        let toys = &version["resources"][0];
        assert_eq!(toys["subresources"][0]["subresource"], "leader");
    }
}

#[tokio::test]
async fn requests_get_503_without_a_reachable_leader() {
    let (authority, store) = (test_server::authority(), Store::memory().await.unwrap());
    // This listener stands for an unreachable leader: it closes every connection at once.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead_leader: SocketAddr = listener.local_addr().unwrap();
    caravel_host::spawn(async move { while listener.accept().await.is_ok() {} });
    for leader_location in [LeaderLocation::Nobody, LeaderLocation::At(dead_leader)] {
        let api = server(&store, &authority, "other", leader_location);
        let got = send_as(&api, "admin", "GET", &format!("{ROOT}/toys"), JSON).await;
        assert_eq!(got[0], 503, "{leader_location:?} {got}");
        assert_eq!(discovered_toys_version(&api).await["freshness"], "Stale");
    }
}

#[tokio::test]
async fn a_request_is_not_forwarded_twice() {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    let [_leader, follower] = leader_and_follower(&stop).await;
    for (is_forwarded, expected) in [(false, 200), (true, 503)] {
        let admin = UserInfo::new("admin", &["system:masters", "system:authenticated"]);
        let mut request = Request::get(format!("{ROOT}/toys")).extension(admin);
        if is_forwarded {
            // Another server sets this header when it forwards a request, believing that this
            // server is the leader.
            request = request.header("caravel-handed-over", "1");
        }
        let response = follower.handle(request.body(full_body("")).unwrap()).await;
        assert_eq!(response.status().as_u16(), expected);
    }
}

/// An add-on, such as metrics-server, may replace the built-in APIService of a computed group. The
/// result must not keep the built-in APIService's label. After a server-side apply, it must not
/// keep the built-in field manager either.
#[tokio::test]
async fn an_add_on_inherits_nothing_from_the_built_in_api_service() {
    const ALL: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
    let object = |label: &str, priority: i32, service: Value| {
        let object = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
            "metadata": {"name": "v1.toys.example", "labels": {label: "true"}},
            "spec": {"group": "toys.example", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": priority, "service": service}});
        object.to_string()
    };
    // Each patch is given as its type and the `versionPriority` that it sets.
    for patches in [&[("apply", 200)][..], &[("merge", 100), ("apply", 200)]] {
        let api = test_server::server(test_server::authority(), None).await;
        let built_in = object(caravel_registry::aggregation::MANAGED, 100, Value::Null);
        let path = format!("{ALL}?fieldManager=kube-apiserver");
        let (code, _) = crate::support::ask::as_admin(&api, "POST", &path, &built_in).await;
        assert_eq!(code, 201);
        for (patch_type, priority) in patches {
            let add_on = object("app", *priority, json!({"namespace": "a", "name": "b"}));
            let path = format!("{patch_type}:{ALL}/v1.toys.example?fieldManager=add-on");
            let (_, stored) = crate::support::ask::as_admin(&api, "PATCH", &path, &add_on).await;
            assert_eq!(
                stored["metadata"]["labels"],
                json!({"app": "true"}),
                "{stored}"
            );
            if *patch_type == "apply" {
                assert!(!stored.to_string().contains("kube-apiserver"), "{stored}");
            }
        }
    }
}
