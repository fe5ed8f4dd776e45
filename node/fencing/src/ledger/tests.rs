//! Tests of the ledger, which tracks fenced pods. A *fenced* pod has opted in to run only while its
//! node keeps renewing its Lease. Each case is a sequence of events for one pod, and the resulting
//! `Permit`, which says whether the pod may run.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;

fn pod(uid: &str, fencing: &str, grace: Option<i64>) -> Pod {
    let metadata = json!({"namespace": "a", "name": "p", "uid": uid, "deletionGracePeriodSeconds": grace,
        "annotations": {"caravel.io/fencing": fencing}});
    serde_json::from_value(json!({"metadata": metadata})).unwrap()
}

fn open(root: &Path) -> Ledger {
    let settings = Settings {
        lease: Duration::from_secs(3600),
        ..Settings::default()
    };
    Ledger::open(settings, root, &root.join("run")).unwrap()
}

/// Applies the space-separated events to a new ledger, and returns the pod's permit.
///
/// - `opt-in`, `opt-out`: the pod gains or loses its fencing annotation.
/// - `renew`: the Lease is renewed, and the API server still has the pod.
/// - `revoked`: the Lease is renewed, but the response says that the control plane has revoked the
///   pod's right to run on this node.
/// - `deleted`, `replaced`, `finalizing`: the Lease is renewed, but the pod is missing, has another
///   UID, or was force-deleted and is kept only by a finalizer.
/// - `expire`: the time until which the pod may run passes.
/// - `stop`: the pod's containers are confirmed to have been killed.
/// - `idle`: the pod's worker asks for the permit, and has no container.
/// - `starting`: the pod's worker asks for the permit while it is starting a container.
/// - `release`: the pod has been cleaned up.
/// - `restart`, `reboot`: the daemon or the whole machine restarts.
fn permit_after(events: &str) -> Permit {
    let root = tempfile::tempdir().unwrap();
    let mut ledger = open(root.path());
    let fenced_pod = pod("u", "lease", None);
    for event in events.split(' ') {
        // Simulates a renewal of the Lease. `revoked` has the UIDs that the response revokes, and
        // `read` is the pod that the API server has under the name `p`.
        let renew = |revoked: &[String], read: Option<&Pod>| {
            let renewal = ledger.begin(Duration::ZERO);
            for (uid, name) in ledger
                .extend(&renewal, &revoked.iter().cloned().collect())
                .unwrap()
            {
                assert_eq!(name, ObjectName::new("a", "p"));
                ledger.confirm(&renewal, &uid, read).unwrap();
            }
        };
        match event {
            "opt-in" => ledger.follow(&fenced_pod).unwrap(),
            "opt-out" => ledger.follow(&pod("u", "", None)).unwrap(),
            "renew" => renew(&[], Some(&fenced_pod)),
            "revoked" => renew(&["u".into()], Some(&fenced_pod)),
            "deleted" => renew(&[], None),
            "replaced" => renew(&[], Some(&pod("v", "lease", None))),
            "finalizing" => renew(&[], Some(&pod("u", "lease", Some(0)))),
            "expire" => ledger.deadlines.set("u", Duration::ZERO).unwrap(),
            "stop" => ledger.deadlines.confirm_stop("u", Duration::ZERO).unwrap(),
            "idle" | "starting" => _ = ledger.permit("u", event == "starting"),
            "release" => ledger.release("u").unwrap(),
            "restart" => ledger = open(root.path()),
            "reboot" => {
                std::fs::remove_dir_all(root.path().join("run")).unwrap();
                ledger = open(root.path());
            }
            other => panic!("{other}"),
        }
    }
    ledger.permit("u", false)
}

#[test]
fn a_pod_starts_only_while_it_provably_belongs_to_this_node() {
    use Permit::{Expired, Granted, NotFenced, Stopped, Unconfirmed};
    for (events, expected) in [
        ("opt-out renew", NotFenced),
        // A new pod may start only after a renewal and a read that finds the pod.
        ("opt-in", Unconfirmed),
        ("opt-in deleted", Unconfirmed),
        ("opt-in renew", Granted),
        ("opt-in renew revoked", Expired),
        // A restarted daemon has to confirm the pod again.
        ("opt-in renew restart", Unconfirmed),
        ("opt-in renew restart renew", Granted),
        // An expired pod resumes only once it was killed and no container is still starting.
        ("opt-in renew expire idle renew", Expired),
        ("opt-in renew expire stop starting renew", Stopped),
        ("opt-in renew expire stop idle renew", Granted),
        // A killed pod does not resume if it no longer belongs to this node.
        ("opt-in renew expire stop idle revoked", Stopped),
        ("opt-in renew expire stop idle deleted", Stopped),
        ("opt-in renew expire stop idle replaced", Stopped),
        ("opt-in renew expire stop idle finalizing", Stopped),
        // After a reboot, a fenced pod counts as expired.
        ("opt-in reboot opt-out", Expired),
        ("opt-in renew reboot stop idle renew", Granted),
        // The pod is deleted and has no worker to clean it up, so the ledger releases it.
        ("opt-in renew reboot stop deleted", NotFenced),
        // A pod that opts out stays fenced until a renewal has confirmed it.
        ("opt-in renew opt-out", Granted),
        ("opt-in renew opt-out renew reboot", NotFenced),
        ("opt-in renew opt-out expire stop idle revoked", Stopped),
        // A released pod leaves no record that a reboot could find.
        ("opt-in renew release reboot", NotFenced),
    ] {
        assert_eq!(permit_after(events), expected, "{events}");
    }
}

#[test]
fn a_deadline_counts_from_the_time_before_the_renewal_request_was_sent() {
    let root = tempfile::tempdir().unwrap();
    let ledger = open(root.path());
    ledger.follow(&pod("u", "lease", None)).unwrap();
    let renewal = ledger.begin(Duration::ZERO);
    let latest = ledger.settings.deadline(now());
    ledger.extend(&renewal, &BTreeSet::new()).unwrap();
    assert!(matches!(ledger.term("u"), Term::Valid(deadline) if deadline <= latest));
}

#[test]
fn a_record_written_by_an_earlier_version_is_read() {
    let run = tempfile::tempdir().unwrap();
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade");
    let ledger = Ledger::open(Settings::default(), &data, run.path()).unwrap();
    let uid = "6f1d0c52-3b7e-4a19-9c44-0e5a8d27b613";
    assert_eq!(ledger.permit(uid, false), Permit::Expired);
    assert_eq!(
        ledger.entries.lock()[uid].name,
        ObjectName::new("default", "db-0")
    );
}
