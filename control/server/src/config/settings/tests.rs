//! Tests how server starts and joins change the cluster-wide settings.
//!
//! A server is *given* values by its own configuration file. The cluster's values are *stored* in a
//! `Record`, and the *running* values are those that the server ends up using. Values are written
//! as `name=value name=value`, so the empty text means that every setting has its default.

use super::network::{Usage, node_config};
use super::*;

/// The members of a cluster. A server is identified by its *incarnation*, the ID of its data
/// directory.
const THREE_SERVERS: &[u64] = &[1, 2, 3];

/// Parses `name=value name=value`.
fn values(text: &str) -> Values {
    let pairs = text
        .split_whitespace()
        .map(|pair| pair.split_once('=').unwrap());
    pairs
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

/// Parses like [`values`], and adds the default of each missing setting.
fn with_defaults(text: &str) -> Values {
    table::with_defaults(&values(text))
}

/// The cluster's existing nodes, Services and pods.
fn usage() -> Usage {
    Usage {
        nodes: vec![("n".into(), "10.52.1.0/24".parse().unwrap())],
        services: vec!["10.43.0.0/16".parse().unwrap()],
        has_pods: true,
        encryption: None,
    }
}

/// A server's report about its configuration. A restore gives a server a new incarnation. In these
/// tests, the incarnation's last digit names the server, so 11 is server 1 after a restore.
fn report(incarnation: u64, given: &str) -> Report {
    Report {
        name: format!("server-{}", incarnation % 10),
        incarnation,
        given: values(given),
        has_node_settings: true,
    }
}

/// Starts the server with the incarnation `server`, and returns the values that it runs with.
/// `members` has the incarnations of all servers.
fn start(record: &mut Record, members: &[u64], server: u64, given: &str) -> Values {
    let merged = merge::merge(record, report(server, given), members, &usage());
    *record = merged.record;
    merged.running
}

/// Starts server 1 in a cluster without other servers.
fn start_only_server(record: &mut Record, given: &str) -> Values {
    start(record, &[1], 1, given)
}

/// The record of a new cluster whose first server was given these settings.
fn new_cluster(given: &str) -> Record {
    merge::merge(
        &Record::default(),
        report(1, given),
        &[1],
        &Usage::default(),
    )
    .record
}

fn config(given: &str, running: &str) -> ServerConfig {
    ServerConfig {
        advertise: [192, 0, 2, 1].into(),
        settings: LocalSettings {
            given: values(given),
            running: with_defaults(running),
        },
        ..ServerConfig::default()
    }
}

/// An *edit* is a change of a server's given values since its last start. Adding or changing a
/// value sets the cluster's value. Removing the value that the cluster uses makes the cluster use
/// another server's value, or else the default.
#[test]
fn only_an_edit_changes_the_cluster() {
    let (a, b, none) = ("disable=ingress", "disable=load-balancer", "");
    let default = "disable=";
    let mut record = new_cluster(a);
    // The rows run in order. The columns: the server that starts, the values that the servers 1, 2
    // and 3 are given at that time, the cluster's value afterwards, and the reason.
    #[rustfmt::skip]
    let starts: [(u64, [&str; 3], &str, &str); 11] = [
        (2, [a,    none,    none], a,    "inherited"),
        (3, [a,    none,    b],    a,    "a first start is not an edit"),
        (2, [a,    b,       b],    b,    "edited"),
        (1, [a,    b,       b],    b,    "an unchanged, outdated file is not an edit"),
        (1, [none, b,       b],    b,    "removing an outdated value changes nothing"),
        (2, [none, none,    b],    b,    "removed, but server 3 is still given it"),
        (2, [none, a,       b],    a,    "edited again"),
        (2, [none, none,    b],    b,    "removed, so the value of server 3 applies again"),
        (3, [none, none,    none], none, "removed from the last server that was given it"),
        (1, [a,    none,    none], a,    "set again"),
        (2, [a,    default, none], none, "explicitly set to the default"),
    ];
    for (server, given_to_each, expected, why) in starts {
        let given = given_to_each[server as usize - 1];
        let running = start(&mut record, THREE_SERVERS, server, given);
        assert_eq!(running, with_defaults(expected), "{why}");
        assert_eq!(record.values, Some(with_defaults(expected)), "{why}");
    }
}

/// A pod CIDR other than the default, 10.42.0.0/16.
const CUSTOM_CIDR: &str = "cluster-cidr=10.52.0.0/16";
const DUAL_STACK: &str =
    "cluster-cidr=10.52.0.0/16,fd00:42::/56 service-cidr=10.43.0.0/16,fd00:43::/112";

/// A *fixed* setting is one that existing objects depend on, such as a CIDR.
#[test]
fn a_fixed_setting_changes_only_if_the_objects_allow_it() {
    for (given, is_accepted) in [
        // Removing a fixed setting from the file leaves its value as it is.
        ("", false),
        // The node's range, 10.52.1.0/24, is outside this CIDR.
        ("cluster-cidr=10.62.0.0/16", false),
        ("cluster-cidr=10.52.0.0/15", true),
        ("service-cidr=10.53.0.0/16", false),
        ("cluster-domain=home.test", false),
        // A second IP family may be added, but the primary family must stay.
        (DUAL_STACK, true),
        (
            "cluster-cidr=fd00:42::/56,10.52.0.0/16 service-cidr=fd00:43::/112,10.43.0.0/16",
            false,
        ),
    ] {
        let mut record = new_cluster(CUSTOM_CIDR);
        let expected = with_defaults(if is_accepted { given } else { CUSTOM_CIDR });
        assert_eq!(start_only_server(&mut record, given), expected, "{given}");
        assert_eq!(record.values, Some(expected), "{given}");
        // Without nodes, Services and pods, every change is accepted. A row that omits
        // `cluster-cidr` keeps `CUSTOM_CIDR`.
        let emptied = merge::merge(&record, report(1, given), &[1], &Usage::default());
        assert_eq!(
            emptied.running,
            with_defaults(&format!("{CUSTOM_CIDR} {given}"))
        );
    }
}

#[test]
fn upgraded_servers_keep_their_values_until_all_have_reported() {
    // A cluster from an earlier release starts with an empty record.
    let given = [(1, ""), (2, CUSTOM_CIDR), (3, "disable=ingress")];
    for order in [[0, 1, 2], [2, 1, 0], [0, 2, 1]] {
        let mut record = Record::default();
        let [first, second, last] = order.map(|at| given[at]);
        for (server, given) in [first, second] {
            assert_eq!(
                start(&mut record, THREE_SERVERS, server, given),
                with_defaults(given)
            );
            assert_eq!(record.values, None);
        }
        let (last_server, last_given) = last;
        start(&mut record, THREE_SERVERS, last_server, last_given);
        assert_eq!(
            record.values.as_ref().map(table::with_defaults),
            Some(with_defaults(&format!("{CUSTOM_CIDR} disable=ingress")))
        );
    }
}

#[test]
fn an_upgraded_cluster_with_pods_cannot_change_to_a_non_default_domain() {
    // An upgraded cluster has no stored domain until a server is given one that is accepted.
    for (given, has_pods, stored) in [
        ("", true, None),
        ("cluster-domain=home.test", true, None),
        ("cluster-domain=home.test", false, Some("home.test")),
        ("cluster-domain=cluster.local", true, Some("cluster.local")),
    ] {
        let mut record = Record::default();
        start_only_server(&mut record, "");
        let usage = Usage {
            has_pods,
            ..usage()
        };
        let merged = merge::merge(&record, report(1, given), &[1], &usage);
        let values = merged.record.values.unwrap();
        assert_eq!(
            values.get(table::DOMAIN).map(String::as_str),
            stored,
            "{given}"
        );
        assert_eq!(merged.running, table::with_defaults(&values), "{given}");
    }
}

#[test]
fn an_edit_is_checked_against_the_inherited_settings() {
    let directory = tempfile::tempdir().unwrap();
    // A server caches the cluster's values in its data directory.
    let cache = Cache {
        values: with_defaults("heartbeat-interval=500 election-timeout=5000"),
        given: Values::new(),
    };
    cache.save(&directory.path().join("db")).unwrap();
    for (given, would_start) in [
        ("", true),
        ("election-timeout=4000", true),
        // This is too short for the inherited heartbeat interval.
        ("election-timeout=600", false),
    ] {
        let edited = ServerConfig {
            data_dir: directory.path().into(),
            ..config(given, "")
        };
        assert_eq!(edited.check_edits().is_ok(), would_start, "{given}");
    }
}

#[test]
fn a_restored_server_inherits_unless_its_file_was_edited() {
    let (old, new) = ("disable=ingress", "disable=load-balancer");
    // When the snapshot was taken, server 1 was given `old`, and server 2 had changed the cluster
    // to `new`. Each row restores the snapshot on one server: 12 is server 2 after the restore.
    for (server, given, expected) in [
        (12, "", new),
        // Server 1 was already given `old`, so this is not an edit.
        (11, old, new),
        // Servers 2 and 3 were not given `old` before, so for them it is an edit.
        (12, old, old),
        (13, old, old),
    ] {
        let mut record = new_cluster(old);
        start(&mut record, &[1, 2], 2, "");
        start(&mut record, &[1, 2], 2, new);
        assert_eq!(
            start(&mut record, &[server], server, given),
            with_defaults(expected)
        );
        assert_eq!(record.servers, [report(server, given)]);
    }
}

#[test]
fn a_join_with_a_conflicting_setting_is_refused_and_the_error_names_both_values() {
    let (stored, upgrading) = (new_cluster(CUSTOM_CIDR), Record::default());
    let conflict = "cluster-cidr is 10.42.0.0/16 in this server's configuration, but 10.52.0.0/16 in the cluster";
    for (record, given, expected) in [
        (&stored, "", None),
        (&stored, CUSTOM_CIDR, None),
        (&stored, "of-a-later-release=1", None),
        // Servers may differ in a setting that only their nodes use.
        (&stored, "overlay=always", None),
        (&stored, "cluster-cidr=10.42.0.0/16", Some(conflict)),
        // Without stored values nothing is inherited, so an omitted setting counts as its default.
        (&upgrading, CUSTOM_CIDR, None),
        (&upgrading, "", Some(conflict)),
    ] {
        let refusal = joining::check(record, &with_defaults(CUSTOM_CIDR), &values(given)).err();
        let message = refusal.map(|refusal| refusal.to_string());
        assert_eq!(
            message.as_ref().and_then(|text| text.split(':').next()),
            expected
        );
    }
}

#[test]
fn differences_are_reported() {
    let record = new_cluster("");
    // The columns: what this server is given, what it runs with, and the warning. The cluster and
    // its other server, `server-1`, have the defaults.
    for (given, running, expected) in [
        ("", "", ""),
        (
            "",
            "disable=ingress",
            "disable is ingress on this server, but unset in the cluster",
        ),
        (
            "disable=ingress",
            "",
            "disable is ingress in this server's configuration, but unset in the cluster",
        ),
        (
            "acme-profile=a",
            "",
            "acme-profile is a on this server, but unset on server-1",
        ),
    ] {
        let found = drift::findings(&record, &config(given, running));
        let messages: String = found.into_iter().map(|entry| entry.message).collect();
        assert_eq!(messages, expected);
    }
    assert!(drift::nodes_outside_cluster_cidr(&with_defaults(""), &usage()).is_some());
    assert!(drift::nodes_outside_cluster_cidr(&with_defaults(CUSTOM_CIDR), &usage()).is_none());
}

#[test]
fn a_default_or_another_order_is_not_a_difference() {
    for (name, one, other, is_same) in [
        ("acme-namespace-orders", "50", "", true),
        ("acme-namespace-orders", "51", "", false),
        ("acme-namespace-certificates", "20", "", true),
        ("oidc-username-claim", "sub", "", true),
        ("oidc-signing-algs", "RS256", "", true),
        ("oidc-signing-algs", "RS256,ES256", "ES256,RS256", true),
        ("oidc-required-claim", "a=1,b=2", "b=2,a=1", true),
        ("oidc-required-claim", "a=1,b=2", "a=2,b=1", false),
    ] {
        let setting = SETTINGS.iter().find(|row| row.name == name).unwrap();
        let read = |text| (setting.canonical)(text);
        assert_eq!(read(one) == read(other), is_same, "{name}: {one}");
    }
}

#[test]
fn a_node_is_told_to_switch_only_to_cidrs_that_fit_its_range_and_the_services() {
    // The columns: the cluster's values, the node's pod range, and the cluster CIDR that the node
    // must switch to, if any. A node switches only if the settings are marked `authoritative`.
    for (stored, pod_range, expected) in [
        (CUSTOM_CIDR, Some("10.52.1.0/24"), Some("10.52.0.0/16")),
        // The node's range is outside the cluster CIDR.
        (CUSTOM_CIDR, Some("10.42.1.0/24"), None),
        // The existing Services are in 10.43.0.0/16.
        ("service-cidr=10.53.0.0/16", Some("10.42.1.0/24"), None),
        // A node with only an IPv4 range is sent only that family.
        (DUAL_STACK, Some("10.52.1.0/24"), Some("10.52.0.0/16")),
        // A new node has no range yet, and is sent both families.
        (DUAL_STACK, None, Some("10.52.0.0/16,fd00:42::/56")),
    ] {
        let pod_range = pod_range.and_then(|range: &str| range.parse().ok());
        let sent = node_config(&with_defaults(stored), pod_range, &usage().services).unwrap();
        assert_eq!(sent.authoritative.then_some(&*sent.cluster_cidr), expected);
    }
}

#[test]
fn nodes_inherit_edited_network_settings_but_not_those_given_before_an_upgrade() {
    let (cni, cni_and_proxy) = ("pod-network=cni", "pod-network=cni disable-kube-proxy=true");
    let mut record = new_cluster("");
    // Simulate an upgrade from a release in which these settings applied only to the server's own
    // node. The value that is given at the upgrade must not spread to the other nodes.
    record.servers[0].has_node_settings = false;
    // The rows run in order. The last column has the settings that the nodes are sent.
    for (why, given, inherited) in [
        ("upgraded", cni, ""),
        ("restarted", cni, ""),
        ("removed", "", ""),
        ("added", cni_and_proxy, cni_and_proxy),
        // Of the list `disable`, nodes inherit only the item `dns`.
        ("not for nodes", "pod-network=cni disable=ingress", cni),
        ("without DNS", "disable=ingress,dns", "disable=dns"),
    ] {
        let running = start_only_server(&mut record, given);
        let sent = node_config(&running, None, &[]).unwrap().network;
        assert_eq!(sent.as_deref(), Some(inherited), "{why}");
    }
}

#[test]
fn a_server_with_a_bind_address_does_not_inherit_the_api_address() {
    let address = "api-address=192.0.2.9";
    let bound = |given| ServerConfig {
        listen: ([192, 0, 2, 1], 6443).into(),
        ..config(given, "")
    };
    assert_eq!(
        bound("")
            .with_usable_values(&with_defaults(address))
            .unwrap()
            .cluster
            .api_address,
        None
    );
    assert!(
        bound(address)
            .with_usable_values(&with_defaults(address))
            .is_err()
    );
}

#[test]
fn the_stored_formats_are_read_without_loss() {
    let text = include_str!("../../../../../tests/upgrade/settings/record.json");
    let mut json: serde_json::Value = serde_json::from_str(text).unwrap();
    json.as_object_mut().unwrap().remove("metadata");
    let record: Record = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_value(&record).unwrap(), json);
    let text = include_str!("../../../../../tests/upgrade/settings/db/settings.json");
    let cache: Cache = serde_json::from_str(text).unwrap();
    assert_eq!(Some(cache.values), record.values);
}

#[test]
fn the_manual_lists_every_setting_that_is_not_freely_changeable() {
    let page = include_str!("../../../../../docs/operate/settings.md");
    for setting in SETTINGS.iter().filter(|row| row.kind != Kind::Changeable) {
        let family = ["oidc-", "acme-"]
            .into_iter()
            .find(|prefix| setting.name.starts_with(prefix));
        let name = family.map_or(setting.name.to_owned(), |prefix| format!("{prefix}*"));
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}

#[tokio::test]
async fn an_edit_of_pod_encryption_survives_an_interrupted_start() {
    use caravel_api::{Encoded, Kind as _};
    use caravel_store::{Change, Expect, Txn};
    use k8s_openapi::api::networking::v1::ServiceCIDR;

    let store = Store::memory().await.unwrap();
    let annotations = serde_json::json!({caravel_net::node::POD_ENCRYPTION: "none"});
    let object =
        serde_json::json!({"metadata": {"name": "kubernetes", "annotations": annotations}});
    let create = Change::Put {
        key: ServiceCIDR::resource_type().key("", "kubernetes"),
        expect: Expect::Absent,
        object: Encoded::new(object.to_string()).unwrap(),
    };
    store.commit(Txn::new().with(create)).await.unwrap();
    // Each start is interrupted after `reconcile`, which merges the settings, and before the server
    // would update the built-in objects. The ServiceCIDR's annotation must change nevertheless.
    for (given, expected) in [("none", "none"), ("wireguard", "wireguard")] {
        let config = config(&format!("pod-encryption={given}"), "");
        reconcile(&store, &config).await.unwrap();
        assert_eq!(network::encryption(&store.snapshot()).unwrap(), expected);
    }
}

#[test]
fn an_invalid_service_account_issuer_is_refused() {
    let provider = caravel_auth::oidc::OidcFlags {
        issuer_url: "https://idp".into(),
        client_id: "k".into(),
        username_claim: "sub".into(),
        ..Default::default()
    };
    let config = ServerConfig {
        advertise: [192, 0, 2, 1].into(),
        authentication: caravel_apiserver::AuthenticationSettings::from_flags(provider).unwrap(),
        ..ServerConfig::default()
    };
    for (key, value, is_valid) in [
        ("issuer", "https://a/b,api", true),
        ("issuer", "a,,b", false),
        ("issuer", "a, b", false),
        ("issuer", "a,a", false),
        ("issuer", "https://", false),
        // This is already the OIDC provider's issuer.
        ("issuer", "https://idp", false),
        ("jwks-uri", "https://a/keys", true),
        ("jwks-uri", "http://a/keys", false),
    ] {
        let values = [(format!("service-account-{key}"), value.to_owned())].into();
        assert_eq!(
            config.with_usable_values(&values).is_ok(),
            is_valid,
            "{value}"
        );
    }
}
