//! Tests which objects the garbage collector deletes and updates. Expected results have one line
//! for each write of the reconcile, and `again at` for a requeue.

use crate::testing::plan;

/// A ConfigMap whose UID is its name. Each owner is a UID and its `blockOwnerDeletion`. `extra`
/// holds more metadata fields.
fn map(name: &str, owners: &[(&str, bool)], extra: &str) -> String {
    let owners: Vec<String> = owners.iter().map(|(uid, blocks)| format!("{{apiVersion: v1, kind: ConfigMap, name: {uid}, uid: {uid}, blockOwnerDeletion: {blocks}}}")).collect();
    format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, namespace: a, uid: {name}, ownerReferences: [{}]{extra}}}}}",
        owners.join(", ")
    )
}

#[tokio::test]
async fn garbage_is_what_nobody_owns() {
    let dying = |finalizer: &str| {
        format!(", deletionTimestamp: 2026-01-01T00:00:00Z, finalizers: [{finalizer}]")
    };
    // Each case has a description, the UID to reconcile, the objects, and the expected writes.
    // `o` is the owner, and `d` and `e` are dependents.
    for (story, key, objects, expected) in [
        (
            "an owner lives",
            "d",
            vec![map("o", &[], ""), map("d", &[("o", false)], "")],
            "",
        ),
        (
            "the owner is gone",
            "d",
            vec![map("d", &[("o", false)], "")],
            "delete configmap a/d background\n",
        ),
        (
            "seen from the gone owner",
            "o",
            vec![map("d", &[("o", false)], ""), map("e", &[("o", false)], "")],
            "delete configmap a/d background\ndelete configmap a/e background\n",
        ),
        (
            "one of two owners is gone",
            "d",
            vec![
                map("o", &[], ""),
                map("d", &[("o", false), ("x", false)], ""),
            ],
            "update configmap a/d\n",
        ),
        (
            "a kind that is not known may live",
            "d",
            vec![map("d", &[("o", false)], "").replace(
                "apiVersion: v1, kind: ConfigMap, name: o",
                "apiVersion: e.com/v1, kind: Thing, name: o",
            )],
            "",
        ),
        (
            "an owner elsewhere is none",
            "d",
            vec![
                map("o", &[], "").replace("namespace: a", "namespace: b"),
                map("d", &[("o", false)], ""),
            ],
            "event Warning OwnerRefInvalidNamespace: ownerRef [v1/ConfigMap, namespace: a, name: o, uid: o] does not exist in namespace \"a\"\ndelete configmap a/d background\n",
        ),
        (
            "what is in no namespace cannot have an owner in one",
            "d",
            vec![
                map("d", &[("o", false)], "")
                    .replace("ConfigMap, metadata", "Namespace, metadata")
                    .replace("namespace: a, ", ""),
            ],
            "event Warning OwnerRefInvalidNamespace: ownerRef [v1/ConfigMap, namespace: , name: o, uid: o] does not exist in namespace \"\"\n",
        ),
        (
            "orphans are let go first",
            "o",
            vec![
                map("o", &[], &dying("orphan")),
                map("d", &[("o", false)], ""),
            ],
            "update configmap a/d\nupdate configmap a/o\n",
        ),
        (
            "the foreground waits for dependents",
            "o",
            vec![
                map("o", &[], &dying("foregroundDeletion")),
                map("d", &[("o", true)], ""),
            ],
            "delete configmap a/d background\n",
        ),
        (
            "which wait for theirs",
            "d",
            vec![
                map("o", &[], &dying("foregroundDeletion")),
                map("d", &[("o", true)], ""),
                map("e", &[("d", true)], ""),
            ],
            "delete configmap a/d foreground\n",
        ),
        (
            "but not for itself",
            "o",
            vec![
                map("o", &[("e", true)], &dying("foregroundDeletion")),
                map("d", &[("o", true)], &dying("foregroundDeletion")),
                map("e", &[("d", true)], &dying("foregroundDeletion")),
            ],
            "update configmap a/o\n",
        ),
        (
            "nor for an event",
            "o",
            vec![
                map("o", &[], &dying("foregroundDeletion")),
                map("d", &[("o", true)], &dying("example.com/held"))
                    .replace("ConfigMap, metadata", "Event, metadata"),
            ],
            "update configmap a/o\n",
        ),
        (
            "and ends when none is left",
            "o",
            vec![map("o", &[], &dying("foregroundDeletion"))],
            "update configmap a/o\n",
        ),
    ] {
        assert_eq!(
            plan(&super::CONTROLLER, key, &objects).await,
            expected,
            "{story}"
        );
    }
}

#[tokio::test]
async fn foreground_deletion_continues_after_a_full_batch() {
    let terminating = ", deletionTimestamp: 2026-01-01T00:00:00Z, finalizers: [foregroundDeletion]";
    let dependents = (0..=super::BATCH).map(|at| map(&format!("d{at}"), &[("o", true)], ""));
    let objects = Vec::from_iter(dependents.chain([map("o", &[], terminating)]));
    let plan = plan(&super::CONTROLLER, "o", &objects).await;
    assert!(plan.ends_with("again at 2026-01-01T00:01:01Z\n"), "{plan}");
}
