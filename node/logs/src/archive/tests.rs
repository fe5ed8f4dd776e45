//! Tests of which logs a node keeps in its archive, for how long, and for which namespace.
//!
//! `Node::new` takes the archive's size limit, and `Node::open` simulates a restart of the daemon.
//! Times are in seconds, and archived logs expire after an hour. `namespace` takes a name, a UID
//! and a resource version. `Node::kept_pods` counts the pods that have a directory in the archive.

use std::fs;
use std::path::Path;

use caravel_log_search::wire::Namespace;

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
    // Archive the container's first run, `0.log`, at second 10. Deleting the pod an hour after the
    // start archives the second run.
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

/// The resource versions of the namespace `shop` before and after it is deleted and created again.
/// `Node::start_pod` gives each pod the version 10, which is between them.
const OLD_REVISION: u64 = 1;
const NEW_REVISION: u64 = 20;

fn old_shop() -> Namespace {
    namespace("shop", "old", OLD_REVISION)
}

/// The namespace `shop` after it was created again, at second 5.
fn new_shop() -> Namespace {
    Namespace {
        created: at(5),
        ..namespace("shop", "new", NEW_REVISION)
    }
}

/// *Binds* each pod that belongs to `current`, by storing that namespace's UID in the pod's record.
/// Deletes the logs that are bound to another UID, and returns the pods whose namespace is unknown.
fn reconcile(node: &Node, current: &Namespace) -> Vec<PodRecord> {
    let pods = node.archive.pods_of("shop");
    node.archive.reconcile(&pods, Some(current))
}

fn reconcile_after_namespace_deletion(node: &Node) {
    let pods = node.archive.pods_of("shop");
    node.archive.reconcile(&pods, None);
}

fn report_pod_deleted(node: &Node, pod: &PodRecord) {
    node.archive.bind(&pod.uid, None);
}

#[test]
fn a_recreated_namespace_gets_no_logs_of_a_pod_that_is_bound_to_the_old_one() {
    let node = Node::new(MIB);
    let pod = node.start_pod("shop", "bound");
    assert_eq!(reconcile(&node, &old_shop()), []);
    node.write(&pod, "main/0.log", &[(1, "archived")]);
    node.delete_pod(&pod, 2);
    assert_eq!(node.search(&old_shop(), ""), ["archived"]);

    assert!(node.search(&new_shop(), "").is_empty());
    assert_eq!(reconcile(&node, &new_shop()), []);
    assert_eq!(node.kept_pods(), 0);
}

#[test]
fn a_recreated_namespace_gets_no_logs_of_a_pod_that_was_never_bound() {
    let node = Node::new(MIB);
    let pod = node.start_pod("shop", "unbound");
    node.write(&pod, "main/0.log", &[(1, "archived")]);
    node.delete_pod(&pod, 2);
    assert_eq!(node.search(&old_shop(), ""), ["archived"]);

    assert!(node.search(&new_shop(), "").is_empty());
    // The namespace has changed since the pod was last seen. It may have been created again or
    // merely edited, so the caller must check whether the pod still exists.
    assert_eq!(reconcile(&node, &new_shop()), std::slice::from_ref(&pod));
    report_pod_deleted(&node, &pod);
    assert_eq!(reconcile(&node, &new_shop()), []);
    assert!(node.search(&new_shop(), "").is_empty());
    assert_eq!(node.kept_pods(), 0);
}

#[test]
fn a_recreated_namespace_gets_only_the_later_lines_of_a_static_pod() {
    let node = Node::new(MIB);
    // A static pod has no resource version, and keeps running while its namespace is recreated.
    let pod = PodRecord {
        revision: None,
        ..node.start_pod("shop", "static")
    };
    node.archive.track(pod.clone());
    assert_eq!(reconcile(&node, &old_shop()), []);
    node.write(&pod, "main/0.log", &[(1, "archived")]);
    node.archive.keep_run("static", "main", 0, at(2));
    node.write(&pod, "main/1.log", &[(3, "before"), (7, "after")]);
    assert_eq!(node.search(&old_shop(), "").len(), 3);

    // Only the line of second 7 is newer than the new namespace.
    assert_eq!(node.search(&new_shop(), ""), ["after"]);
    // This deletes the archived run. The pod's record stays, and is bound to the new namespace.
    assert_eq!(reconcile(&node, &new_shop()), []);
    assert_eq!(node.kept_pods(), 1);
    node.delete_pod(&pod, 8);
    assert_eq!(node.search(&new_shop(), ""), ["after"]);

    reconcile_after_namespace_deletion(&node);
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

#[test]
fn the_logs_of_one_pod_can_be_deleted() {
    let node = Node::new(MIB);
    let [leaky, other] = ["leaky", "other"].map(|name| {
        let pod = node.start_pod("shop", name);
        node.write(&pod, "main/0.log", &[(1, name)]);
        pod
    });
    assert_eq!(node.archive.delete_pod("shop", "leaky"), (0, true));
    node.delete_pod(&leaky, 2);
    node.delete_pod(&other, 2);
    assert_eq!(node.archive.delete_pod("elsewhere", "leaky"), (0, false));
    assert_eq!(node.archive.delete_pod("shop", "leaky"), (1, false));
    let node = Node::open(node.top, MIB);
    assert_eq!(node.search(&namespace("shop", "1", 1), ""), ["other"]);
    assert_eq!(node.kept_pods(), 1);
}
