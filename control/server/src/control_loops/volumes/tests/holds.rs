//! A new claim gets no empty volume while a repository may have its data.

use caravel_backup::{RECOVERY, SKIPPED};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_new_claim_with_backups_waits_for_a_decision() {
    let fixture = Fixture::start().boxed_local().await;
    let unused = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": LOCAL_PATH, "metadata": {"name": "unused",
        "annotations": {"caravel.io/backup-repository": "/first", "caravel.io/backup-secret": "s"}}});
    fixture.executor.put(&unused).await.unwrap();
    let probed = |exists: bool| vec![json!({"Done": {"Probed": {"exists": exists}}})];
    // The class `local` already has volumes, and the class `plain` has no backups.
    for (class, annotations, response, is_provisioned) in [
        ("local", json!({}), probed(false), true),
        ("local", json!({}), probed(true), false),
        ("local", json!({RECOVERY: SKIPPED}), probed(true), true),
        ("local", json!({}), failed(), true),
        ("unused", json!({}), failed(), false),
        ("plain", json!({}), probed(true), true),
    ] {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": "default", "name": "new", "uid": "new", "annotations": annotations}});
        fixture.executor.put(&claim).await.unwrap();
        fixture.script.lock().response_lines = response;
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "new"},
            "spec": {"storageClassName": class, "claimRef": {"namespace": "default", "name": "new", "uid": "new"}}});
        let api = fixture.server.api();
        let result = hold::check(&api, None, "n", &volume).boxed_local().await;
        assert_eq!(result.is_ok(), is_provisioned, "{class} {claim} {result:?}");
    }
}
