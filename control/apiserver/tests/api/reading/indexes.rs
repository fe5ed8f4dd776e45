//! Tests that lists, watches and authorization, which use the store's indexes, give the same
//! results as a plain filter, and do not read unrelated objects.
//!
//! The last tests cover two *feeds*, which are streams that nodes read instead of watches. The
//! policy feed carries NetworkPolicies and the pod data to enforce them, and the certificate feed
//! carries the TLS keys of Ingresses.

use crate::reading::node_feed::server_with_feeds;
use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};
use caravel_api::selector::{Selector, parse_fields};
use caravel_api::{Encoded, Key};
use caravel_apiserver::{ApiServer, Body, empty_body};
use caravel_auth::UserInfo;
use caravel_store::{Change, Expect, Txn, visits};
use http_body_util::BodyExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PODS: &str = "core/pods";

async fn start() -> Arc<ApiServer> {
    with_default_namespace(server(authority(), None).await).await
}

fn name_of(object: &Value) -> String {
    let name = object["metadata"]["name"].as_str().unwrap();
    match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("{namespace}/{name}"),
        None => name.to_owned(),
    }
}

/// Builds a write of `object` to the store. `kind` is `GROUP/PLURAL`.
pub fn put(kind: &str, object: &Value) -> Change {
    Change::Put {
        key: Key::from(format!("/registry/{kind}/{}", name_of(object))),
        expect: Expect::Any,
        object: Encoded::new(object.to_string()).unwrap(),
    }
}

/// Writes directly to the store. Admission is slow, and would refuse most of these changes.
pub async fn commit(api: &ApiServer, changes: Vec<Change>) {
    for batch in changes.chunks(50) {
        let txn = Txn::new().with_all(batch.iter().cloned());
        api.store().commit(txn).await.unwrap();
    }
}

fn pod(namespace: &str, name: &str, node: &str, app: &str, phase: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": app}},
        "spec": {"nodeName": node, "containers": [], "imagePullSecrets": [{"name": name}]},
        "status": {"phase": phase},
    })
}

pub async fn get(api: &Arc<ApiServer>, user: &UserInfo, path: &str) -> http::Response<Body> {
    let request = http::Request::get(path).extension(user.clone());
    api.handle(request.body(empty_body()).unwrap()).await
}

fn admin() -> UserInfo {
    UserInfo::new("admin", &["system:masters"])
}

fn node(name: &str) -> UserInfo {
    UserInfo::new(format!("system:node:{name}"), &["system:nodes"])
}

/// The JSON lines that can be read from a stream now. The clock is paused, so the timeout expires
/// only when every task is idle.
async fn lines(body: &mut Body) -> Vec<Value> {
    let mut text = Vec::new();
    while let Ok(Some(frame)) = tokio::time::timeout(Duration::from_millis(1), body.frame()).await {
        text.extend(frame.unwrap().into_data().unwrap());
    }
    let values = serde_json::Deserializer::from_slice(&text).into_iter();
    values.map(Result::unwrap).collect()
}

/// A request for pods. `path` builds its URL for the server. `matches` and `filter` are the plain
/// filter, which evaluates the same request without an index.
#[derive(Debug)]
struct Query {
    namespace: &'static str,
    labels: String,
    fields: String,
}

impl Query {
    fn random(random: &mut StdRng) -> Self {
        // Picks up to two of the requirements, and joins them into a selector.
        let mut random_selector = |choices: &[&str]| {
            let count = *[0, 1, 1, 2].choose(random).unwrap();
            Vec::from_iter(choices.sample(random, count).copied()).join(",")
        };
        Query {
            labels: random_selector(&[
                "app=a",
                "app in (a,b)",
                "app!=c",
                "tier=x",
                "tier",
                "!tier",
                "tier notin (y)",
            ]),
            fields: random_selector(&[
                "spec.nodeName=n1",
                "spec.nodeName=",
                "spec.nodeName!=n2",
                "metadata.name=p3",
                "metadata.name!=p4",
                "metadata.namespace=one",
                "status.phase=Running",
                "status.phase!=Failed",
                "spec.restartPolicy=",
            ]),
            namespace: ["", "", "one", "one-more"].choose(random).unwrap(),
        }
    }

    fn path(&self) -> String {
        let scope = match self.namespace {
            "" => String::new(),
            namespace => format!("/namespaces/{namespace}"),
        };
        let labels = self.labels.replace(' ', "%20");
        format!(
            "/api/v1{scope}/pods?labelSelector={labels}&fieldSelector={}",
            self.fields
        )
    }

    fn matches(&self, pod: &Value) -> bool {
        let labels = serde_json::from_value(pod["metadata"]["labels"].clone()).unwrap();
        let fields_hold = parse_fields(&self.fields).unwrap().iter().all(|field| {
            let value = field.path.split('.').fold(pod, |value, name| &value[name]);
            (value.as_str().unwrap_or_default() == field.value) == field.equal
        });
        (self.namespace.is_empty() || pod["metadata"]["namespace"] == self.namespace)
            && Selector::parse(&self.labels).unwrap().matches(&labels)
            && fields_hold
    }

    fn filter(&self, pods: &BTreeMap<String, Value>) -> Vec<String> {
        pods.values()
            .filter(|pod| self.matches(pod))
            .map(name_of)
            .collect()
    }
}

fn random_pod(random: &mut StdRng) -> Value {
    let name = format!("p{}", random.random_range(0..120));
    let mut pick = |choices: &[&'static str]| *choices.choose(random).unwrap();
    let mut pod = pod(
        pick(&["one", "one-more"]),
        &name,
        pick(&["", "n1", "n2"]),
        pick(&["a", "b", "c"]),
        pick(&["Pending", "Running", "Failed"]),
    );
    let tier = pick(&["", "x", "y"]);
    if !tier.is_empty() {
        pod["metadata"]["labels"]["tier"] = tier.into();
    }
    pod
}

/// Lists in pages, and returns the names from all of them. The changes in `between` are committed
/// after each page, and later pages must not show them.
async fn paged(
    api: &Arc<ApiServer>,
    query: &Query,
    limit: usize,
    between: &[Change],
) -> Vec<String> {
    let mut names = Vec::new();
    // The total number of items that each page's `remainingItemCount` implies.
    let mut implied_totals = Vec::new();
    let mut token = String::new();
    loop {
        let path = format!("{}&limit={limit}&continue={token}", query.path());
        let (code, page) = as_admin(api, "GET", &path, "").await;
        assert_eq!(code, 200, "{path}: {page}");
        let items = page["items"].as_array().unwrap();
        assert!(items.len() <= limit);
        names.extend(items.iter().map(name_of));
        let left = page["metadata"]["remainingItemCount"].as_u64();
        implied_totals.extend(left.map(|left| left as usize + names.len()));
        let Some(next) = page["metadata"]["continue"].as_str() else {
            assert!(
                implied_totals.iter().all(|total| *total == names.len()),
                "{implied_totals:?}"
            );
            return names;
        };
        token = next.to_owned();
        commit(api, between.to_vec()).await;
    }
}

fn deletion(pod: &Value) -> Change {
    let key = put(PODS, pod).key().clone();
    Change::Delete {
        key,
        expect: Expect::Any,
    }
}

struct Watch {
    query: Query,
    body: Body,
    /// The type and the pod's name of each event that `body` must deliver.
    expected: Vec<(&'static str, String)>,
}

#[tokio::test(start_paused = true)]
async fn lists_and_watches_agree_with_the_plain_filter() {
    for seed in 0..4 {
        let random = &mut StdRng::seed_from_u64(seed);
        let api = start().await;
        // `pods` is the test's own copy of the stored pods. There are so many that the server
        // uses its indexes instead of scanning.
        let first = (0..350).map(|_| random_pod(random));
        let mut pods: BTreeMap<_, _> = first.map(|pod| (name_of(&pod), pod)).collect();
        commit(&api, pods.values().map(|pod| put(PODS, pod)).collect()).await;
        let everything = Query {
            namespace: "",
            labels: String::new(),
            fields: String::new(),
        };
        // Open a watch for each query.
        let mut watches = Vec::new();
        for query in (0..25).map(|_| Query::random(random)).chain([everything]) {
            let body = get(&api, &admin(), &format!("{}&watch=1", query.path()))
                .await
                .into_body();
            let initial = query.filter(&pods).into_iter().map(|name| ("ADDED", name));
            let expected = Vec::from_iter(initial);
            watches.push(Watch {
                query,
                body,
                expected,
            });
        }
        // Make random changes. A watch's expected event depends on whether the pod matched its
        // query before and after the change.
        for _ in 0..60 {
            let pod = random_pod(random);
            let name = name_of(&pod);
            let (change, old) = if random.random_bool(0.2) {
                (deletion(&pod), pods.remove(&name))
            } else {
                (put(PODS, &pod), pods.insert(name.clone(), pod))
            };
            commit(&api, vec![change]).await;
            for Watch {
                query, expected, ..
            } in &mut watches
            {
                let before = old.as_ref().is_some_and(|pod| query.matches(pod));
                let after = pods.get(&name).is_some_and(|pod| query.matches(pod));
                match (before, after) {
                    (false, false) => {}
                    (false, true) => expected.push(("ADDED", name.clone())),
                    (true, true) => expected.push(("MODIFIED", name.clone())),
                    (true, false) => expected.push(("DELETED", name.clone())),
                }
            }
        }
        // Each watch must have delivered exactly its expected events, in order.
        for Watch {
            query,
            body,
            expected,
        } in &mut watches
        {
            let events = lines(body).await;
            let seen = events
                .iter()
                .map(|event| (event["type"].as_str().unwrap(), name_of(&event["object"])));
            assert_eq!(Vec::from_iter(seen), *expected, "seed {seed}: {query:?}");
        }
        // Finally, list each query in pages. The pod `late` is created during each list, and would
        // sort into its last page.
        let late = pod("one-more", "zz", "n1", "a", "Running");
        for Watch { query, .. } in &watches {
            let names = paged(&api, query, random.random_range(5..60), &[put(PODS, &late)]).await;
            assert_eq!(names, query.filter(&pods), "seed {seed}: {query:?}");
            commit(&api, vec![deletion(&late)]).await;
        }
    }
}

/// Binds `subject` to the role `reader`, in `namespace` or else in the whole cluster.
fn binding(namespace: Option<&str>, name: &str, subject: Value) -> Change {
    let (kind, plural) = match namespace {
        Some(_) => ("RoleBinding", "rolebindings"),
        None => ("ClusterRoleBinding", "clusterrolebindings"),
    };
    let mut binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "subjects": [subject],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "reader"},
    });
    if let Some(namespace) = namespace {
        binding["metadata"]["namespace"] = namespace.into();
    }
    put(&format!("rbac.authorization.k8s.io/{plural}"), &binding)
}

/// Returns how many store entries and index positions each request reads, by request path.
/// `unrelated` is the number of pods, and of bindings of each kind, that no request concerns.
async fn visited(unrelated: usize) -> BTreeMap<String, u64> {
    let api = start().await;
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "reader"},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]});
    // The requests concern only these objects. The group `team` and the service account `robot` may
    // get pods. The node `mine` runs two pods, and each pod uses a Secret of its own name.
    let my_pod = |name: &str| pod("default", name, "mine", "mine", "Failed");
    let unscheduled_pod = pod("other", "z", "", "other", "Pending");
    let mut changes = vec![
        put("rbac.authorization.k8s.io/clusterroles", &role),
        binding(None, "z", json!({"kind": "Group", "name": "team"})),
        binding(
            Some("default"),
            "z",
            json!({"kind": "ServiceAccount", "name": "robot"}),
        ),
        put(PODS, &my_pod("a")),
        put(PODS, &my_pod("z")),
        put(PODS, &unscheduled_pod),
    ];
    for number in 0..unrelated {
        let name = format!("p{number}");
        changes.push(put(PODS, &pod("default", &name, &name, &name, "Running")));
        for namespace in [None, Some("default")] {
            changes.push(binding(
                namespace,
                &name,
                json!({"kind": "User", "name": name}),
            ));
        }
    }
    commit(&api, changes).await;
    let selectors = [
        "fieldSelector=spec.nodeName=mine",
        "fieldSelector=spec.nodeName=",
        "fieldSelector=metadata.name=z",
        "fieldSelector=metadata.namespace=other",
        "fieldSelector=status.phase=Failed",
        "labelSelector=app=mine",
    ];
    // Each request has a user, a path and the expected status. `?node` only makes a path unique in
    // `counts`. The 404 means that the node was authorized, but the Secret does not exist.
    let mut requests = vec![
        (
            UserInfo::new("ann", &["team"]),
            "/api/v1/namespaces/default/pods/a".to_owned(),
            200,
        ),
        (
            UserInfo::new("system:serviceaccount:default:robot", &[]),
            "/api/v1/namespaces/default/pods/z".to_owned(),
            200,
        ),
        // A user named `team` must not be found under the group of that name.
        (
            UserInfo::new("team", &["ann"]),
            "/api/v1/namespaces/default/pods/p1".to_owned(),
            403,
        ),
        (
            node("mine"),
            "/api/v1/namespaces/default/pods/z?node".to_owned(),
            200,
        ),
        (
            node("mine"),
            "/api/v1/namespaces/default/pods/p2".to_owned(),
            403,
        ),
        (
            node("mine"),
            "/api/v1/namespaces/default/secrets/z".to_owned(),
            404,
        ),
        (
            node("mine"),
            "/api/v1/namespaces/other/secrets/z".to_owned(),
            403,
        ),
        (admin(), "/api/v1/pods?limit=1".to_owned(), 200),
    ];
    for selector in selectors {
        for parameter in ["", "&limit=1", "&watch=1"] {
            requests.push((admin(), format!("/api/v1/pods?{selector}{parameter}"), 200));
        }
    }
    let mut counts = BTreeMap::new();
    // Each request is sent twice. The first round builds the indexes, and the second round
    // overwrites the first round's counts.
    for (user, path, code) in requests.iter().chain(&requests) {
        let before = visits();
        assert_eq!(get(&api, user, path).await.status(), *code, "{path}");
        counts.insert(path.clone(), visits() - before);
    }
    counts
}

#[tokio::test]
async fn requests_do_not_visit_unrelated_objects() {
    assert_eq!(visited(100).await, visited(1000).await);
}

#[tokio::test(start_paused = true)]
async fn the_policy_feed_sends_only_changes_that_can_affect_network_policies() {
    let api =
        with_default_namespace(server_with_feeds(authority(), Selector::default()).await).await;
    // A running pod on the node of the same name. The feed is that of the node `mine`.
    let running = |name: &str, app: &str, status_message: &str| {
        let mut pod = pod("default", name, name, app, "Running");
        pod["status"]["podIP"] = "10.42.0.2".into();
        pod["status"]["message"] = status_message.into();
        put(PODS, &pod)
    };
    let user = UserInfo::new("system:node:mine", &["system:nodes", "system:masters"]);
    let open = async || {
        get(&api, &user, caravel_pod::policy_feed::PATH)
            .await
            .into_body()
    };
    // Returns the type of each pending update. `synced` ends a batch of updates.
    let update_types = async |feed: &mut Body| {
        let lines = lines(feed).await;
        let names = lines
            .iter()
            .map(|line| line.as_object().unwrap().keys().next().unwrap().as_str());
        names.collect::<Vec<_>>().join(" ")
    };
    // Without any policy, the feed has no pods. A pod on the feed's own node still causes `synced`,
    // because the node starts a pod only once the feed has reached that pod's revision.
    let mut feed = open().await;
    assert_eq!(update_types(&mut feed).await, "synced");
    commit(&api, vec![running("other", "a", "")]).await;
    assert_eq!(update_types(&mut feed).await, "");
    commit(&api, vec![running("mine", "a", "")]).await;
    assert_eq!(update_types(&mut feed).await, "synced");

    let policy = json!({"metadata": {"namespace": "default", "name": "deny"}, "spec": {}});
    commit(
        &api,
        vec![put("networking.k8s.io/networkpolicies", &policy)],
    )
    .await;
    // The first NetworkPolicy ends the stream, and a new stream starts with the full state.
    assert!(feed.frame().await.is_none());
    let mut feed = open().await;
    assert_eq!(
        update_types(&mut feed).await,
        "policy namespace pod pod synced"
    );
    // A pod's status message cannot affect a policy, so it is not sent.
    commit(&api, vec![running("other", "a", "invisible")]).await;
    assert_eq!(update_types(&mut feed).await, "");
    // A changed label and a deletion can affect a policy.
    for change in [
        running("other", "b", ""),
        deletion(&pod("default", "other", "", "", "")),
    ] {
        commit(&api, vec![change]).await;
        assert_eq!(update_types(&mut feed).await, "pod synced");
    }
}

#[tokio::test(start_paused = true)]
async fn only_ingress_nodes_get_tls_keys_and_relabelling_ends_their_stream() {
    // The selector of ingress nodes comes either from this server's flag, or from an annotation
    // that the leader has published on the IngressClass.
    for (flag, published) in [("edge", ""), ("", "edge")] {
        let ingress_nodes = Selector::parse(flag).unwrap();
        let api = with_default_namespace(server_with_feeds(authority(), ingress_nodes).await).await;
        let annotations = json!({caravel_ingress_rules::NODE_SELECTOR: published});
        let class = json!({"metadata": {"name": "caravel", "annotations": annotations}, "spec": {"controller": "caravel.io/ingress"}});
        let spec = json!({"ingressClassName": "caravel", "tls": [{"secretName": "tls"}]});
        let metadata = json!({"namespace": "default", "name": "tls"});
        let secret = |key: &str| {
            let data = json!({"tls.crt": "", "tls.key": key});
            put("core/secrets", &json!({"metadata": metadata, "data": data}))
        };
        let labelled = |name: &str, label: &str| {
            let metadata = json!({"name": name, "labels": {label: ""}});
            put("core/nodes", &json!({"metadata": metadata}))
        };
        let objects = vec![
            put("networking.k8s.io/ingressclasses", &class),
            put(
                "networking.k8s.io/ingresses",
                &json!({"metadata": metadata, "spec": spec}),
            ),
            // This is "old" in base64.
            secret("b2xk"),
            labelled("a", "edge"),
            labelled("b", "other"),
        ];
        commit(&api, objects).await;
        let open = async |name: &str| {
            let user = UserInfo::new(
                format!("system:node:{name}"),
                &["system:nodes", "system:masters"],
            );
            get(&api, &user, caravel_ingress_rules::feed::PATH).await
        };
        // Only the node `a` has the label `edge`, so only that node gets the key.
        assert_eq!(open("b").await.status(), 403);
        assert_eq!(open("unregistered").await.status(), 403);
        let mut feed = open("a").await.into_body();
        assert_eq!(lines(&mut feed).await[0]["secret"]["key"], "old");
        // One transaction removes the node's label and changes the key. The stream must end without
        // sending the new key.
        commit(&api, vec![labelled("a", "other"), secret("bmV3")]).await;
        assert!(feed.frame().await.is_none());
        assert_eq!(open("a").await.status(), 403);
    }
}
