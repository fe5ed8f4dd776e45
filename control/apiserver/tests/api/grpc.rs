//! Tests that the gRPC service `Objects` behaves like the HTTP API. The tests use the generated
//! gRPC client.

use crate::server as test_server;
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_api::kinds::KINDS;
use caravel_apiserver::{ApiServer, Body, BoxError};
use caravel_auth::{UserInfo, tls};
use caravel_rpc::cluster::v1::exec_request::Input;
use caravel_rpc::cluster::v1::objects_client::ObjectsClient;
use caravel_rpc::cluster::v1::*;
use caravel_rpc::details::{self, BadRequest, ErrorInfo};
use caravel_store::Store;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use prost::Message;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tower::util::BoxCloneService;

type Client =
    ObjectsClient<BoxCloneService<Request<tonic::body::Body>, Response<Body>, Infallible>>;

/// The subresources that `docs/status.md` lists as served only over HTTP.
const ONLY_HTTP: [&str; 3] = ["attach", "portforward", "proxy"];

async fn server() -> Arc<ApiServer> {
    let mut config = test_server::config(
        Store::memory().await.unwrap(),
        test_server::authority(),
        None,
    );
    config.grpc = Some(tonic::service::Routes::default());
    with_default_namespace(ApiServer::new(config).unwrap()).await
}

/// Shuts the server down, by serving with a shutdown token that is already cancelled.
async fn shut_down(api: &Arc<ApiServer>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().ip();
    let serving = test_server::authority()
        .issue_server(&[], &[address])
        .unwrap();
    let serving = tls::server_config(&serving.cert_pem, &serving.key_pem).unwrap();
    let stop = CancellationToken::new();
    stop.cancel();
    api.serve(listener, serving, stop).await.unwrap();
}

fn client(api: &Arc<ApiServer>, groups: &[&str]) -> Client {
    let (api, user) = (api.clone(), UserInfo::new("tool", groups));
    let service = tower::service_fn(move |mut request: Request<tonic::body::Body>| {
        let api = api.clone();
        request.extensions_mut().insert(user.clone());
        let request = request.map(|body| body.map_err(BoxError::from).boxed_unsync());
        async move { Ok::<_, Infallible>(api.handle(request).await) }
    });
    ObjectsClient::new(BoxCloneService::new(service))
}

fn admin(api: &Arc<ApiServer>) -> Client {
    client(api, &["system:masters"])
}

fn core(plural: &str) -> Option<Resource> {
    Some(Resource {
        group: String::new(),
        version: "v1".into(),
        resource: plural.into(),
    })
}

fn create_request(plural: &str, object: &Value) -> CreateObjectRequest {
    CreateObjectRequest {
        resource: core(plural),
        namespace: "default".into(),
        object: object.to_string().into(),
        ..Default::default()
    }
}

/// Decodes the error detail of the type `name` from a gRPC status.
fn detail<T: Message + Default>(status: &Status, name: &str) -> T {
    let sent = details::Status::decode(status.details()).unwrap();
    let found = sent.details.iter().find(|any| any.type_url.ends_with(name));
    T::decode(&found.unwrap().value[..]).unwrap()
}

/// Makes the gRPC call that corresponds to a Kubernetes verb, on the object named `x` or on its
/// collection.
async fn call(
    client: &mut Client,
    (resource, namespace, subresource): (&Resource, &str, &str),
    verb: &str,
) -> Result<(), Status> {
    let (name, namespace) = ("x".to_owned(), namespace.to_owned());
    macro_rules! send {
        ($method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
            let request = $request {
                resource: Some(resource.clone()),
                namespace,
                $($field: $value,)*
                ..Default::default()
            };
            client.$method(request).await.map(drop)
        }};
    }
    let subresource_name = subresource.to_owned();
    match (verb, subresource) {
        ("get", "log") => {
            let request = StreamPodLogsRequest {
                namespace,
                name,
                ..Default::default()
            };
            client.stream_pod_logs(request).await.map(drop)
        }
        ("create", "exec") => {
            let start = ExecStart {
                namespace,
                name,
                command: vec!["true".into()],
                ..Default::default()
            };
            let input = Some(Input::Start(start));
            let requests = futures::stream::iter([ExecRequest { input }]);
            client.exec(requests).await.map(drop)
        }
        ("list", "") => send!(list_objects, ListObjectsRequest {}),
        ("watch", "") => send!(watch_objects, WatchObjectsRequest {}),
        ("create", "") => send!(create_object, CreateObjectRequest {}),
        ("delete", "") => send!(delete_object, DeleteObjectRequest { name: name }),
        ("deletecollection", "") => send!(delete_collection, DeleteCollectionRequest {}),
        ("get", _) => send!(
            get_object,
            GetObjectRequest {
                name: name,
                subresource: subresource_name
            }
        ),
        ("create", _) => send!(
            create_object,
            CreateObjectRequest {
                name: name,
                subresource: subresource_name
            }
        ),
        ("update", _) => send!(
            update_object,
            UpdateObjectRequest {
                name: name,
                subresource: subresource_name
            }
        ),
        ("patch", _) => send!(
            patch_object,
            PatchObjectRequest {
                name: name,
                subresource: subresource_name,
                patch_type: PatchType::Merge.into()
            }
        ),
        _ => panic!("no call has the verb {verb} on the subresource {subresource:?}"),
    }
}

/// Every call is made by a user without permissions. The 403 names the verb and the resource that
/// the server tried to authorize, which shows that the call became the right HTTP request.
#[tokio::test]
async fn every_verb_of_every_kind_has_a_grpc_call() {
    let api = server().await;
    let mut unprivileged = client(&api, &[]);
    for kind in KINDS {
        let resource = Resource {
            group: kind.group.to_string(),
            version: kind.version.to_string(),
            resource: kind.plural.to_string(),
        };
        let namespace = if kind.is_namespaced() { "default" } else { "" };
        let subresources = kind
            .subresources
            .iter()
            .map(|subresource| (subresource.name, subresource.verbs));
        let subresources = subresources.filter(|(subresource, _)| !ONLY_HTTP.contains(subresource));
        for (subresource, verbs) in subresources.chain([("", kind.verbs)]) {
            // Over HTTP, a GET of `exec` starts the same session as a POST. gRPC has one call for
            // both.
            let verbs = verbs
                .iter()
                .filter(|verb| (subresource, **verb) != ("exec", "get"));
            for verb in verbs {
                let outcome =
                    call(&mut unprivileged, (&resource, namespace, subresource), verb).await;
                let refusal = outcome.unwrap_err();
                let path = format!("{}/{subresource}", resource.resource);
                let expected = format!(
                    "cannot {verb} resource {:?} in API group {:?}",
                    path.trim_end_matches('/'),
                    resource.group
                );
                assert!(
                    refusal.message().contains(&expected),
                    "{expected}: {refusal}"
                );
            }
        }
    }
}

#[tokio::test]
async fn discovery_lists_resources_and_their_subresources() {
    let api = server().await;
    let all = admin(&api).discover(DiscoverRequest::default()).await;
    let all = all.unwrap().into_inner().resources;
    let pods = all.iter().find(|found| found.resource == core("pods"));
    let pods = pods.unwrap();
    assert!(pods.namespaced && pods.preferred && pods.verbs.contains(&"watch".to_owned()));
    let eviction = pods
        .subresources
        .iter()
        .find(|subresource| subresource.name == "eviction");
    assert_eq!(eviction.unwrap().api_version, "policy/v1");
    let group = Some("apps".to_owned());
    let apps = admin(&api).discover(DiscoverRequest { group }).await;
    let apps = apps.unwrap().into_inner().resources;
    assert!(apps.iter().any(|found| found.kind == "Deployment"));
    assert!(apps.iter().all(|found| found.kind != "Pod"));
}

#[tokio::test]
async fn a_deprecation_warning_is_reported_once_on_success_and_on_failure() {
    let api = server().await;
    let mut client = admin(&api);
    let endpoints = || create_request("endpoints", &json!({"metadata": {"name": "a"}}));
    let created = client.create_object(endpoints()).await.unwrap();
    assert_eq!(created.get_ref().warnings.len(), 1);
    let refused = client.create_object(endpoints()).await.unwrap_err();
    let info: ErrorInfo = detail(&refused, "ErrorInfo");
    assert_eq!(info.metadata["warnings"], created.get_ref().warnings[0]);
}

#[tokio::test]
async fn a_write_reports_its_warnings_reason_and_causes() {
    let api = server().await;
    let mut client = admin(&api);
    let map = json!({"metadata": {"name": "a"}, "typo": 1});
    let created = client
        .create_object(create_request("configmaps", &map))
        .await;
    let created = created.unwrap();
    // A warning is sent both in the response's metadata and in its message.
    let warning = created.metadata().get_bin("warning-bin").unwrap();
    assert_eq!(warning.to_bytes().unwrap(), r#"unknown field "typo""#);
    assert!(created.get_ref().created);
    assert_eq!(created.get_ref().warnings, [r#"unknown field "typo""#]);

    let again = client
        .create_object(create_request("configmaps", &map))
        .await;
    assert_eq!(again.unwrap_err().code(), Code::AlreadyExists);

    let keys = (0..400).map(|number| (format!("bad key {number}"), json!("")));
    let map = json!({"metadata": {"name": "b"}, "data": serde_json::Map::from_iter(keys)});
    let invalid = client
        .create_object(create_request("configmaps", &map))
        .await;
    let invalid = invalid.unwrap_err();
    assert_eq!(invalid.code(), Code::InvalidArgument);
    let info: ErrorInfo = detail(&invalid, "ErrorInfo");
    assert_eq!(info.reason, "Invalid");
    assert!(info.metadata.contains_key("omittedCauses"));
    let causes = detail::<BadRequest>(&invalid, "BadRequest").field_violations;
    assert_eq!(causes[0].field, "data[bad key 0]");
}

#[tokio::test]
async fn a_collection_is_paged_and_deleted() {
    let api = server().await;
    let mut client = admin(&api);
    for group in ["a", "a", "b"] {
        let map = json!({"metadata": {"generateName": "m-", "labels": {"group": group}}});
        let created = client
            .create_object(create_request("configmaps", &map))
            .await;
        created.unwrap();
    }
    let mut list = ListObjectsRequest {
        resource: core("configmaps"),
        limit: 2,
        ..Default::default()
    };
    let first = client
        .list_objects(list.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first.remaining_item_count, Some(1));
    // The response has the token under two field names.
    assert_eq!(first.continue_token, first.r#continue);
    list.continue_token = first.continue_token;
    let last = client.list_objects(list).await.unwrap().into_inner();
    assert_eq!((last.objects.len(), &*last.continue_token), (1, ""));

    for (dry_run, left) in [(true, 3), (false, 1)] {
        let request = DeleteCollectionRequest {
            resource: core("configmaps"),
            namespace: "default".into(),
            label_selector: "group=a".into(),
            dry_run,
            ..Default::default()
        };
        let deleted = client
            .delete_collection(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!((deleted.count, deleted.objects.len()), (2, 2));
        let (_, maps) = as_admin(&api, "GET", "/api/v1/configmaps", "").await;
        assert_eq!(maps["items"].as_array().unwrap().len(), left);
    }
}

#[tokio::test]
async fn a_large_deleted_collection_is_counted_but_returned_only_in_part() {
    let api = server().await;
    let mut client = admin(&api);
    for index in 0..5 {
        let map =
            json!({"metadata": {"name": format!("m{index}")}, "data": {"a": "x".repeat(900_000)}});
        client
            .create_object(create_request("configmaps", &map))
            .await
            .unwrap();
    }
    let request = DeleteCollectionRequest {
        resource: core("configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let deleted = client
        .delete_collection(request)
        .await
        .unwrap()
        .into_inner();
    // All five are deleted, but only three fit into the response.
    assert_eq!((deleted.count, deleted.objects.len()), (5, 3));
}

#[tokio::test]
async fn a_watch_marks_its_initial_events_and_says_why_it_ended() {
    let api = server().await;
    let mut client = admin(&api);
    let map = |name: &str| create_request("configmaps", &json!({"metadata": {"name": name}}));
    client.create_object(map("a")).await.unwrap();
    let mut request = WatchObjectsRequest {
        resource: core("configmaps"),
        send_initial_events: true,
        ..Default::default()
    };
    let watch = client.watch_objects(request.clone()).await;
    let mut watch = watch.unwrap().into_inner();
    let initial = watch.message().await.unwrap().unwrap();
    assert_eq!(
        (&*initial.r#type, &*initial.resource_version),
        ("ADDED", "")
    );
    let bookmark = watch.message().await.unwrap().unwrap();
    assert!(bookmark.initial_events_end);

    client.create_object(map("b")).await.unwrap();
    request.send_initial_events = false;
    request.resource_version = bookmark.resource_version;
    let mut resumed = client.watch_objects(request).await.unwrap().into_inner();
    let added = resumed.message().await.unwrap().unwrap();
    let object: Value = serde_json::from_slice(&added.object).unwrap();
    assert_eq!(object["metadata"]["name"], "b");
    assert_eq!(
        object["metadata"]["resourceVersion"],
        added.resource_version
    );

    shut_down(&api).await;
    let end = resumed.message().await.unwrap_err();
    assert_eq!(end.code(), Code::Unavailable);
    let info: ErrorInfo = detail(&end, "ErrorInfo");
    assert_eq!(info.reason, "ServerStopping");
}
