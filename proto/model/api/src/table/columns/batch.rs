//! The columns that `kubectl get` prints for Jobs and CronJobs.

use jiff::Timestamp;
use serde_json::Value;

use super::workload::{CONTAINERS, IMAGES, template_cells};
use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, number_at, or_none, since, text_at,
    value_at,
};
use crate::values::time;

pub(crate) const PRINTERS: Printers = &[("batch", "Job", &JOB), ("batch", "CronJob", &CRON_JOB)];

const SELECTOR: Column = Column::text(
    "Selector",
    "A label query over pods that should match the pod count. Normally, the system sets this field for you.",
)
.wide();

const JOB: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Status", "Status of the job."),
        Column::text(
            "Completions",
            "The number of pods which reached phase Succeeded. The value increases monotonically for a given spec. However, it may decrease in reaction to scale down of elastic indexed jobs.",
        ),
        Column::text("Duration", "Time required to complete the job."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let mut cells = vec![
            name(object),
            status(object).into(),
            completions(object).into(),
            duration(object, now).into(),
            age(object, now),
        ];
        cells.extend(template_cells(value_at(object, "spec")));
        cells
    },
};

fn status(job: &Value) -> &'static str {
    let has_condition = |kind: &str| {
        list_at(job, "status.conditions")
            .iter()
            .any(|condition| condition["type"] == kind && condition["status"] == "True")
    };
    if has_condition("Complete") {
        "Complete"
    } else if has_condition("Failed") {
        "Failed"
    } else if !value_at(job, "metadata.deletionTimestamp").is_null() {
        "Terminating"
    } else if has_condition("Suspended") {
        "Suspended"
    } else if has_condition("FailureTarget") {
        "FailureTarget"
    } else if has_condition("SuccessCriteriaMet") {
        "SuccessCriteriaMet"
    } else {
        "Running"
    }
}

fn completions(job: &Value) -> String {
    let succeeded = number_at(job, "status.succeeded");
    match (
        value_at(job, "spec.completions").as_i64(),
        number_at(job, "spec.parallelism"),
    ) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    }
}

fn duration(job: &Value, now: Timestamp) -> String {
    let start = text_at(job, "status.startTime").parse::<Timestamp>();
    let end = text_at(job, "status.completionTime").parse().unwrap_or(now);
    start
        .map(|start| time::since(start, end))
        .unwrap_or_default()
}

const CRON_JOB: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Schedule",
            "The schedule in Cron format, see https://en.wikipedia.org/wiki/Cron.",
        ),
        Column::text(
            "Timezone",
            "The time zone name for the given schedule, see https://en.wikipedia.org/wiki/List_of_tz_database_time_zones.",
        ),
        Column {
            kind: "boolean",
            ..Column::text(
                "Suspend",
                "This flag tells the controller to suspend subsequent executions, it does not apply to already started executions.  Defaults to false.",
            )
        },
        Column::number("Active", "A list of pointers to currently running jobs."),
        Column::text(
            "Last Schedule",
            "Information when was the last time the job was successfully scheduled.",
        ),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let suspend = match value_at(object, "spec.suspend").as_bool() {
            Some(true) => "True",
            Some(false) => "False",
            None => "<unset>",
        };
        let last = text_at(object, "status.lastScheduleTime");
        let last = if last.is_empty() {
            "<none>".to_owned()
        } else {
            since(last, now)
        };
        let mut cells = vec![
            name(object),
            text_at(object, "spec.schedule").into(),
            or_none(text_at(object, "spec.timeZone")),
            suspend.into(),
            list_at(object, "status.active").len().into(),
            last.into(),
            age(object, now),
        ];
        cells.extend(template_cells(value_at(object, "spec.jobTemplate.spec")));
        cells
    },
};

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn cells(printer: &Printer, object: &Value) -> Value {
        (printer.cells)(object, "2026-01-01T00:01:00Z".parse().unwrap()).into()
    }

    #[test]
    fn jobs_are_printed_as_upstream() {
        let status_completions_duration = |spec: Value, status: Value| {
            let object = json!({"metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec, "status": status});
            let cells = cells(&JOB, &object);
            json!([cells[1], cells[2], cells[3]])
        };
        let conditions = |kind: &str| json!([{"type": kind, "status": "True"}]);
        assert_eq!(
            status_completions_duration(json!({"completions": 3, "parallelism": 1}), json!({})),
            json!(["Running", "0/3", ""])
        );
        assert_eq!(
            status_completions_duration(
                json!({"parallelism": 2}),
                json!({"succeeded": 1, "startTime": "2026-01-01T00:00:10Z"})
            ),
            json!(["Running", "1/1 of 2", "50s"])
        );
        assert_eq!(
            status_completions_duration(
                json!({"completions": 1}),
                json!({"succeeded": 1, "conditions": conditions("Complete"), "startTime": "2026-01-01T00:00:10Z", "completionTime": "2026-01-01T00:00:13Z"})
            ),
            json!(["Complete", "1/1", "3s"])
        );
        assert_eq!(
            status_completions_duration(
                json!({"completions": 1}),
                json!({"conditions": conditions("Suspended")})
            )[0],
            "Suspended"
        );
    }

    #[test]
    fn a_job_is_shown_as_success_criteria_met_until_it_completes() {
        let met = json!({"type": "SuccessCriteriaMet", "status": "True"});
        let complete = json!({"type": "Complete", "status": "True"});
        let finishing = json!({"status": {"conditions": [met]}});
        let finished = json!({"status": {"conditions": [met, complete]}});
        assert_eq!(status(&finishing), "SuccessCriteriaMet");
        assert_eq!(status(&finished), "Complete");
    }

    #[test]
    fn a_cron_job_is_printed_as_upstream() {
        let object = json!({"metadata": {"name": "hello", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"schedule": "*/1 * * * *", "suspend": false, "jobTemplate": {"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}}},
            "status": {"active": [{}], "lastScheduleTime": "2026-01-01T00:00:50Z"}});
        assert_eq!(
            cells(&CRON_JOB, &object),
            json!([
                "hello",
                "*/1 * * * *",
                "<none>",
                "False",
                1,
                "10s",
                "60s",
                "c",
                "i",
                "<none>"
            ])
        );
    }
}
