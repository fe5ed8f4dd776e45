//! Tests the revocation of a machine's credentials: its node's certificates, and its pods' tokens.
//!
//! Each credential carries the UID of its machine, which is empty at first. Revoking a node stores
//! a record with a new UID. From then on, only credentials with that UID are valid. The next
//! machine that joins under the node's name gets that UID.

use crate::reading::node_feed::server_with_feeds;
use crate::support::ask::{as_admin, with_default_namespace};
use crate::support::served::{ListeningServer, listen};
use caravel_api::{Encoded, Key, Kind as _};
use caravel_apiserver::empty_body;
use caravel_auth::certificate::{NotBefore, signing_request};
use caravel_auth::revocation::{self, Machine};
use caravel_auth::user::{DNS_SERVER, INGRESS_PROXY};
use caravel_auth::{Issued, UserInfo};
use caravel_store::{Change, Expect, Txn};
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Handle;

/// The UID of a machine whose node has never been revoked.
const FIRST_UID: &str = "";
const WATCH: &str = "/api/v1/services?watch=true";
const WEBSOCKET: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

enum Credential {
    Certificate(Issued),
    Token(String),
}

async fn put(server: &ListeningServer, key: Key, object: Value) {
    let change = Change::Put {
        key,
        expect: Expect::Any,
        object: Encoded::new(object.to_string()).unwrap(),
    };
    server
        .api
        .store()
        .commit(Txn::new().with(change))
        .await
        .unwrap();
}

/// Revokes the node `a`. `uid` is the UID of its next machine.
async fn revoke(server: &ListeningServer, uid: &str) {
    let record = json!({"metadata": {"name": "a", "uid": uid}});
    put(server, revocation::key("a"), record).await;
}

/// Starts a server on which every user may do everything. The node `a` has a pod named `a`, and the
/// node `b` a pod named `b`.
async fn start() -> ListeningServer {
    let authority = crate::server::authority();
    let api = server_with_feeds(authority.clone(), Default::default()).await;
    let server = listen(api, authority, &Handle::current()).await;
    with_default_namespace(server.api.clone()).await;
    let rules = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}, {"verbs": ["*"], "nonResourceURLs": ["*"]}]);
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "all"},
        "subjects": [{"kind": "Group", "name": "system:authenticated"}],
    });
    let pod =
        |node| json!({"spec": {"nodeName": node, "serviceAccountName": "app", "containers": []}});
    let class = json!({"spec": {"controller": "caravel.io/ingress"}});
    for (path, mut object) in [
        (
            "rbac.authorization.k8s.io/clusterroles/all",
            json!({"rules": rules}),
        ),
        ("rbac.authorization.k8s.io/clusterrolebindings/all", binding),
        ("networking.k8s.io/ingressclasses/caravel", class),
        ("core/serviceaccounts/default/app", json!({})),
        ("core/pods/default/a", pod("a")),
        ("core/pods/default/b", pod("b")),
    ] {
        object["metadata"] = json!({"name": path.rsplit('/').next(), "uid": path});
        if path.starts_with("core") {
            object["metadata"]["namespace"] = "default".into();
        }
        put(&server, Key::from(format!("/registry/{path}")), object).await;
    }
    server
}

async fn token(server: &ListeningServer, pod: &str) -> String {
    let request =
        json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod}}});
    let path = "/api/v1/namespaces/default/serviceaccounts/app/token";
    let (code, response) = as_admin(&server.api, "POST", path, &request.to_string()).await;
    assert_eq!(code, 201, "{response}");
    response["status"]["token"].as_str().unwrap().to_owned()
}

/// Every kind of credential that a machine has: a pod's token, the node's client certificate, and
/// the certificates of its DNS server and its Ingress proxy.
async fn credentials(server: &ListeningServer, node: &str, uid: &str) -> Vec<Credential> {
    let machine = Machine {
        node: node.into(),
        uid: uid.into(),
    };
    let (key, csr) = signing_request(node).unwrap();
    let authority = &server.authority;
    let mut all = vec![Credential::Token(token(server, node).await)];
    for certificate in [
        authority.sign_node_client(&machine, &csr, NotBefore::Epoch),
        authority.sign_node_service(DNS_SERVER, &machine, &csr),
        authority.sign_node_service(INGRESS_PROXY, &machine, &csr),
    ] {
        all.push(Credential::Certificate(Issued {
            cert_pem: certificate.unwrap(),
            key_pem: key.clone(),
        }));
    }
    all
}

/// Sends a GET over a new connection. Returns the status code, and the stream with the rest of the
/// response.
async fn get(
    server: &ListeningServer,
    credential: &Credential,
    path: &str,
    headers: &str,
) -> (String, impl AsyncRead + Unpin + use<>) {
    let (certificate, bearer) = match credential {
        Credential::Certificate(issued) => (Some(issued.clone()), String::new()),
        Credential::Token(token) => (None, format!("Authorization: Bearer {token}\r\n")),
    };
    let mut stream = server.connect_as(certificate, b"http/1.1").await;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{bearer}{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut line = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut line).await.unwrap();
    let code = &line["HTTP/1.1 ".len()..];
    (String::from_utf8_lossy(code).into_owned(), stream)
}

#[tokio::test]
async fn only_credentials_issued_since_the_last_revocation_are_valid() {
    let server = start().await;
    let other = credentials(&server, "b", FIRST_UID).await;
    let first = credentials(&server, "a", FIRST_UID).await;
    revoke(&server, "second").await;
    let second = credentials(&server, "a", "second").await;
    revoke(&server, "third").await;
    let third = credentials(&server, "a", "third").await;
    for (machine, expected) in [
        (other, "200"),
        (first, "401"),
        (second, "401"),
        (third, "200"),
    ] {
        for credential in machine {
            assert_eq!(get(&server, &credential, WATCH, "").await.0, expected);
            if let Credential::Token(token) = credential {
                let path = "/apis/authentication.k8s.io/v1/tokenreviews";
                let review = json!({"spec": {"token": token}}).to_string();
                let (_, review) = as_admin(&server.api, "POST", path, &review).await;
                assert_eq!(review["status"]["authenticated"] == true, expected == "200");
            }
        }
    }
}

#[tokio::test]
async fn a_revocation_aborts_open_requests() {
    let server = start().await;
    let mut open = Vec::new();
    for credential in credentials(&server, "a", FIRST_UID).await {
        for (path, headers, expected) in [
            (WATCH, "", "200"),
            (WATCH, WEBSOCKET, "101"),
            (WATCH, "Impersonate-User: jane\r\n", "200"),
            // These two are Caravel's own streaming endpoints for nodes.
            (caravel_pod::policy_feed::PATH, "", "200"),
            (caravel_feed::PATH, "", "200"),
        ] {
            let (status, stream) = get(&server, &credential, path, headers).await;
            assert_eq!(status, expected, "{path} {headers}");
            open.push((path, headers, stream));
        }
    }
    revoke(&server, "second").await;
    for (path, headers, mut stream) in open {
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(Duration::from_secs(60), stream.read_to_end(&mut rest));
        assert!(closed.await.is_ok(), "{path} {headers}");
    }
}

#[tokio::test]
async fn a_revoked_machine_cannot_register_and_only_a_registered_node_gets_tls_keys() {
    let server = start().await;
    revoke(&server, "second").await;
    // An in-process write skips authentication, like a request that was authenticated just before
    // the machine was revoked.
    let register = async |name: &str| {
        let client = server.api.internal(UserInfo::node(name), None);
        let node = json!({"metadata": {"name": name}});
        let created = Box::pin(client.create(Node::resource_type(), "", node)).await;
        created.err().map(|error| error.code)
    };
    // The node `b` requests the TLS keys of Ingresses.
    let request_tls_keys = async || {
        let request = http::Request::get(caravel_ingress_rules::feed::PATH);
        let request = request.extension(UserInfo::node("b")).body(empty_body());
        server.api.handle(request.unwrap()).await.status()
    };
    assert_eq!(register("a").await, Some(403));
    assert_eq!(request_tls_keys().await, 403);
    assert_eq!(register("b").await, None);
    assert_eq!(request_tls_keys().await, 200);
}
