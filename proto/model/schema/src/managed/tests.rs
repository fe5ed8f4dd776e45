//! Tests of `managedFields` and server-side apply, following the scenarios in Kubernetes'
//! documentation.

use serde_json::{Value, json};

use super::*;
use crate::Schema;

const CONFIG_MAP: &str = "io.k8s.api.core.v1.ConfigMap";
const DEPLOYMENT: &str = "io.k8s.api.apps.v1.Deployment";

fn writer(manager: &'static str) -> Writer<'static> {
    Writer {
        manager,
        api_version: "v1",
        subresource: "",
        scope: Scope::Except(&["status"]),
        now: "2026-01-02T03:04:05.6Z".parse().unwrap(),
    }
}

fn config_map(data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "namespace": "default"}, "data": data})
}

/// The manager, operation and fields of each entry in `managedFields`.
fn owners(object: &Value) -> Value {
    let list = object["metadata"]["managedFields"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    list.iter()
        .map(|entry| json!([entry["manager"], entry["operation"], entry["fieldsV1"]]))
        .collect()
}

/// Returns `new` with the `managedFields` that result from a create, or from an update of `old`.
/// `definition` is the name of the object's OpenAPI schema.
fn tracked(old: Option<&Value>, mut new: Value, definition: &str, writer: &Writer<'_>) -> Value {
    track_values(old, &mut new, Schema::get().of(definition), writer);
    new
}

/// Applies a ConfigMap with server-side apply.
fn applied(
    live: Option<&Value>,
    config: Value,
    manager: &'static str,
    force: bool,
) -> Result<Value, ApplyError> {
    apply(
        live,
        &config,
        Schema::get().of(CONFIG_MAP),
        &writer(manager),
        force,
    )
}

#[test]
fn create_owns_everything() {
    let created = tracked(
        None,
        config_map(json!({"a": "1"})),
        CONFIG_MAP,
        &writer("kubectl-create"),
    );
    assert_eq!(
        created["metadata"]["managedFields"],
        json!([{
            "manager": "kubectl-create", "operation": "Update", "apiVersion": "v1", "time": "2026-01-02T03:04:05Z",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:data": {".": {}, "f:a": {}}},
        }])
    );
}

#[test]
fn a_created_deployment_has_the_same_managed_fields_as_in_kubernetes() {
    let object = json!({
        "metadata": {"name": "d", "labels": {"app": "web"}},
        "spec": {
            "replicas": 1, "selector": {"matchLabels": {"app": "web"}}, "strategy": {"type": "Recreate"},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "i", "resources": {}}], "restartPolicy": "Always"},
            },
        },
        "status": {},
    });
    let created = tracked(None, object, DEPLOYMENT, &writer("kubectl-create"));
    assert_eq!(
        owners(&created),
        json!([["kubectl-create", "Update", {
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {
                "f:replicas": {}, "f:selector": {}, "f:strategy": {"f:type": {}},
                "f:template": {
                    "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
                    "f:spec": {
                        "f:containers": {"k:{\"name\":\"c\"}": {".": {}, "f:image": {}, "f:name": {}, "f:resources": {}}},
                        "f:restartPolicy": {},
                    },
                },
            },
        }]])
    );
}

#[test]
fn an_update_owns_changed_fields_and_removed_fields_lose_their_owner() {
    let created = tracked(
        None,
        config_map(json!({"a": "1", "b": "2", "c": "3"})),
        CONFIG_MAP,
        &writer("one"),
    );
    let mut next = created.clone();
    next["data"] = json!({"a": "9", "b": "2", "d": "4"});
    let updated = tracked(Some(&created), next, CONFIG_MAP, &writer("two"));
    assert_eq!(
        owners(&updated),
        json!([
            ["one", "Update", {"f:data": {".": {}, "f:b": {}}}],
            ["two", "Update", {"f:data": {"f:a": {}, "f:d": {}}}],
        ])
    );
    let same = tracked(
        Some(&updated),
        updated.clone(),
        CONFIG_MAP,
        &writer("three"),
    );
    assert_eq!(same, updated);
}

#[test]
fn empty_managed_fields_clear_ownership_and_omitted_ones_keep_it() {
    let created = tracked(
        None,
        config_map(json!({"a": "1"})),
        CONFIG_MAP,
        &writer("one"),
    );
    for reset in [json!([]), json!([{}])] {
        let mut next = created.clone();
        next["metadata"]["managedFields"] = reset;
        let cleared = tracked(Some(&created), next, CONFIG_MAP, &writer("one"));
        assert_eq!(cleared["metadata"].get("managedFields"), None);
    }
    let kept = tracked(
        Some(&created),
        config_map(json!({"a": "1"})),
        CONFIG_MAP,
        &writer("two"),
    );
    assert_eq!(kept, created);
}

#[test]
fn status_is_owned_by_the_writer_of_the_subresource() {
    let created = tracked(
        None,
        json!({"metadata": {}, "spec": {"replicas": 1}}),
        DEPLOYMENT,
        &writer("kubectl"),
    );
    let mut next = created.clone();
    next["status"] = json!({"conditions": [{"type": "Available", "status": "True"}]});
    let status = Writer {
        subresource: "status",
        scope: Scope::Except(&["spec"]),
        ..writer("controller")
    };
    let updated = tracked(Some(&created), next, DEPLOYMENT, &status);
    let entry = &updated["metadata"]["managedFields"][0];
    assert_eq!(entry["subresource"], "status");
    assert_eq!(
        entry["fieldsV1"]["f:status"]["f:conditions"],
        json!({".": {}, "k:{\"type\":\"Available\"}": {".": {}, "f:lastTransitionTime": {}, "f:lastUpdateTime": {}, "f:status": {}, "f:type": {}}}),
        "Go writes the unset times as null, so the writer owns them"
    );
}

#[test]
fn apply_creates_the_object_is_idempotent_and_removes_omitted_fields() {
    let one = applied(None, config_map(json!({"a": "1", "b": "2"})), "one", false).unwrap();
    assert_eq!(one["data"], json!({"a": "1", "b": "2"}));
    assert_eq!(
        owners(&one),
        json!([["one", "Apply", {"f:data": {"f:a": {}, "f:b": {}}}]])
    );
    assert_eq!(
        applied(
            Some(&one),
            config_map(json!({"a": "1", "b": "2"})),
            "one",
            false
        )
        .unwrap(),
        one
    );
    let less = applied(Some(&one), config_map(json!({"a": "1"})), "one", false).unwrap();
    assert_eq!(less["data"], json!({"a": "1"}));
    let none = applied(
        Some(&less),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}}),
        "one",
        false,
    )
    .unwrap();
    assert_eq!(none.get("data"), None);
}

#[test]
fn removing_the_last_label_keeps_the_name() {
    let labelled = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "labels": {"a": "b"}}});
    let one = applied(None, labelled, "one", false).unwrap();
    let less = applied(Some(&one), config_map(json!({"a": "1"})), "one", false).unwrap();
    assert_eq!(less["metadata"]["name"], "m");
    assert_eq!(less["metadata"].get("labels"), None);
}

#[test]
fn applying_a_null_creation_timestamp_changes_nothing() {
    let mut live = applied(None, config_map(json!({"a": "1"})), "one", false).unwrap();
    live["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    live["metadata"]["uid"] = json!("u");
    let mut printed = config_map(json!({"a": "1"}));
    printed["metadata"]["creationTimestamp"] = Value::Null;
    assert_eq!(applied(Some(&live), printed, "one", false).unwrap(), live);
}

#[test]
fn apply_refuses_what_others_own_unless_forced() {
    let created = tracked(
        None,
        config_map(json!({"a": "1", "b": "2"})),
        CONFIG_MAP,
        &writer("one"),
    );
    let refused = applied(Some(&created), config_map(json!({"a": "9"})), "two", false).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"one\" using v1: .data.a"
    );
    let ApplyError::Conflict { causes, .. } = refused else {
        panic!()
    };
    assert_eq!(
        causes,
        [ConflictCause {
            message: "conflict with \"one\" using v1".into(),
            field: ".data.a".into()
        }]
    );

    let refused = applied(
        Some(&created),
        config_map(json!({"a": "9", "b": "8"})),
        "two",
        false,
    )
    .unwrap_err();
    assert_eq!(
        refused.to_string(),
        "Apply failed with 2 conflicts: conflicts with \"one\" using v1:\n- .data.a\n- .data.b"
    );

    let forced = applied(Some(&created), config_map(json!({"a": "9"})), "two", true).unwrap();
    assert_eq!(forced["data"], json!({"a": "9", "b": "2"}));
    assert_eq!(
        owners(&forced),
        json!([["two", "Apply", {"f:data": {"f:a": {}}}], ["one", "Update", {"f:data": {".": {}, "f:b": {}}}]])
    );
}

#[test]
fn a_shared_field_stays_until_its_last_owner_omits_it() {
    let one = applied(None, config_map(json!({"a": "1"})), "one", false).unwrap();
    let both = applied(Some(&one), config_map(json!({"a": "1"})), "two", false).unwrap();
    let refused = applied(Some(&both), config_map(json!({"a": "2"})), "two", false).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"one\": .data.a"
    );
    let bare = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}});
    let left = applied(Some(&both), bare.clone(), "one", false).unwrap();
    assert_eq!(left["data"], json!({"a": "1"}));
    let gone = applied(Some(&left), bare, "two", false).unwrap();
    assert_eq!(gone.get("data"), None);
}

#[test]
fn untracked_fields_belong_to_the_manager_before_first_apply() {
    let refused = applied(
        Some(&config_map(json!({"a": "1"}))),
        config_map(json!({"a": "2"})),
        "two",
        false,
    )
    .unwrap_err();
    assert_eq!(
        refused.to_string(),
        "Apply failed with 1 conflict: conflict with \"before-first-apply\" using v1: .data.a"
    );
}

#[test]
fn an_omitted_container_is_removed_unless_another_manager_owns_it() {
    let ty = Schema::get().of(DEPLOYMENT);
    let deployment = |containers: Value| json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": {"containers": containers}}}});
    let (a, b) = (
        json!({"name": "a", "image": "x"}),
        json!({"name": "b", "image": "y"}),
    );
    let live = apply(None, &deployment(json!([a, b])), ty, &writer("one"), false).unwrap();
    let live = apply(
        Some(&live),
        &deployment(json!([{"name": "a", "workingDir": "/w"}])),
        ty,
        &writer("two"),
        false,
    )
    .unwrap();
    let live = apply(
        Some(&live),
        &deployment(json!([{"name": "c", "image": "z"}])),
        ty,
        &writer("one"),
        false,
    )
    .unwrap();
    assert_eq!(
        live["spec"]["template"]["spec"]["containers"],
        json!([{"name": "a", "workingDir": "/w"}, {"name": "c", "image": "z"}])
    );
}

#[test]
fn reordering_a_list_is_no_conflict_and_repeating_it_changes_only_times() {
    let ty = Schema::get().of(DEPLOYMENT);
    let at = |manager: &'static str, second: i64| Writer {
        now: jiff::Timestamp::from_second(second).unwrap(),
        ..writer(manager)
    };
    let config = |names: [&str; 2]| json!({"metadata": {"name": "d", "finalizers": names}, "status": {"replicas": 0}});
    let (forward, backward) = (config(["a", "b"]), config(["b", "a"]));
    let one = apply(None, &forward, ty, &at("one", 1), false).unwrap();
    let both = apply(Some(&one), &forward, ty, &at("two", 2), false).unwrap();
    let live = apply(Some(&both), &backward, ty, &at("two", 3), false).unwrap();
    assert_eq!(live["metadata"]["finalizers"], json!(["b", "a"]));
    assert_eq!(owners(&live), owners(&both));
    let entries = &live["metadata"]["managedFields"];
    assert_eq!(entries[0]["time"], "1970-01-01T00:00:01Z");
    assert_eq!(entries[1]["time"], "1970-01-01T00:00:03Z");

    let repeated = apply(Some(&live), &backward, ty, &at("two", 4), false).unwrap();
    let [a, b] = [entries, &repeated["metadata"]["managedFields"]].map(Value::to_string);
    assert_ne!(a, b);
    assert!(same_owners(a.as_bytes(), b.as_bytes()));
}

#[test]
fn the_oldest_of_too_many_updaters_are_merged() {
    let mut object = tracked(
        None,
        config_map(json!({"k": "0"})),
        CONFIG_MAP,
        &writer("m00"),
    );
    let names = [
        "m01", "m02", "m03", "m04", "m05", "m06", "m07", "m08", "m09", "m10", "m11", "m12",
    ];
    for name in names {
        let mut next = object.clone();
        next["data"][name] = json!("x");
        object = tracked(Some(&object), next, CONFIG_MAP, &writer(name));
    }
    let list = object["metadata"]["managedFields"].as_array().unwrap();
    assert_eq!(list.len(), 10);
    assert!(
        list.iter()
            .any(|entry| entry["manager"] == "ancient-changes")
    );
}

#[test]
fn client_side_apply_and_kubectls_server_side_apply_share_an_object() {
    const LAST: &str = "kubectl.kubernetes.io/last-applied-configuration";
    let annotated = |data: Value, last: Value| {
        let mut object = config_map(data);
        object["metadata"]["annotations"] = json!({LAST: format!("{}\n", config_map(last))});
        object
    };
    let last = |object: &Value| {
        let text = object["metadata"]["annotations"][LAST].as_str().unwrap();
        serde_json::from_str::<Value>(text).unwrap()["data"].clone()
    };
    let client = writer("kubectl-client-side-apply");
    let created = annotated(json!({"a": "1", "b": "1"}), json!({"a": "1", "b": "1"}));
    let live = tracked(None, created, CONFIG_MAP, &client);
    let wanted = config_map(json!({"a": "2", "c": "3"}));
    // kubectl may change what client-side apply set. Any other manager needs `force` to do so.
    let by_kubectl = applied(Some(&live), wanted.clone(), "kubectl", false).unwrap();
    assert_eq!(by_kubectl["data"], json!({"a": "2", "b": "1", "c": "3"}));
    assert_eq!(
        by_kubectl["metadata"]["annotations"][LAST],
        format!("{wanted}\n")
    );
    assert!(applied(Some(&live), wanted.clone(), "me", false).is_err());
    let by_other = applied(Some(&live), wanted.clone(), "me", true).unwrap();
    assert_eq!(last(&by_other), json!({"a": "1", "b": "1"}));
    // A field that someone has edited since the client-side apply is a conflict for kubectl too.
    let edited = annotated(json!({"a": "9"}), json!({"a": "1"}));
    let edited = tracked(Some(&live), edited, CONFIG_MAP, &writer("kubectl-edit"));
    assert!(applied(Some(&edited), wanted, "kubectl", false).is_err());
    // The annotation is not added to an object that lacks it.
    let plain = applied(None, config_map(json!({"a": "1"})), "kubectl", false).unwrap();
    assert!(plain["metadata"].get("annotations").is_none());
}

#[test]
fn stored_list_items_with_the_same_key_are_kept_unless_that_key_is_applied() {
    let deployment = |labels: Value, env: Value| {
        let mut object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d", "labels": labels}});
        if !env.is_null() {
            object["spec"] =
                json!({"template": {"spec": {"containers": [{"name": "c", "env": env}]}}});
        }
        object
    };
    let twice = json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]);
    let created = deployment(json!({"a": "b"}), twice);
    let live = tracked(None, created, DEPLOYMENT, &writer("creator"));
    let ty = Schema::get().of(DEPLOYMENT);
    let label = deployment(json!({"team": "blue"}), Value::Null);
    let labelled = apply(Some(&live), &label, ty, &writer("labeller"), false).unwrap();
    assert_eq!(labelled["spec"], live["spec"]);
    let once = deployment(json!({}), json!([{"name": "A", "value": "3"}]));
    let forced = apply(Some(&live), &once, ty, &writer("other"), true).unwrap();
    assert_eq!(forced["spec"], once["spec"]);
}

#[test]
fn a_writer_owns_the_fields_that_go_always_writes_and_only_those_in_its_scope() {
    const POD: &str = "io.k8s.api.core.v1.Pod";
    let pod = |container: Value| json!({"spec": {"containers": [container]}});
    let container = |object: &Value, entry: usize| {
        owners(object)[entry][2]["f:spec"]["f:containers"]["k:{\"name\":\"c\"}"].clone()
    };
    let created = tracked(None, pod(json!({"name": "c"})), POD, &writer("one"));
    assert_eq!(
        container(&created, 0),
        json!({".": {}, "f:name": {}, "f:resources": {}})
    );
    let resize = Writer {
        scope: Scope::Only(&["spec.containers.resources"]),
        ..writer("two")
    };
    let changed = pod(json!({"name": "c", "image": "i", "resources": {"limits": {"cpu": "1"}}}));
    assert_eq!(
        container(&tracked(Some(&created), changed, POD, &resize), 1),
        json!({"f:resources": {"f:limits": {".": {}, "f:cpu": {}}}})
    );
}

#[test]
fn managed_fields_from_a_client_are_normalised_or_ignored() {
    let entry = |key: &str, value: Value| {
        let mut entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": {"f:a": {}}}});
        entry[key] = value;
        entry
    };
    let created = tracked(
        None,
        config_map(json!({"a": "1"})),
        CONFIG_MAP,
        &writer("one"),
    );
    let owning = |fields: Value| json!([["m", "Update", fields]]);
    // Each case is the client's list and the resulting owners.
    for (list, expected) in [
        // These two lists are invalid, so the owners stay as they were.
        (
            json!([entry("operation", json!("Other"))]),
            owners(&created),
        ),
        (json!([entry("fieldsType", Value::Null)]), owners(&created)),
        (json!([entry("fieldsV1", json!({}))]), json!([])),
        // Malformed keys and values in the field set are dropped.
        (
            json!([entry(
                "fieldsV1",
                json!({"!": {}, "f:x": {".": {}}, "f:y": [1]})
            )]),
            owning(json!({"f:x": {}, "f:y": {}})),
        ),
        // Of two entries for one manager, the last wins.
        (
            json!([
                entry("time", Value::Null),
                entry("fieldsV1", json!({"f:x": {}}))
            ]),
            owning(json!({"f:x": {}})),
        ),
    ] {
        let mut next = created.clone();
        next["metadata"]["managedFields"] = list.clone();
        let updated = tracked(Some(&created), next, CONFIG_MAP, &writer("two"));
        assert_eq!(owners(&updated), expected, "{list}");
    }
}

#[test]
fn an_empty_struct_that_is_applied_again_keeps_its_defaults() {
    let apply = |live: Option<&Value>, strategy: Value| {
        let config = json!({"spec": {"strategy": strategy}});
        let ty = Schema::get().of(DEPLOYMENT);
        apply(live, &config, ty, &writer("one"), false).unwrap()
    };
    let mut live = apply(None, json!({"type": "RollingUpdate", "rollingUpdate": {}}));
    // Add a default, as the API server would.
    live["spec"]["strategy"]["rollingUpdate"]["maxSurge"] = 1.into();
    let again = apply(Some(&live), json!({"rollingUpdate": {}}));
    let expected = json!({"rollingUpdate": {"maxSurge": 1}});
    assert_eq!(again["spec"]["strategy"], expected);
}

#[test]
fn removing_the_last_label_keeps_unowned_finalizers() {
    let mut config = config_map(json!({}));
    config["metadata"]["labels"] = json!({"a": "b"});
    let mut live = applied(None, config, "one", false).unwrap();
    live["metadata"]["finalizers"] = json!(["foregroundDeletion"]);
    let again = applied(Some(&live), config_map(json!({})), "one", false).unwrap();
    assert_eq!(
        again["metadata"]["finalizers"],
        json!(["foregroundDeletion"])
    );
    assert_eq!(again["metadata"].get("labels"), None);
}

#[test]
fn a_repeated_item_is_found_inside_an_atomic_list() {
    let ty = Schema::get().of("io.k8s.api.discovery.v1.EndpointSlice");
    for (second, expected) in [("a", Some(".endpoints[0].addresses")), ("b", None)] {
        let slice = json!({"endpoints": [{"addresses": ["a", second]}]});
        assert_eq!(ambiguous_list(&slice, ty).as_deref(), expected);
    }
}

#[test]
fn the_volume_binder_owns_only_the_fields_that_it_adds_to_claim_ref() {
    let definition = "io.k8s.api.core.v1.PersistentVolume";
    let volume = json!({"metadata": {}, "spec": {"claimRef": {"name": "c"}}});
    let created = tracked(None, volume, definition, &writer("user"));
    let mut bound = created.clone();
    bound["spec"]["claimRef"]["uid"] = "u".into();
    let bound = tracked(Some(&created), bound, definition, &writer("binder"));
    let binder = json!(["binder", "Update", {"f:spec": {"f:claimRef": {"f:uid": {}}}}]);
    assert!(
        owners(&bound).as_array().unwrap().contains(&binder),
        "{bound}"
    );
}

#[test]
fn an_applied_empty_list_does_not_prune_the_metadata() {
    let mut config = config_map(json!({"a": "1"}));
    config["metadata"]["labels"] = json!({"a": "b"});
    let mut live = applied(None, config, "me", false).unwrap();
    live["metadata"]["finalizers"] = json!(["e.com/unowned"]);
    let mut config = config_map(json!({"a": "1"}));
    config["metadata"] = json!({"ownerReferences": [], "resourceVersion": "1"});
    let metadata = &applied(Some(&live), config, "me", false).unwrap()["metadata"];
    assert_eq!(metadata["finalizers"], live["metadata"]["finalizers"]);
    assert_eq!(metadata["resourceVersion"], "1");
    assert_eq!(metadata["labels"], Value::Null);
}

#[test]
fn an_update_of_the_scale_is_recorded_under_the_version_of_its_request() {
    // `to_parent` copies the ownership of `replicas` from a Scale to the object that it scales.
    let owned = |api_version: &str| {
        let fields = json!({"f:spec": {"f:replicas": {}}});
        let entry = json!({"manager": "m", "operation": "Update", "subresource": "scale", "apiVersion": api_version, "fieldsV1": fields});
        json!({"apiVersion": "e.com/v2", "metadata": {"managedFields": [entry]}})
    };
    let mut parent = owned("e.com/v1");
    scale::to_parent(&owned("autoscaling/v1"), scale::REPLICAS, &mut parent);
    assert_eq!(
        parent["metadata"]["managedFields"][0]["apiVersion"],
        "e.com/v2"
    );
}
