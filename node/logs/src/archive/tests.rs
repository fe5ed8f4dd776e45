//! Tests of which logs a node keeps in its archive, for how long, and for which namespace.
//!
//! `Node::new` takes the archive's size limit, and `Node::open` simulates a restart of the daemon.
//! Times are in seconds, and archived logs expire after an hour.

use std::fs;
use std::path::Path;

use crate::PodRecord;
use crate::testing::{HOUR, Node, at, namespace};

const MIB: u64 = 1 << 20;

#[test]
fn logs_survive_container_restarts_pod_deletion_and_daemon_restarts_until_they_expire() {
    let node = Node::new(MIB);
    let shop = namespace("shop", "1", 1);
    let pod = node.start_pod("shop", "web");
    node.write(&pod, "main/0.log.20260101-000000.0", &[(1, "rotated")]);
    node.write(&pod, "main/0.log", &[(2, "crashed")]);
    node.write(&pod, "main/1.log", &[(3, "running")]);
    // Archive the container's run 0 at second 10. Deleting the pod archives the rest.
    node.archive.keep_run("web", "main", 0, at(10));
    assert_eq!(node.search(&shop, ""), ["rotated", "crashed", "running"]);
    node.delete_pod(&pod, HOUR);

    let node = Node::open(node.top, MIB);
    node.archive.sweep(at(HOUR + 5));
    assert_eq!(node.search(&shop, ""), ["rotated", "crashed", "running"]);
    // The first run was archived at second 10, so it expires before the second run.
    node.archive.sweep(at(HOUR + 11));
    assert_eq!(node.search(&shop, ""), ["running"]);
    node.archive.sweep(at(2 * HOUR + 1));
    assert_eq!(node.kept_pods(), 0);
}

#[test]
fn a_pod_that_was_deleted_while_the_node_was_off_keeps_its_logs() {
    let node = Node::new(MIB);
    let pod = node.start_pod("shop", "web");
    node.write(&pod, "main/0.log", &[(1, "last words")]);
    let node = Node::open(node.top, MIB);
    node.archive.sweep(at(2));
    node.delete_pod(&pod, 3);
    let found = node.search(&namespace("shop", "1", 1), "labelSelector=app=web");
    assert_eq!(found, ["last words"]);
}

#[test]
fn without_retention_only_running_pods_are_found() {
    let node = Node::new(MIB);
    let [earlier, deleted, running] = ["earlier", "deleted", "running"].map(|name| {
        let pod = node.start_pod("shop", name);
        node.write(&pod, "main/0.log", &[(1, name)]);
        pod
    });
    node.delete_pod(&earlier, 2);
    let node = Node::open(node.top, 0);
    // The restarted daemon registers the pods that are still on the node.
    node.archive.track(running);
    node.delete_pod(&deleted, 2);
    node.archive.sweep(at(3));
    assert_eq!(node.search(&namespace("shop", "1", 1), ""), ["running"]);
    assert_eq!(node.kept_pods(), 1);
}

#[test]
fn an_oversized_log_keeps_its_last_lines_and_disk_pressure_can_empty_the_archive() {
    let node = Node::new(MIB / 4);
    let quiet = node.start_pod("quiet", "quiet");
    node.write(&quiet, "main/0.log", &[(1, "needed")]);
    node.delete_pod(&quiet, 2);
    let flood = node.start_pod("flood", "flood");
    let lines = Vec::from_iter((0..1000).map(|n| (n, format!("{n:01000}"))));
    node.write(&flood, "main/0.log", &lines);
    node.delete_pod(&flood, 1000);

    let tail = node.search(&namespace("flood", "1", 1), "");
    // The log has 1000 lines of 1000 bytes, and is halved until it fits the limit of 256 KiB.
    assert!((60..250).contains(&tail.len()), "{}", tail.len());
    assert_eq!(tail.last(), Some(&lines[999].1));
    // Disk pressure deletes half of the archive, from the largest namespaces first.
    assert!(node.archive.release_half());
    assert_eq!(node.search(&namespace("quiet", "1", 1), ""), ["needed"]);
    while node.archive.release_half() {}
    assert_eq!(node.kept_pods(), 0);
}

#[test]
fn a_namespace_that_is_created_again_gets_none_of_the_kept_logs() {
    let node = Node::new(MIB);
    // `reconcile` *binds* each pod's record to the `current` namespace, by storing that namespace's
    // UID in it. It deletes the logs that are bound to another UID, and returns the records whose
    // namespace it cannot tell.
    let reconcile = |current| {
        let pods = node.archive.pods_of("shop");
        node.archive.reconcile(&pods, current)
    };
    // The arguments are a name, a UID and a resource version. `start_pod` uses the version 10.
    let (old, new) = (namespace("shop", "old", 1), namespace("shop", "new", 20));
    // Three pods start in the old namespace. The first reconcile binds the pods `bound` and
    // `static`, but not the pod `unbound`, which starts after it.
    let bound = node.start_pod("shop", "bound");
    // A static pod has no resource version, and keeps running while its namespace is recreated.
    let static_pod = PodRecord {
        revision: None,
        ..node.start_pod("shop", "static")
    };
    node.archive.track(static_pod.clone());
    assert_eq!(reconcile(Some(&old)), []);
    let unbound = node.start_pod("shop", "unbound");
    // Each pod gets one archived line, and the static pod two more lines in its live log.
    for pod in [&bound, &unbound, &static_pod] {
        node.write(pod, "main/0.log", &[(1, &pod.name)]);
    }
    node.delete_pod(&bound, 2);
    node.delete_pod(&unbound, 2);
    node.archive.keep_run("static", "main", 0, at(2));
    node.write(&static_pod, "main/1.log", &[(3, "before"), (7, "after")]);
    assert_eq!(node.search(&old, "").len(), 5);

    // The new namespace gets only the lines that the static pod wrote after second 5.
    let new = caravel_log_search::wire::Namespace {
        created: at(5),
        ..new
    };
    assert_eq!(node.search(&new, ""), ["after"]);
    // This deletes the archived logs of `bound` and `static`, which have the old namespace's UID.
    // `unbound` was last seen at resource version 10, and the namespace changed at 20. That change
    // could be an edit or a new creation, so the record is returned as undecided.
    assert_eq!(reconcile(Some(&new)), [unbound]);
    // `None` reports that the undecided pod no longer exists.
    node.archive.bind("unbound", None);
    assert_eq!(reconcile(Some(&new)), []);
    // No search finds `unbound` now, but its files are still in the archive.
    assert_eq!(node.kept_pods(), 1);
    node.delete_pod(&static_pod, 8);
    assert_eq!(node.search(&new, ""), ["after"]);
    // The namespace is deleted, and all its logs with it.
    reconcile(None);
    assert_eq!(node.kept_pods(), 0);
}

#[test]
fn the_first_format_of_kept_logs_still_opens() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/kept-logs");
    let top = tempfile::tempdir().unwrap();
    for pod in crate::files::entries(&fixture) {
        let copy = top.path().join("kept").join(pod.file_name());
        fs::create_dir_all(&copy).unwrap();
        for file in crate::files::entries(&pod.path()) {
            fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
    }
    // These are files that a power failure can leave behind.
    let damaged = top.path().join("kept/damaged");
    fs::create_dir(&damaged).unwrap();
    fs::write(damaged.join("pod.json"), "").unwrap();

    let node = Node::open(top, MIB);
    let shop = namespace("shop", "7c1d2f0a-5b7e-4c56-9a53-2f6f0c1e8d44", 9000);
    let found = node.search(&shop, "workload=deploy/web&labelSelector=app=web");
    assert_eq!(found, ["listening", "out of memory", "listening again"]);
    assert_eq!(node.kept_pods(), 1);
}
