//! Sequences of events for one pod, and the permit that results from each.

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

fn play(story: &str) -> Permit {
    let root = tempfile::tempdir().unwrap();
    let mut ledger = open(root.path());
    let own = pod("u", "lease", None);
    for event in story.split(' ') {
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
            "opt-in" => ledger.follow(&own).unwrap(),
            "opt-out" => ledger.follow(&pod("u", "", None)).unwrap(),
            "renew" => renew(&[], Some(&own)),
            "revoked" => renew(&["u".into()], Some(&own)),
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
fn a_pod_starts_only_while_it_is_provably_this_nodes() {
    use Permit::{Expired, Granted, NotFenced, Stopped, Unconfirmed};
    for (story, expected) in [
        ("opt-out renew", NotFenced),
        ("opt-in", Unconfirmed),
        ("opt-in deleted", Unconfirmed),
        ("opt-in renew", Granted),
        ("opt-in renew revoked", Expired),
        ("opt-in renew restart", Unconfirmed),
        ("opt-in renew restart renew", Granted),
        ("opt-in renew expire idle renew", Expired),
        ("opt-in renew expire stop starting renew", Stopped),
        ("opt-in renew expire stop idle renew", Granted),
        ("opt-in renew expire stop idle revoked", Stopped),
        ("opt-in renew expire stop idle deleted", Stopped),
        ("opt-in renew expire stop idle replaced", Stopped),
        ("opt-in renew expire stop idle finalizing", Stopped),
        ("opt-in reboot opt-out", Expired),
        ("opt-in renew reboot stop idle renew", Granted),
        ("opt-in renew reboot stop deleted", NotFenced),
        ("opt-in renew opt-out", Granted),
        ("opt-in renew opt-out renew reboot", NotFenced),
        ("opt-in renew opt-out expire stop idle revoked", Stopped),
        ("opt-in renew release reboot", NotFenced),
    ] {
        assert_eq!(play(story), expected, "{story}");
    }
}

#[test]
fn a_deadline_counts_from_before_the_request() {
    let root = tempfile::tempdir().unwrap();
    let ledger = open(root.path());
    ledger.follow(&pod("u", "lease", None)).unwrap();
    let renewal = ledger.begin(Duration::ZERO);
    let latest = ledger.settings.deadline(now());
    ledger.extend(&renewal, &BTreeSet::new()).unwrap();
    assert!(matches!(ledger.term("u"), Term::Valid(deadline) if deadline <= latest));
}

#[test]
fn the_stored_record_of_a_release_is_read() {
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
