//! Tests which Jobs a CronJob starts, replaces and deletes.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue.

use crate::testing::plan;

const NAMESPACE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}";
const UNSCHEDULED: &str = "";
const NO_CONDITIONS: &str = "";

/// A CronJob that runs every minute, unless `spec` has another schedule. The current time in these
/// tests is one minute past midnight.
fn cron(spec: &str, status: &str) -> String {
    let default_field = |field: &str, default: &str| {
        let given = spec.contains(field);
        if given {
            String::new()
        } else {
            format!("{field}: {default}")
        }
    };
    let (schedule, policy) = (
        default_field("schedule", "'*/1 * * * *'"),
        default_field("concurrencyPolicy", "Allow"),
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

/// A Job of the CronJob from `cron`. `due` is its scheduled time, or empty for a Job that a user
/// created. The length of its name sets its start time, so a longer name means a newer Job.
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
async fn jobs_are_started_on_schedule_and_cleaned_up() {
    let done = "{type: Complete, status: 'True'}";
    let ran_at_midnight = "lastScheduleTime: 2026-01-01T00:00:00Z";
    let running = format!("{ran_at_midnight}, active: [{{name: old, namespace: a, uid: old}}]");
    let requeue = "again at 2026-01-01T00:02:00Z\n";
    // The name of the Job for 00:01 ends with that time in minutes since 1970.
    let create_job = "create job a/c-29453761\n";
    let old = || job("old", "2026-01-01T00:00:00Z", NO_CONDITIONS);
    let undecodable = || old().replace("template: {}", "template: undecodable");
    for (case, objects, expected) in [
        ("a due run is started", vec![cron("", ran_at_midnight)], format!("{create_job}{requeue}")),
        ("a run that already has its Job is only recorded", vec![cron("", ran_at_midnight), job("c-29453761", "2026-01-01T00:01:00Z", NO_CONDITIONS)], format!("status cronjob a/c\n{requeue}")),
        ("only the latest missed run is started", vec![cron("schedule: '0 * * * *'", "")], "create job a/c-29453760\nagain at 2026-01-01T01:00:00Z\n".to_owned()),
        (
            "a run is skipped after its starting deadline",
            vec![cron("startingDeadlineSeconds: 30\n  schedule: '0 * * * *'", "")],
            "event Warning MissSchedule: Missed scheduled time to start a job: Thu, 01 Jan 2026 00:00:00 +0000\nagain at 2026-01-01T01:00:00Z\n".to_owned(),
        ),
        ("a lastScheduleTime years in the future is ignored", vec![cron("", "lastScheduleTime: 2031-01-01T00:00:00Z")], format!("{create_job}{requeue}")),
        (
            "a future lastScheduleTime is not overwritten while no run is due",
            vec![cron("schedule: '0 0 1 * *'", "lastScheduleTime: 2026-06-01T00:00:00Z")],
            "again at 2026-02-01T00:00:00Z\n".to_owned(),
        ),
        ("a Job that was scheduled years in the future blocks no run", vec![cron("", ran_at_midnight), job("old", "2031-01-01T00:00:00Z", done)], format!("{create_job}{requeue}")),
        ("suspended", vec![cron("suspend: true", ran_at_midnight)], String::new()),
        (
            "the schedule uses the CronJob's time zone",
            vec![cron("schedule: '30 9 * * *'\n  timeZone: Asia/Tokyo", ran_at_midnight)],
            "again at 2026-01-01T00:30:00Z\n".to_owned(),
        ),
        (
            "a schedule that never fires is reported",
            vec![cron("schedule: '0 0 30 2 *'", ran_at_midnight)],
            "event Warning InvalidSchedule: invalid schedule: 0 0 30 2 * : it never fires\n".to_owned(),
        ),
        (
            "Forbid starts no Job while another is active",
            vec![cron("concurrencyPolicy: Forbid", &running), old()],
            format!("event Normal JobAlreadyActive: Not starting job because prior execution is running and concurrency policy is Forbid\n{requeue}"),
        ),
        ("an undecodable Job blocks no run", vec![cron("", ran_at_midnight), undecodable()], format!("{create_job}{requeue}")),
        (
            "Forbid starts no Job while an active one cannot be decoded",
            vec![cron("concurrencyPolicy: Forbid", &running), undecodable()],
            format!("event Normal JobAlreadyActive: Not starting job because prior execution is running and concurrency policy is Forbid\n{requeue}"),
        ),
        (
            "Replace replaces a terminating Job",
            vec![cron("concurrencyPolicy: Replace", &running), old().replace("uid: old,", "uid: old, deletionTimestamp: 2026-01-01T00:00:30Z,")],
            format!("status cronjob a/c\ndelete job a/old background\n{create_job}{requeue}"),
        ),
        (
            "Replace replaces a running Job",
            vec![cron("concurrencyPolicy: Replace", &running), old()],
            format!("status cronjob a/c\ndelete job a/old background\n{create_job}{requeue}"),
        ),
        (
            "finished Jobs beyond the history limit are deleted",
            vec![cron("suspend: true", &format!("{ran_at_midnight}, active: [{{name: bb, namespace: a, uid: bb}}]")), job("a", UNSCHEDULED, done), job("bb", UNSCHEDULED, done)],
            "status cronjob a/c\nevent Normal SawCompletedJob: Saw completed job: bb, status: Complete\ndelete job a/a background\n".to_owned(),
        ),
        (
            "a Job that a user created is reported",
            vec![cron("suspend: true", ran_at_midnight), job("mine", UNSCHEDULED, NO_CONDITIONS)],
            "event Warning UnexpectedJob: Saw a job that the controller did not create or forgot: mine\n".to_owned(),
        ),
        (
            "an active Job that no longer exists is reported",
            vec![cron("suspend: true", &running)],
            "status cronjob a/c\nevent Normal MissingJob: Active job went missing: old\n".to_owned(),
        ),
    ] {
        let objects: Vec<String> = std::iter::once(NAMESPACE.to_owned()).chain(objects).collect();
        assert_eq!(plan(&super::CONTROLLER, "a/c", &objects).await, expected, "{case}");
    }
}
