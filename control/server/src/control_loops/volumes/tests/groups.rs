//! The backup of a volume starts the backups of its pods' other volumes.

use caravel_backup::operation::OPERATION;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_backup_includes_the_other_volumes_of_its_pod() {
    let fixture = Fixture::start().boxed_local().await;
    for name in ["a", "b", "c"] {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": "default", "name": name, "uid": name}, "spec": {"volumeName": name}});
        fixture.executor.put(&claim).await.unwrap();
    }
    fixture.put_pod("first", "db", &["a", "b"]).await;
    fixture.put_pod("second", "db", &["c"]).await;
    let id = fixture.perform("a", Request::Backup).boxed_local().await.id;
    let active = || {
        let operations = schedule::active(&fixture.cluster()).into_iter();
        Vec::from_iter(operations.map(|(volume, operation)| (volume, operation.id)))
    };
    assert_eq!(active(), [("b".to_owned(), id)]);

    let api = fixture.server.api();
    let record = Record {
        store: api.store().clone(),
        client: api.internal(UserInfo::apiserver(), None),
        volume: "b".to_owned(),
        annotation: OPERATION,
        id,
    };
    driver::run((record, fixture.turns.clone()))
        .boxed_local()
        .await;
    assert!(
        active().is_empty(),
        "the backup of b started that of a again"
    );
    let script = fixture.script.lock();
    let groups = script.jobs.iter().flat_map(|job| match &job.work {
        Work::Backup { together_with, .. } => together_with.clone(),
        _ => Default::default(),
    });
    assert_eq!(Vec::from_iter(groups), ["b", "a"]);
}
