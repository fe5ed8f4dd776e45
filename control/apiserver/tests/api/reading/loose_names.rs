//! Tests that an object of every stored kind can be created, read, listed in pages, watched and
//! deleted under the longest name, with the most unusual characters, that the kind allows.

use crate::samples::all_samples;
use crate::server::{authority, server};
use crate::support::ask::{as_admin, parse_body};
use bytes::Bytes;
use caravel_api::ResourceType;
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::sync::Arc;

const ODD: &str = "\0\0\0\0\u{1}\n\t\u{7f}\u{85} ?#&+=,!\\\"'<>*名\u{ff}\u{10ffff}";

fn escaped(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// A name of the greatest length that `kind` allows, with unusual characters if it allows them.
/// `digit` makes the name unique, and is as near to the name's end as the format permits.
fn longest_name(kind: &str, digit: char) -> String {
    let label = |length: usize| format!("{}{digit}", "a".repeat(length - 1));
    let subdomain = |length: usize| format!("0.1-{}", label(length - 4));
    match kind {
        "Role"
        | "ClusterRole"
        | "RoleBinding"
        | "ClusterRoleBinding"
        | "CertificateSigningRequest" => {
            format!("system:{}{digit}", ODD.repeat(100))
        }
        "ClusterTrustBundle" => format!("e.com:s:{}", subdomain(253)),
        "APIService" | "CustomResourceDefinition" => format!("{}.{}", label(63), subdomain(189)),
        "IPAddress" => format!("fd00:1111:2222:3333:4444:5555:6666:777{digit}"),
        "Namespace" | "Service" | "StatefulSet" => label(63),
        "CSIDriver" => subdomain(63),
        // A Job's name is shorter, because an indexed Job appends a suffix to the name to form its
        // pods' host names.
        "Job" => label(61),
        "CronJob" => subdomain(52),
        _ => subdomain(253),
    }
}

/// Renames a sample object, and changes the fields that must match the name or be unique.
fn renamed(kind: &str, mut object: Value, namespace: &str, name: &str) -> Value {
    object["metadata"] = json!({"name": name});
    let (first, rest) = name.split_once('.').unwrap_or_default();
    match kind {
        "APIService" => {
            object["spec"]["version"] = json!(first);
            object["spec"]["group"] = json!(rest);
        }
        "CustomResourceDefinition" => {
            object["spec"]["names"]["plural"] = json!(first);
            object["spec"]["group"] = json!(rest);
        }
        "Event" if object.get("regarding").is_some() => {
            object["regarding"]["namespace"] = json!(namespace)
        }
        "Event" => object["involvedObject"]["namespace"] = json!(namespace),
        "ClusterTrustBundle" => object["spec"]["signerName"] = json!("e.com/s"),
        "Node" => object["spec"] = json!({}),
        "Pod" => object["spec"] = json!({"containers": [{"name": "c", "image": "i"}]}),
        "Service" => object["spec"] = json!({"ports": [{"port": 80}]}),
        _ => {}
    }
    object
}

/// Sends a request, asserts that it succeeds, and returns the response's JSON.
async fn succeed(api: &Arc<ApiServer>, method: &str, path: &str, body: &str) -> Value {
    let (code, response) = as_admin(api, method, path, body).await;
    let message = response["message"].as_str().unwrap_or_default();
    assert!(code < 300, "{method} {path:.200}: {code} {message:.1000}");
    response
}

/// The names in a list that is read in pages of one object.
async fn paged(api: &Arc<ApiServer>, path: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut token = String::new();
    loop {
        let page = succeed(api, "GET", &format!("{path}?limit=1&continue={token}"), "").await;
        for item in page["items"].as_array().unwrap() {
            let name = item["metadata"]["name"].as_str().unwrap().to_owned();
            assert!(!names.contains(&name), "{path} repeats an object");
            names.push(name);
        }
        match page["metadata"]["continue"].as_str() {
            Some(next) => next.clone_into(&mut token),
            None => return names,
        }
        assert!(
            token.len() < 10_000,
            "{path} has a token of {} bytes",
            token.len()
        );
    }
}

/// Creates two objects of one kind, and then reads, lists, watches and deletes them.
async fn exercise(
    api: &Arc<ApiServer>,
    resource_type: &ResourceType,
    sample: &Value,
    namespace: &str,
) {
    let kind = &*resource_type.kind;
    let root = if resource_type.group.is_empty() {
        "api"
    } else {
        "apis"
    };
    let mut path = format!("/{root}/{}", resource_type.api_version());
    if resource_type.is_namespaced() {
        path += &format!("/namespaces/{namespace}");
    }
    path += &format!("/{}", resource_type.plural);
    let names = ['1', '2'].map(|digit| longest_name(kind, digit));
    for name in &names {
        let object = renamed(kind, sample.clone(), namespace, name);
        succeed(api, "POST", &path, &object.to_string()).await;
        let found = succeed(api, "GET", &format!("{path}/{}", escaped(name)), "").await;
        assert!(found["metadata"]["name"] == *name, "{kind}");
    }
    assert!(paged(api, &path).await.starts_with(&names), "{kind}");

    // Escape the characters that are special in a field selector.
    let value = names[1]
        .replace('\\', r"\\")
        .replace(',', r"\,")
        .replace('=', r"\=");
    let selector = escaped(&format!("metadata.name={value}"));
    let request = Request::get(format!(
        "{path}?watch=1&timeoutSeconds=60&fieldSelector={selector}"
    ))
    .extension(UserInfo::new("admin", &["system:masters"]))
    .body(full_body(String::new()));
    let mut watch = api.handle(request.unwrap()).await.into_body();
    for name in &names {
        succeed(api, "DELETE", &format!("{path}/{}", escaped(name)), "").await;
    }
    let mut text = Vec::new();
    while text.iter().filter(|byte| **byte == b'\n').count() < 2 {
        let frame = watch
            .frame()
            .await
            .unwrap_or_else(|| panic!("the watch of {kind} ended"));
        text.extend_from_slice(frame.unwrap().data_ref().unwrap());
    }
    let mut lines = text.split(|byte| *byte == b'\n');
    let mut next_event = || parse_body(&Bytes::copy_from_slice(lines.next().unwrap()));
    let added = next_event();
    let deleted = next_event();
    let metadata = &deleted["object"]["metadata"];
    assert!(
        added["type"] == "ADDED" && added["object"]["metadata"]["name"] == names[1],
        "{kind}"
    );
    // This test runs no controllers, so an object with finalizers only gets a `deletionTimestamp`.
    let is_deleted = deleted["type"] == "DELETED" || metadata["deletionTimestamp"].is_string();
    assert!(is_deleted && metadata["name"] == names[1], "{kind}");
}

async fn server_with(namespace: &str) -> Arc<ApiServer> {
    let api = server(authority(), None).await;
    let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
    for (path, name) in [("/api/v1/namespaces", namespace), (&accounts, "default")] {
        let object = json!({"metadata": {"name": name}});
        succeed(&api, "POST", path, &object.to_string()).await;
    }
    api
}

#[tokio::test]
async fn every_kind_works_with_its_longest_and_oddest_name() {
    let namespace = "n".repeat(63);
    let mut failed = Vec::new();
    for (api_version, kind, sample) in all_samples(&rcgen::KeyPair::generate().unwrap()) {
        let resource_type = caravel_api::kinds::by_api_version(api_version, kind).unwrap();
        let namespace = namespace.clone();
        // Each kind gets its own server, because the samples of webhooks, quotas and policies would
        // affect the writes of other kinds.
        let outcome = tokio::spawn(async move {
            exercise(
                &server_with(&namespace).await,
                resource_type,
                &sample,
                &namespace,
            )
            .await;
        });
        // A failed assertion ends only this task, so that all failing kinds are reported.
        if outcome.await.is_err() {
            failed.push(kind);
        }
    }
    assert!(failed.is_empty(), "{failed:?}");
}

#[tokio::test]
async fn names_too_long_for_a_url_are_listed_in_pages_and_deleted_as_a_collection() {
    let api = &server_with("a").await;
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/a/roles";
    let names = ["", "\0", "a", "b"].map(|end| "\u{1}".repeat(70_000) + end);
    for name in names.iter().rev() {
        succeed(
            api,
            "POST",
            path,
            &json!({"metadata": {"name": name}}).to_string(),
        )
        .await;
    }
    assert!(paged(api, path).await == names);
    succeed(api, "DELETE", path, "").await;
    assert!(paged(api, path).await.is_empty());
}
