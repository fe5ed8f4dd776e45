//! Tests which Jobs a CronJob starts, replaces and deletes.

use crate::testing::plan;

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}";

/// The current time in these tests is one minute past midnight.
fn cron(spec: &str, status: &str) -> String {
    let or = |member: &str, default: &str| {
        let given = spec.contains(member);
        if given {
            String::new()
        } else {
            format!("{member}: {default}")
        }
    };
    let (schedule, policy) = (
        or("schedule", "'*/1 * * * *'"),
        or("concurrencyPolicy", "Allow"),
    );
    format!(
        "
apiVersion: batch/v1
kind: CronJob
metadata: {{name: c, namespace: a, uid: c, creationTimestamp: 2025-12-31T23:00:30Z}}
spec:
  {schedule}
  {policy}
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 1
  jobTemplate: {{spec: {{template: {{spec: {{containers: []}}}}}}}}
  {spec}
status: {{{status}}}
"
    )
}

fn job(name: &str, due: &str, conditions: &str) -> String {
    let due = if due.is_empty() {
        String::new()
    } else {
        format!("annotations: {{batch.kubernetes.io/cronjob-scheduled-timestamp: '{due}'}}, ")
    };
    format!(
        "{{apiVersion: batch/v1, kind: Job, metadata: {{name: {name}, namespace: a, uid: {name}, {due}ownerReferences: [{{apiVersion: batch/v1, kind: CronJob, name: c, uid: c, controller: true}}]}}, \
         spec: {{template: {{}}}}, status: {{startTime: '2025-12-31T23:5{}:00Z', conditions: [{conditions}]}}}}",
        name.len() % 10
    )
}

#[tokio::test]
async fn jobs_start_by_the_clock() {
    let done = "{type: Complete, status: 'True'}";
    let last = "lastScheduleTime: 2026-01-01T00:00:00Z";
    let running = format!("{last}, active: [{{name: old, namespace: a, uid: old}}]");
    let next = "again at 2026-01-01T00:02:00Z\n";
    // The Job of 00:01, in minutes since 1970.
    let due = "create job a/c-29453761\n";
    let old = || job("old", "2026-01-01T00:00:00Z", "");
    let undecodable = || old().replace("template: {}", "template: undecodable");
    for (story, objects, expected) in [
        ("one is due", vec![cron("", last)], format!("{due}{next}")),
        ("it was started", vec![cron("", last), job("c-29453761", "2026-01-01T00:01:00Z", "")], format!("status cronjob a/c\n{next}")),
        ("the last of many that were missed", vec![cron("schedule: '0 * * * *'", "")], "create job a/c-29453760\nagain at 2026-01-01T01:00:00Z\n".to_owned()),
        (
            "too late",
            vec![cron("startingDeadlineSeconds: 30\n  schedule: '0 * * * *'", "")],
            "event Warning MissSchedule: Missed scheduled time to start a job: Thu, 01 Jan 2026 00:00:00 +0000\nagain at 2026-01-01T01:00:00Z\n".to_owned(),
        ),
        ("last run by a clock that was years ahead", vec![cron("", "lastScheduleTime: 2031-01-01T00:00:00Z")], format!("{due}{next}")),
        (
            "a clock that is behind does not forget the last run",
            vec![cron("schedule: '0 0 1 * *'", "lastScheduleTime: 2026-06-01T00:00:00Z")],
            "again at 2026-02-01T00:00:00Z\n".to_owned(),
        ),
        ("its Job of then is kept", vec![cron("", last), job("old", "2031-01-01T00:00:00Z", done)], format!("{due}{next}")),
        ("suspended", vec![cron("suspend: true", last)], String::new()),
        (
            "in its own time zone",
            vec![cron("schedule: '30 9 * * *'\n  timeZone: Asia/Tokyo", last)],
            "again at 2026-01-01T00:30:00Z\n".to_owned(),
        ),
        (
            "never",
            vec![cron("schedule: '0 0 30 2 *'", last)],
            "event Warning InvalidSchedule: invalid schedule: 0 0 30 2 * : it never fires\n".to_owned(),
        ),
        (
            "forbidden while one runs",
            vec![cron("concurrencyPolicy: Forbid", &running), old()],
            format!("event Normal JobAlreadyActive: Not starting job because prior execution is running and concurrency policy is Forbid\n{next}"),
        ),
        ("beside one that cannot be decoded", vec![cron("", last), undecodable()], format!("{due}{next}")),
        (
            "forbidden while an active one cannot be decoded",
            vec![cron("concurrencyPolicy: Forbid", &running), undecodable()],
            format!("event Normal JobAlreadyActive: Not starting job because prior execution is running and concurrency policy is Forbid\n{next}"),
        ),
        (
            "in place of one that is terminating",
            vec![cron("concurrencyPolicy: Replace", &running), old().replace("uid: old,", "uid: old, deletionTimestamp: 2026-01-01T00:00:30Z,")],
            format!("status cronjob a/c\ndelete job a/old background\n{due}{next}"),
        ),
        (
            "in place of one that runs",
            vec![cron("concurrencyPolicy: Replace", &running), old()],
            format!("status cronjob a/c\ndelete job a/old background\n{due}{next}"),
        ),
        (
            "ended ones are cleared away",
            vec![cron("suspend: true", &format!("{last}, active: [{{name: bb, namespace: a, uid: bb}}]")), job("a", "", done), job("bb", "", done)],
            "status cronjob a/c\nevent Normal SawCompletedJob: Saw completed job: bb, status: Complete\ndelete job a/a background\n".to_owned(),
        ),
        (
            "one that somebody made",
            vec![cron("suspend: true", last), job("mine", "", "")],
            "event Warning UnexpectedJob: Saw a job that the controller did not create or forgot: mine\n".to_owned(),
        ),
        (
            "one that is gone",
            vec![cron("suspend: true", &running)],
            "status cronjob a/c\nevent Normal MissingJob: Active job went missing: old\n".to_owned(),
        ),
    ] {
        let objects: Vec<String> = std::iter::once(NAMESPACE.to_owned()).chain(objects).collect();
        assert_eq!(plan(&super::CONTROLLER, "a/c", &objects).await, expected, "{story}");
    }
}
