//! Tests of the admission of Nodes' pod CIDRs and addresses, and of Services' external IPs.
//!
//! The path prefix `merge:` makes a request a JSON merge patch.

use super::*;
use caravel_net::node::{POD_CIDR_RANK, PROVIDED_NODE_IP};

const NODES: &str = "/api/v1/nodes";

/// The annotation `POD_CIDR_RANK` orders the nodes whose pod CIDRs overlap: admission ranks a new
/// node one above those that it overlaps. The ranks 7 and 0 that the client sends must be ignored.
#[tokio::test]
async fn a_node_cannot_set_its_own_pod_cidr_and_overlapping_cidrs_are_annotated() {
    let api = api().await;
    let node = |name: &str, range: &str| json!({"metadata": {"name": name, "annotations": {POD_CIDR_RANK: "7"}}, "spec": {"podCIDR": range}});
    for (range, expected) in [("10.42.9.0/24", 403), ("", 201)] {
        let (code, _) = post_as(&api, UserInfo::node("self"), NODES, node("self", range)).await;
        assert_eq!(code, expected, "{range}");
    }
    for (name, range, rank) in [
        ("first", "10.42.1.0/24", None),
        ("beside", "10.42.2.0/24", None),
        ("inside", "10.42.1.128/25", Some("1")),
        ("around", "10.42.0.0/23", Some("2")),
    ] {
        let (code, warnings) = post_as(&api, admin(), NODES, node(name, range)).await;
        assert_eq!(
            (code, warnings.contains("overlaps")),
            (201, rank.is_some()),
            "{name}"
        );
        let patch = json!({"metadata": {"annotations": {POD_CIDR_RANK: "0"}}}).to_string();
        let (_, stored) = as_admin(
            &api,
            "PATCH",
            &format!("merge:{NODES}/{name}/status"),
            &patch,
        )
        .await;
        assert_eq!(
            stored["metadata"]["annotations"][POD_CIDR_RANK].as_str(),
            rank,
            "{name}"
        );
    }
}

#[tokio::test]
async fn a_cloud_controller_cannot_remove_the_nodes_internal_ip() {
    let api = api().await;
    let metadata = json!({"name": "n", "annotations": {PROVIDED_NODE_IP: "192.0.2.1"}});
    create(&api, NODES, json!({"metadata": metadata})).await;
    let address = |kind: &str, address: &str| json!({"type": kind, "address": address});
    // The node has provided this address in its annotation.
    let own = address("InternalIP", "192.0.2.1");
    let public = address("ExternalIP", "192.0.2.1");
    let private = address("InternalIP", "10.0.0.1");
    for (written, expected) in [
        (json!([public]), json!([own, public])),
        (json!([public, private]), json!([own, public, private])),
        (json!([private, own]), json!([own, private])),
    ] {
        let patch = json!({"status": {"addresses": written}}).to_string();
        let (_, stored) = as_admin(&api, "PATCH", &format!("merge:{NODES}/n/status"), &patch).await;
        assert_eq!(stored["status"]["addresses"], expected, "{written}");
    }
}

#[tokio::test]
async fn a_reserved_external_ip_is_accepted_with_a_warning() {
    let api = api().await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
    create(
        &api,
        NODES,
        json!({"metadata": {"name": "n"}, "status": status}),
    )
    .await;
    // Each case has an external IP, a port, and a part of the expected warning.
    for (ip, port, expected) in [
        ("10.43.0.77", 8080, Some("range of pods or Services")),
        // A node's address is reserved only on the node's own ports, such as the kubelet's.
        ("192.0.2.1", 10250, Some("belongs to node n")),
        ("192.0.2.1", 8080, None),
        ("192.0.2.2", 10250, None),
    ] {
        let service = json!({"metadata": {"generateName": "s"}, "spec": {"externalIPs": [ip], "ports": [{"port": port}]}});
        let (code, warnings) = post_as(
            &api,
            admin(),
            "/api/v1/namespaces/default/services",
            service,
        )
        .await;
        assert_eq!(
            (code, warnings.contains("externalIPs[0]")),
            (201, expected.is_some()),
            "{ip}:{port}"
        );
        assert!(
            warnings.contains(expected.unwrap_or_default()),
            "{warnings}"
        );
    }
}

#[tokio::test]
async fn a_new_external_ip_needs_a_permission_in_the_whole_cluster() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let api = api().await;
    grant(
        &api,
        "default",
        json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}),
    )
    .await;
    let one_address = json!({"verbs": ["create"], "apiGroups": [""], "resources": ["services/externalips"], "resourceNames": ["192.0.2.2"]});
    grant(&api, "", one_address).await;
    let service = json!({"metadata": {"name": "a"}, "spec": {"externalIPs": ["192.0.2.1"], "ports": [{"port": 80}]}});
    assert_eq!(
        post_as(&api, tenant(), SERVICES, service.clone()).await.0,
        403
    );
    create(&api, SERVICES, service).await;
    // The patches apply in order, so the last adds back an address that was removed.
    for (spec, expected) in [
        (
            json!({"selector": {"app": "a"}, "type": "LoadBalancer"}),
            200,
        ),
        (
            json!({"externalIPs": ["192.0.2.1", "192.0.2.2", "192.0.2.3"]}),
            403,
        ),
        (json!({"externalIPs": ["192.0.2.2", "192.0.2.1"]}), 200),
        (json!({"externalIPs": null}), 200),
        (json!({"externalIPs": ["192.0.2.1"]}), 403),
    ] {
        let status = patch_as(
            &api,
            tenant(),
            &format!("{SERVICES}/a"),
            &json!({"spec": spec}),
        )
        .await;
        assert_eq!(status, expected, "{spec}");
    }
    let path = format!("{SERVICES}/a/status");
    let balanced = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
    assert_eq!(patch_as(&api, tenant(), &path, &balanced).await, 403);
    grant(
        &api,
        "",
        json!({"verbs": ["update"], "apiGroups": [""], "resources": ["services/status"]}),
    )
    .await;
    assert_eq!(patch_as(&api, tenant(), &path, &balanced).await, 200);
}
