//! Tests that requests appear in the server's metrics, with the names and labels of Kubernetes.
//!
//! The path prefix `yaml:` selects the content type.

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_apiserver::{Peer, empty_body};
use http_body_util::BodyExt as _;

const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {
    initContainers: [{name: i, image: i, resources: {requests: {cpu: 500m}}}],
    containers: [{name: c, image: i, resources: {limits: {cpu: 100m, memory: 1Mi}}}]}}";
const API_SERVICE: &str = "{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.a.example}, spec: {
    group: a.example, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: default, name: absent}}}";
/// Lines that the metrics must contain. `BYTES` stands for the total size of the two pod lists that
/// the test fetches.
const EXPECTED: &str = r#"aggregator_unavailable_apiservice{name="v1.a.example"} 1
apiserver_admission_controller_admission_duration_seconds_count{name="NamespaceLifecycle",operation="CREATE",rejected="true",type="admit"} 1
apiserver_admission_step_admission_duration_seconds_count{operation="CREATE",rejected="false",type="validate"} 4
apiserver_client_certificate_expiration_seconds_bucket{le="31104000"} 0
apiserver_client_certificate_expiration_seconds_count 2
apiserver_request_terminations_total{code="503",component="aggregator",group="",resource="",scope="",subresource="",verb="LIST",version=""} 1
apiserver_request_terminations_total{code="504",component="apiserver",group="",resource="pods",scope="resource",subresource="",verb="GET",version="v1"} 1
apiserver_requested_deprecated_apis{group="extensions",removed_release="1.22",resource="ingresses",subresource="",version="v1beta1"} 1
apiserver_response_sizes_sum{component="apiserver",group="",resource="pods",scope="cluster",subresource="",verb="LIST",version="v1"} BYTES
kubernetes_healthchecks_total{name="ping",status="success",type="livez"} 1
kube_pod_resource_request{namespace="default",pod="p",node="",scheduler="default-scheduler",priority="0",resource="cpu",unit="cores"} 0.5
kube_pod_resource_limit{namespace="default",pod="p",node="",scheduler="default-scheduler",priority="0",resource="memory",unit="bytes"} 1048576"#;

#[tokio::test]
async fn requests_are_counted_under_the_metric_names_of_kubernetes() {
    let authority = authority();
    let api = with_default_namespace(server(authority.clone(), None).await).await;
    #[rustfmt::skip] // a table
    let requests = [
        ("POST", "yaml:/api/v1/namespaces/default/pods", POD, 201),
        ("POST", "yaml:/api/v1/namespaces/absent/pods", POD, 404),
        ("POST", "yaml:/apis/apiregistration.k8s.io/v1/apiservices", API_SERVICE, 201),
        ("GET", "/apis/a.example/v1/things", "", 503),
        ("GET", "/api/v1/namespaces/default/pods/p?resourceVersion=9999&timeout=1ms", "", 504),
        ("GET", "/apis/extensions/v1beta1/ingresses", "", 200),
        ("GET", "/livez", "", 200),
    ];
    for (method, path, body, code) in requests {
        assert_eq!(as_admin(&api, method, path, body).await.0, code, "{path}");
    }
    // List the pods twice with a client certificate, for the metrics of certificate expiry and
    // response size.
    let chain = caravel_auth::certificate::parse_pem(&authority.issue_admin().unwrap().cert_pem);
    let peer = Peer::new(None, chain);
    let mut bytes = 0;
    for _ in 0..2 {
        let request = http::Request::get("/api/v1/pods").extension(peer.clone());
        let response = api.handle(request.body(empty_body()).unwrap()).await;
        bytes += response.collect().await.unwrap().to_bytes().len();
    }
    let mut text = String::new();
    for path in ["/metrics", "/metrics/slis", "/metrics/resources"] {
        text += as_admin(&api, "GET", path, "").await.1.as_str().unwrap();
    }
    let expected = EXPECTED.replace("BYTES", &bytes.to_string());
    let missing = expected
        .lines()
        .filter(|line| !text.lines().any(|found| found == *line));
    assert_eq!(Vec::from_iter(missing), [""; 0]);
}
