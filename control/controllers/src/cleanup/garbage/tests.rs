//! Tests which objects the garbage collector deletes and updates. `plan` runs one reconcile and
//! formats its result as one line for each write, plus a line `again at TIME` for a requeue.

use crate::testing::plan;

/// The values of an owner reference's `blockOwnerDeletion`.
const BLOCKING: bool = true;
const NOT_BLOCKING: bool = false;

/// A ConfigMap whose UID is its name. Each owner is a UID and its `blockOwnerDeletion`. `extra`
/// holds more metadata fields.
fn config_map(name: &str, owners: &[(&str, bool)], extra: &str) -> String {
    let owners: Vec<String> = owners.iter().map(|(uid, blocks)| format!("{{apiVersion: v1, kind: ConfigMap, name: {uid}, uid: {uid}, blockOwnerDeletion: {blocks}}}")).collect();
    format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, namespace: a, uid: {name}, ownerReferences: [{}]{extra}}}}}",
        owners.join(", ")
    )
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn objects_without_an_owner_are_deleted() {
    let terminating = |finalizer: &str| {
        format!(", deletionTimestamp: 2026-01-01T00:00:00Z, finalizers: [{finalizer}]")
    };
    // Each case has a description, the UID to reconcile, the objects, and the expected writes.
    // `o` is the owner, and `d` and `e` are dependents.
    for (description, key, objects, expected) in [
        (
            "an object whose owner exists is kept",
            "d",
            vec![
                config_map("o", &[], ""),
                config_map("d", &[("o", NOT_BLOCKING)], ""),
            ],
            "",
        ),
        (
            "an object whose owner is absent is deleted",
            "d",
            vec![config_map("d", &[("o", NOT_BLOCKING)], "")],
            "delete configmap a/d background\n",
        ),
        (
            "the reconcile of an absent owner deletes its dependents",
            "o",
            vec![
                config_map("d", &[("o", NOT_BLOCKING)], ""),
                config_map("e", &[("o", NOT_BLOCKING)], ""),
            ],
            "delete configmap a/d background\ndelete configmap a/e background\n",
        ),
        (
            "only the reference is removed if one of two owners is absent",
            "d",
            vec![
                config_map("o", &[], ""),
                config_map("d", &[("o", NOT_BLOCKING), ("x", NOT_BLOCKING)], ""),
            ],
            "update configmap a/d\n",
        ),
        (
            "an object whose owner has an unknown kind is kept",
            "d",
            vec![config_map("d", &[("o", NOT_BLOCKING)], "").replace(
                "apiVersion: v1, kind: ConfigMap, name: o",
                "apiVersion: e.com/v1, kind: Thing, name: o",
            )],
            "",
        ),
        (
            "an owner in another namespace counts as absent",
            "d",
            vec![
                config_map("o", &[], "").replace("namespace: a", "namespace: b"),
                config_map("d", &[("o", NOT_BLOCKING)], ""),
            ],
            "event Warning OwnerRefInvalidNamespace: ownerRef [v1/ConfigMap, namespace: a, name: o, uid: o] does not exist in namespace \"a\"\ndelete configmap a/d background\n",
        ),
        (
            "a cluster-scoped object with a namespaced owner is reported and kept",
            "d",
            vec![
                config_map("d", &[("o", NOT_BLOCKING)], "")
                    .replace("ConfigMap, metadata", "Namespace, metadata")
                    .replace("namespace: a, ", ""),
            ],
            "event Warning OwnerRefInvalidNamespace: ownerRef [v1/ConfigMap, namespace: , name: o, uid: o] does not exist in namespace \"\"\n",
        ),
        (
            "orphan deletion updates the dependents before the owner",
            "o",
            vec![
                config_map("o", &[], &terminating("orphan")),
                config_map("d", &[("o", NOT_BLOCKING)], ""),
            ],
            "update configmap a/d\nupdate configmap a/o\n",
        ),
        (
            "foreground deletion deletes the dependents first",
            "o",
            vec![
                config_map("o", &[], &terminating("foregroundDeletion")),
                config_map("d", &[("o", BLOCKING)], ""),
            ],
            "delete configmap a/d background\n",
        ),
        (
            "a dependent with its own dependents is deleted in the foreground too",
            "d",
            vec![
                config_map("o", &[], &terminating("foregroundDeletion")),
                config_map("d", &[("o", BLOCKING)], ""),
                config_map("e", &[("d", BLOCKING)], ""),
            ],
            "delete configmap a/d foreground\n",
        ),
        (
            "a cycle of foreground deletions is broken",
            "o",
            vec![
                config_map("o", &[("e", BLOCKING)], &terminating("foregroundDeletion")),
                config_map("d", &[("o", BLOCKING)], &terminating("foregroundDeletion")),
                config_map("e", &[("d", BLOCKING)], &terminating("foregroundDeletion")),
            ],
            "update configmap a/o\n",
        ),
        (
            "foreground deletion does not wait for an Event",
            "o",
            vec![
                config_map("o", &[], &terminating("foregroundDeletion")),
                config_map("d", &[("o", BLOCKING)], &terminating("example.com/held"))
                    .replace("ConfigMap, metadata", "Event, metadata"),
            ],
            "update configmap a/o\n",
        ),
        (
            "foreground deletion finishes when no dependent is left",
            "o",
            vec![config_map("o", &[], &terminating("foregroundDeletion"))],
            "update configmap a/o\n",
        ),
    ] {
        assert_eq!(
            plan(&super::CONTROLLER, key, &objects).await,
            expected,
            "{description}"
        );
    }
}

#[tokio::test]
async fn foreground_deletion_continues_after_a_full_batch() {
    let terminating = ", deletionTimestamp: 2026-01-01T00:00:00Z, finalizers: [foregroundDeletion]";
    let dependents =
        (0..=super::BATCH).map(|at| config_map(&format!("d{at}"), &[("o", BLOCKING)], ""));
    let objects = Vec::from_iter(dependents.chain([config_map("o", &[], terminating)]));
    let plan = plan(&super::CONTROLLER, "o", &objects).await;
    assert!(plan.ends_with("again at 2026-01-01T00:01:01Z\n"), "{plan}");
}
