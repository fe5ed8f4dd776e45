//! Tests that updates give the same results with and without their fast paths, which start from the
//! store's cached decoded object.
//!
//! The same random writes go to two servers, which must give the same responses and store the same
//! bytes. The *reference* server has an admission policy that matches and allows every write. Such
//! a policy disables the fast paths, so each write decodes, patches and encodes the whole object.
//! For the same purpose, in-process writes give the reference server JSON values instead of typed
//! objects.

use std::sync::Arc;

use caravel_api::{Encoded, Key, ResourceType, time};
use caravel_apiserver::{ApiServer, Input, full_body};
use caravel_auth::UserInfo;
use caravel_schema::patch::merge;
use caravel_store::{Change, Expect, Txn};
use http_body_util::BodyExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::server::{authority, server};
use crate::support::ask::{as_admin, with_default_namespace};

const TIME: &str = "2020-01-02T03:04:05Z";
/// A timestamp with fractional seconds.
const FRACTIONAL_TIME: &str = "2020-01-02T03:04:06.123456789Z";

/// A kind of object to test, with the object to start from.
struct Case {
    resource_type: &'static ResourceType,
    collection: &'static str,
    object: Value,
    /// A merge patch that is applied directly to the stored bytes of some objects, to imitate what
    /// an earlier release might have stored.
    legacy_patch: Value,
    /// A JSON array of patches for this kind, some of them invalid.
    patches: Value,
}

#[rustfmt::skip]
fn cases() -> [Case; 4] {
    let kind = |group, plural| caravel_api::kinds::by_resource(group, "v1", plural).unwrap();
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    let state = |state| json!({"status": {"containerStatuses": [{"name": "c", "image": "i", "ready": true, "state": state}]}});
    [
        Case {
            resource_type: kind("", "pods"),
            collection: "/api/v1/namespaces/default/pods",
            object: json!({"spec": spec}),
            legacy_patch: json!({"spec": {"hostPID": false}, "status": {"reason": ""}}),
            patches: json!([
                {"status": {"phase": "Running", "podIP": "10.0.0.1", "startTime": TIME, "message": null}},
                {"status": {"podIP": null, "podIPs": [{"ip": "10.0.0.2"}, {"$patch": "replace"}]}},
                {"status": {"podIPs": [{"ip": "fd00::1"}], "reason": ""}},
                {"status": {"qosClass": "Guaranteed"}},
                {"status": {"qosClass": null, "startTime": FRACTIONAL_TIME}},
                {"spec": {"activeDeadlineSeconds": 5}},
                state(json!({"running": {"startedAt": TIME}})),
                state(json!({"terminated": {"exitCode": 0, "finishedAt": FRACTIONAL_TIME}})),
            ]),
        },
        Case {
            resource_type: kind("", "nodes"),
            collection: "/api/v1/nodes",
            object: json!({"status": {"capacity": {"cpu": "1"}, "images": [{"names": ["i"]}]}}),
            legacy_patch: json!({"metadata": {"annotations": {}}}),
            patches: json!([
                {"status": {"capacity": {"memory": "1024Ki"}, "allocatable": null}},
                {"status": {"capacity": {"cpu": "much"}}},
                {"status": {"nodeInfo": {"bootID": "b"}, "daemonEndpoints": {"kubeletEndpoint": {"Port": 1}}}},
                {"status": {"images": [], "addresses": [{"type": "Hostname", "address": "a"}]}},
                {"spec": {"unschedulable": true}},
            ]),
        },
        Case {
            resource_type: kind("apps", "deployments"),
            collection: "/apis/apps/v1/namespaces/default/deployments",
            object: json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": spec}}}),
            legacy_patch: json!({"spec": {"revisionHistoryLimit": null}}),
            patches: json!([
                {"status": {"replicas": 2, "readyReplicas": 0}},
                {"status": {"readyReplicas": 1}},
                {"status": {"replicas": -1}},
                {"spec": {"replicas": 3}},
            ]),
        },
        Case {
            resource_type: kind("coordination.k8s.io", "leases"),
            collection: "/apis/coordination.k8s.io/v1/namespaces/default/leases",
            object: json!({"spec": {"holderIdentity": "a"}}),
            legacy_patch: json!({"metadata": {"managedFields": null}}),
            patches: json!([
                {"spec": {"renewTime": TIME}},
                {"spec": {"renewTime": FRACTIONAL_TIME, "holderIdentity": "b"}},
                {"spec": {"leaseDurationSeconds": -1}},
                {"spec": null},
            ]),
        },
    ]
}

/// Patches for every kind, some of them invalid. `meta` is the metadata of the object to patch.
fn common_patches(meta: &Value) -> Value {
    let ready =
        json!({"type": "Ready", "status": "True", "lastTransitionTime": TIME, "reason": null});
    let other = json!({"type": "Other", "status": "False", "message": "\"{}\" \\ é\n"});
    json!([
        {},
        {"metadata": {"uid": meta["uid"], "resourceVersion": meta["resourceVersion"]}, "status": {"conditions": [ready]}},
        {"metadata": {"uid": "another"}, "status": {}},
        {"metadata": {"resourceVersion": "1"}, "status": {}},
        {"metadata": {"labels": {"a": "b"}, "annotations": {}, "finalizers": ["a.b/c"]}},
        {"metadata": {"managedFields": [{"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}}]}},
        {"status": {"conditions": [other, ready]}},
        {"status": {"$setElementOrder/conditions": [{"type": "Ready"}, {"type": "Other"}], "conditions": [other]}},
        {"status": {"conditions": [{"type": "Ready", "$patch": "delete"}]}},
        {"status": {"conditions": [{"type": "Ready", "status": "False", "unknown": 1}]}},
        {"status": {"conditions": [{"status": "True"}]}},
        {"status": {"conditions": []}},
        {"status": {"conditions": 5}},
        {"status": {"$patch": "replace"}},
        {"status": null},
    ])
}

/// A server with a policy that matches the updates and deletions of `resource`, and allows them.
async fn server_with_policy(resource: &str) -> Arc<ApiServer> {
    let api = with_default_namespace(server(authority(), None).await).await;
    let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["UPDATE", "DELETE"], "resources": [resource]});
    // The policy also checks that it is shown `managedFields`, on the first object (`o0`) only.
    let sees_managed_fields = "oldObject.kind == 'Lease' || request.name != 'o0' || has(oldObject.metadata.managedFields)";
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": sees_managed_fields}]});
    let binding = json!({"policyName": "p", "validationActions": ["Deny"]});
    for (plural, spec) in [("policies", policy), ("policybindings", binding)] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmission{plural}");
        let body = json!({"metadata": {"name": "p"}, "spec": spec});
        let (code, response) = as_admin(&api, "POST", &path, &body.to_string()).await;
        assert_eq!(code, 201, "{response}");
    }
    api
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verb {
    Strategic,
    Merge,
    Put,
    InProcess,
    Bind,
    Delete,
}

/// Which of the two servers gets a write.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Tested,
    Reference,
}

/// One random write.
#[derive(Debug)]
struct Step {
    verb: Verb,
    subresource: &'static str,
    query: &'static str,
    patch: Value,
}

impl Step {
    fn random(case: &Case, old: &Value, rng: &mut StdRng) -> Self {
        // Each verb has a weight, which sets how often it is chosen.
        let verbs = [
            (Verb::Strategic, 8),
            (Verb::Merge, 4),
            (Verb::Put, 4),
            (Verb::InProcess, 4),
            (Verb::Bind, 2),
            (Verb::Delete, 1),
        ];
        let subresources: &[&str] = match case.resource_type.subresource("status") {
            Some(_) => &["", "/status", "/status", "/status"],
            None => &[""],
        };
        let queries = [
            "fieldManager=a",
            "fieldManager=b",
            "fieldValidation=Strict",
            "fieldValidation=Ignore",
            "dryRun=All",
        ];
        let lists = [case.patches.clone(), common_patches(&old["metadata"])];
        let patches = lists.choose(rng).unwrap().as_array().unwrap();
        Self {
            verb: verbs.choose_weighted(rng, |verb| verb.1).unwrap().0,
            subresource: subresources.choose(rng).unwrap(),
            query: queries.choose(rng).unwrap(),
            patch: patches.choose(rng).unwrap().clone(),
        }
    }

    /// Performs the write, and returns its status, warnings and body as one string.
    async fn run(&self, api: &Arc<ApiServer>, case: &Case, old: &Value, role: Role) -> String {
        let user = UserInfo::new("admin", &["system:masters"]);
        let client = api.internal(user.clone(), None);
        let name = old["metadata"]["name"].as_str().unwrap();
        let whole = merge::apply(old, &self.patch).to_string();
        let (method, content_type, subresource, body) = match self.verb {
            Verb::Strategic => (
                "PATCH",
                "application/strategic-merge-patch+json",
                self.subresource,
                self.patch.to_string(),
            ),
            Verb::Merge => (
                "PATCH",
                "application/merge-patch+json",
                self.subresource,
                self.patch.to_string(),
            ),
            Verb::Put => ("PUT", "application/json", self.subresource, whole),
            Verb::Delete => ("DELETE", "application/json", "", String::new()),
            Verb::Bind => return format!("{:?}", client.bind("default", name, None, "n").await),
            Verb::InProcess => {
                let resource = caravel_registry::resource(case.resource_type);
                let input: Input = match resource.cached_or_decoded(None, whole.as_bytes()) {
                    Ok(object) if role == Role::Reference => object.to_value().into(),
                    Ok(object) => object.clone_object().into(),
                    Err(error) => return error.to_string(),
                };
                let write = match self.subresource {
                    "" => client.update(case.resource_type, "default", input),
                    _ => client.update_status(case.resource_type, "default", input),
                };
                return format!("{:?}", write.await);
            }
        };
        let request = http::Request::builder()
            .method(method)
            .uri(format!(
                "{}/{name}{subresource}?{}",
                case.collection, self.query
            ))
            .header("content-type", content_type)
            .extension(user);
        let (head, body) = api
            .handle(request.body(full_body(body)).unwrap())
            .await
            .into_parts();
        let warnings = Vec::from_iter(head.headers.get_all("warning"));
        let body = body.collect().await.unwrap().to_bytes();
        format!(
            "{} {warnings:?} {}",
            head.status,
            String::from_utf8_lossy(&body)
        )
    }
}

/// Stores the same new object on both servers. A dry run fills in the object, which is then written
/// directly to both stores, so that even its UID and timestamps are equal.
async fn seed_object(
    servers: [&Arc<ApiServer>; 2],
    case: &Case,
    name: &str,
    is_legacy: bool,
) -> Key {
    let object = merge::apply(&case.object, &json!({"metadata": {"name": name}}));
    let path = format!("{}?dryRun=All", case.collection);
    let (code, mut object) = as_admin(servers[0], "POST", &path, &object.to_string()).await;
    assert_eq!(code, 201, "{object}");
    if is_legacy {
        object = merge::apply(&object, &case.legacy_patch);
    }
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
    let key = case.resource_type.key(namespace, name);
    let json = caravel_protobuf::complete_for_storage(object.to_string().into_bytes());
    for api in servers {
        let put = Change::Put {
            key: key.clone(),
            expect: Expect::Absent,
            object: Encoded::new(json.clone()).unwrap(),
        };
        api.store().commit(Txn::new().with(put)).await.unwrap();
    }
    key
}

/// The expected result of binding `pod`, with the resourceVersion and the time taken from `result`.
/// The reference server cannot provide this expectation: admission policies do not see the update
/// that a binding makes, so that server takes the fast path too.
fn expected_after_binding(mut pod: Value, result: &Value) -> Value {
    pod["spec"]["nodeName"] = "n".into();
    pod["metadata"]["resourceVersion"] = result["metadata"]["resourceVersion"].clone();
    let mut conditions = pod["status"]["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let at = &result["status"]["conditions"][conditions.len()]["lastTransitionTime"];
    conditions.push(json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": at}));
    pod["status"]["conditions"] = conditions.into();
    pod
}

/// Each of 80 objects gets up to 12 random writes. After each write, the test checks that:
///
/// 1. Both servers have given the same response, and store the same bytes.
/// 2. The store's cache matches the stored bytes, if the write changed the object.
/// 3. A successful binding has produced the pod from [`expected_after_binding`].
#[tokio::test]
async fn writes_from_the_cache_equal_writes_of_the_whole_object() {
    // No test case writes Secrets, so this server keeps its fast paths.
    let api = server_with_policy("secrets").await;
    let reference = server_with_policy("*/*").await;
    let mut wrong = Vec::new();
    let mut cached_writes = 0;
    for (seed, case) in (0..80).zip(cases().iter().cycle()) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let resource = caravel_registry::resource(case.resource_type);
        // Every fifth object looks as if an earlier release had stored it.
        let is_legacy = seed % 5 == 4;
        let key = seed_object([&api, &reference], case, &format!("o{seed}"), is_legacy).await;
        let stored = |api: &ApiServer| api.store().snapshot().entry(&key);
        let text = |api: &ApiServer| {
            stored(api).map(|entry| String::from_utf8_lossy(&entry.json).into_owned())
        };
        for _ in 0..12 {
            // Stop once a step has deleted the object.
            let Some(old_entry) = stored(&api) else { break };
            let old = serde_json::from_slice(&old_entry.json).unwrap();
            let step = Step::random(case, &old, rng);
            let started = time::now();
            let found = (step.run(&api, case, &old, Role::Tested).await, text(&api));
            let expected = (
                step.run(&reference, case, &old, Role::Reference).await,
                text(&reference),
            );
            if found != expected {
                // Timestamps have whole seconds. If a new second began between the two writes, the
                // servers have recorded different times, which is not a failure.
                if time::now() == started {
                    wrong.push(format!("seed {seed}: {step:?}\n{found:?}\n{expected:?}"));
                }
                break;
            }
            let Some(entry) = stored(&api).filter(|entry| *entry != old_entry) else {
                continue;
            };
            // The cached metadata and the cached object must match the stored bytes.
            assert_eq!(entry.meta, Encoded::new(entry.json.to_vec()).unwrap().meta);
            let load = |cached| resource.cached_or_decoded(cached, &entry.json).unwrap();
            let (from_cache, decoded) = (load(entry.decoded()), load(None));
            assert!(
                from_cache.meta() == decoded.meta() && resource.same(&*from_cache, &*decoded),
                "seed {seed}: {step:?}"
            );
            cached_writes += usize::from(entry.decoded().is_some());
            if step.verb == Verb::Bind {
                let pod = expected_after_binding(old, &decoded.to_value()).to_string();
                let pod = resource.decode_stored(pod.as_bytes()).unwrap();
                assert_eq!(
                    entry.json,
                    caravel_protobuf::complete_for_storage(pod.to_vec()),
                    "seed {seed}"
                );
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
    // The comparison proves nothing unless many writes have left a decoded object in the cache.
    assert!(cached_writes > 100, "{cached_writes}");
}
