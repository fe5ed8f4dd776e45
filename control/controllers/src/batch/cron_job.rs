//! The CronJob controller: starts Jobs on a schedule, and keeps a limited history of finished ones.
//!
//! Follows `pkg/controller/cronjob`. A Job is named after its scheduled minute, so a new leader
//! cannot start the same run a second time. After missed runs, only the latest is started, and only
//! within `startingDeadlineSeconds`.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order. A
//! [`Planner`] builds it.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::cron::{self, Schedule};
use caravel_api::{Kind, ObjectMetaExt, ObjectName, Uid, time};
use caravel_store::{Entry, Undecodable};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::job::conditions;
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, its_controller, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{
    Action, Deletion, Plan, Propagation, WriteEvents, name_of, reference,
};
use crate::query::annotations::SCHEDULED_TIMESTAMP;
use crate::query::namespaces::{self, is_active};
use crate::query::outline::Outline;
use crate::query::ownership::OwnerId;
use crate::workload::adoption;
use daylight_saving::Timetable;

mod daylight_saving;

pub const CONTROLLER: Controller = Controller {
    name: "cronjob",
    identity: IDENTITY,
    workers: 5,
    // A CronJob is reconciled when it changes, when its namespace becomes active or inactive, and
    // when one of its Jobs changes.
    wakes: &[
        on::<CronJob>(itself),
        namespaces::on_activity_change::<CronJob>(),
        on::<Job>(its_controller::<CronJob>),
    ],
    reconcile,
};

const IDENTITY: &str = "cronjob-controller";
/// This many missed runs cause a `TooManyMissedTimes` warning.
const TOO_MANY_MISSED_RUNS: i64 = 100;
/// If a stored time, such as `lastScheduleTime`, is more than this many seconds in the future, the
/// time is ignored: either the clock that wrote it or this server's clock is wrong. Upstream would
/// start no Job until that time.
const MAX_FUTURE_SECONDS: i64 = 86_400;
/// If the time of the last run is ignored for that reason, it is unknown which runs were missed.
/// A run is then started only if it became due at most this many seconds ago.
const CATCH_UP_SECONDS: i64 = 59;

/// A CronJob, its Jobs, and the status and plan that this reconcile builds.
struct Planner<'a> {
    cron_job: &'a CronJob,
    /// The Jobs without their large fields, by start time. Those that have not started come last.
    jobs: Vec<Outline<Job>>,
    status: CronJobStatus,
    now: Timestamp,
    plan: Plan,
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(cron_job) = cluster.get::<CronJob>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut planner = Planner {
        jobs: jobs_of(cluster, &cron_job),
        status: cron_job.status.clone().unwrap_or_default(),
        cron_job: &cron_job,
        now: context.now,
        plan: Plan::nothing(),
    };
    planner.sync_status();
    planner.trim_history();
    let is_deleting =
        cron_job.metadata.deletion_timestamp.is_some() || !is_active(cluster, &key.namespace);
    if !is_deleting && cron_job.spec.suspend != Some(true) {
        planner.follow_schedule(cluster);
    }
    Ok(planner.into_plan())
}

/// The Jobs that the CronJob controls, including those that it did not create, by start time.
fn jobs_of(cluster: &Cluster, cron_job: &CronJob) -> Vec<Outline<Job>> {
    let cron_job_uid = cron_job.metadata.uid();
    let mut jobs: Vec<Outline<Job>> = OwnerId::from(&cron_job.metadata)
        .entries::<Job>(cluster)
        .filter(|entry| {
            entry
                .meta
                .controller()
                .is_some_and(|owner| owner.uid == cron_job_uid)
        })
        .filter_map(|entry| {
            Outline::of(entry)
                .ok()
                .or_else(|| stand_in_if_active(cron_job, entry))
        })
        .collect();
    jobs.sort_by_cached_key(|job| {
        let started = job
            .status
            .as_ref()
            .and_then(|status| status.start_time.as_ref());
        (
            started.map_or(Timestamp::MAX, |time| time.0),
            job.metadata.name.clone(),
        )
    });
    jobs
}

/// Returns a stand-in for a Job that cannot be decoded, if `status.active` lists the Job. The
/// stand-in counts as running, so that the concurrency policy still holds.
fn stand_in_if_active(cron_job: &CronJob, entry: &Entry) -> Option<Outline<Job>> {
    let mut active = cron_job.status.as_ref()?.active.iter().flatten();
    let listed = active.find(|listed| listed.uid.as_deref() == Some(entry.meta.uid.as_str()))?;
    let metadata = ObjectMeta {
        name: Some(entry.meta.name.clone()),
        namespace: cron_job.metadata.namespace.clone(),
        uid: listed.uid.clone(),
        ..ObjectMeta::default()
    };
    Some(Outline::from(Job {
        metadata,
        ..Job::default()
    }))
}

fn uid(job: &Job) -> &str {
    job.metadata.uid()
}

/// The time for which this controller scheduled the Job. It is `None` if something else created the
/// Job.
fn scheduled_time(job: &Job) -> Option<Timestamp> {
    job.metadata
        .annotations
        .as_ref()?
        .get(SCHEDULED_TIMESTAMP)?
        .parse()
        .ok()
}

impl Planner<'_> {
    /// Adds a Normal Event about the CronJob to the plan.
    fn inform(&mut self, reason: &str, message: String) {
        let event = EventRecord::normal(reference(self.cron_job), IDENTITY, reason, message);
        self.plan.push(Action::Emit(event));
    }

    /// Adds a Warning Event about the CronJob to the plan.
    fn warn(&mut self, reason: &str, message: String) {
        let event = EventRecord::warning(reference(self.cron_job), IDENTITY, reason, message);
        self.plan.push(Action::Emit(event));
    }

    /// Whether a stored time is not so far in the future that it must be ignored.
    fn is_plausible(&self, stored: Timestamp) -> bool {
        stored <= time::after(self.now, MAX_FUTURE_SECONDS)
    }

    /// The time of the last run, or else of the CronJob's creation.
    fn last_run_or_creation(&self) -> Timestamp {
        let created = self.cron_job.metadata.creation_timestamp.as_ref();
        let last = self.status.last_schedule_time.as_ref().or(created);
        last.map_or(self.now, |time| time.0)
    }

    /// The time after which scheduled runs have yet to be started. That is normally the time of the
    /// last run. If that time is far in the future, only the runs of the last minute are started.
    fn due_after(&self) -> Timestamp {
        let stored = self.last_run_or_creation();
        if self.is_plausible(stored) {
            stored
        } else {
            time::after(self.now, -CATCH_UP_SECONDS)
        }
    }

    /// The UIDs in `status.active`.
    fn active_uids(&self) -> BTreeSet<String> {
        let active = self.status.active.iter().flatten();
        active.filter_map(|listed| listed.uid.clone()).collect()
    }

    /// Updates the status from the Jobs that exist.
    fn sync_status(&mut self) {
        // An `@every` schedule counts from the last run, so it would never fire while
        // `lastScheduleTime` is far in the future. Reset that time. Other schedules leave it as it
        // is, in case this server's clock is the wrong one.
        if self.cron_job.spec.schedule.contains("@every")
            && !self.is_plausible(self.last_run_or_creation())
        {
            self.status.last_schedule_time = Some(time::time(self.now));
        }
        // Update the times in the status from the Jobs, and compare the Jobs with `status.active`.
        let listed_uids = self.active_uids();
        let jobs = self.jobs.clone();
        for job in &jobs {
            let scheduled_at = scheduled_time(job).filter(|at| self.is_plausible(*at));
            if let Some(scheduled_at) = scheduled_at {
                self.advance_last_schedule_time(scheduled_at);
            }
            self.advance_last_successful_time(job);
            let is_listed = listed_uids.contains(uid(job));
            if let Some(condition) = conditions::finished(job) {
                if is_listed {
                    let name = job.metadata.name();
                    let message = format!("Saw completed job: {name}, status: {}", condition.type_);
                    self.inform("SawCompletedJob", message);
                }
            } else if !is_listed && job.metadata.deletion_timestamp.is_none() {
                self.handle_unlisted(job, scheduled_at);
            }
        }
        self.prune_active(&jobs);
    }

    /// Moves `lastScheduleTime` forward to the scheduled time of an existing Job. Creating a Job
    /// and updating the status are two writes, and the leader may change between them. Every
    /// reconcile therefore derives the time from the Jobs, so that no run goes unrecorded.
    fn advance_last_schedule_time(&mut self, scheduled_at: Timestamp) {
        let last = self.status.last_schedule_time.as_ref().map(|last| last.0);
        if last.is_none_or(|last| last < scheduled_at || !self.is_plausible(last)) {
            self.status.last_schedule_time = Some(time::time(scheduled_at));
        }
    }

    fn advance_last_successful_time(&mut self, job: &Job) {
        let job_status = job.status.as_ref();
        let Some(completed) = job_status.and_then(|status| status.completion_time.as_ref()) else {
            return;
        };
        let last = &mut self.status.last_successful_time;
        if last.as_ref().is_none_or(|last| last.0 < completed.0) {
            *last = Some(completed.clone());
        }
    }

    /// Handles an unfinished Job that `status.active` does not list. If this controller created the
    /// Job, it is added. A Job without a scheduled time, as from a user, only causes a warning.
    fn handle_unlisted(&mut self, job: &Job, scheduled_at: Option<Timestamp>) {
        if scheduled_at.is_some() {
            let active = self.status.active.get_or_insert_default();
            active.push(reference(job));
        } else {
            let name = job.metadata.name();
            let message = format!("Saw a job that the controller did not create or forgot: {name}");
            self.warn("UnexpectedJob", message);
        }
    }

    /// Removes the Jobs that have finished or no longer exist from `status.active`.
    fn prune_active(&mut self, jobs: &[Outline<Job>]) {
        let existing: BTreeMap<&str, &Outline<Job>> =
            jobs.iter().map(|job| (uid(job), job)).collect();
        for listed in self.status.active.take().into_iter().flatten() {
            let listed_uid = listed.uid.as_deref().unwrap_or_default();
            let Some(job) = existing.get(listed_uid) else {
                let name = listed.name.unwrap_or_default();
                self.inform("MissingJob", format!("Active job went missing: {name}"));
                continue;
            };
            if !conditions::is_finished(job) {
                self.status.active.get_or_insert_default().push(listed);
            }
        }
    }

    /// Deletes the oldest finished Jobs beyond the history limits.
    fn trim_history(&mut self) {
        let spec = &self.cron_job.spec;
        for (condition_type, limit) in [
            (conditions::COMPLETE, spec.successful_jobs_history_limit),
            (conditions::FAILED, spec.failed_jobs_history_limit),
        ] {
            let Some(limit) = limit else { continue };
            let has_this_result = |job: &&Outline<Job>| {
                conditions::finished(job).is_some_and(|condition| condition.type_ == condition_type)
            };
            let jobs: Vec<Outline<Job>> =
                self.jobs.iter().filter(has_this_result).cloned().collect();
            let surplus = jobs
                .len()
                .saturating_sub(usize::try_from(limit).unwrap_or(0));
            let deletes: Vec<Action> = jobs[..surplus]
                .iter()
                .filter(|job| job.metadata.deletion_timestamp.is_none())
                .map(|job| self.deletion_of(job))
                .collect();
            // A refused deletion must not stop the later actions of the plan.
            self.plan.isolate(deletes);
        }
    }

    fn deletion_of(&self, job: &Job) -> Action {
        let delete = Action::Delete {
            resource_type: Job::resource_type().into(),
            name: name_of(job),
            how: Deletion {
                uid: Uid::from(uid(job)),
                propagation: Some(Propagation::Background),
                ..Deletion::default()
            },
            events: None,
        };
        delete.with_events(WriteEvents {
            about: reference(self.cron_job),
            // `{name}` and `{error}` are filled in later.
            on_success: ("SuccessfulDelete", "Deleted job {name}".to_owned()),
            on_failure: ("FailedDelete", "Deleted job: {error}".to_owned()),
        })
    }

    /// Starts the Job that is due, if any, and requeues at the next scheduled time.
    fn follow_schedule(&mut self, cluster: &Cluster) {
        let Some(timetable) = self.timetable_or_warn() else {
            return;
        };
        // Compute the next run from the previous one, since an `@every` schedule counts from there.
        // A run that is due now counts as the previous one.
        let due_after = self.due_after();
        let previous_run = timetable
            .latest(due_after, self.now)
            .unwrap_or(due_after.min(self.now));
        let Some(next_run) = timetable.next(previous_run) else {
            let schedule = &self.cron_job.spec.schedule;
            let message = format!("invalid schedule: {schedule} : it never fires");
            self.warn("InvalidSchedule", message);
            return;
        };
        // Reconcile again at the next run.
        self.plan.again(next_run);
        if let Some(due) = self.latest_due_run(&timetable) {
            self.start_job(cluster, due);
        }
    }

    /// The CronJob's schedule in its time zone. If either is invalid, this emits a warning.
    fn timetable_or_warn(&mut self) -> Option<Timetable> {
        let spec = &self.cron_job.spec;
        let schedule = match Schedule::parse(&spec.schedule) {
            Ok(schedule) => schedule,
            Err(error) => {
                let message = format!("unparseable schedule: {:?} : {error}", spec.schedule);
                self.warn("UnparseableSchedule", message);
                return None;
            }
        };
        let Some(name) = spec.time_zone.as_deref() else {
            return Some(Timetable::new(&spec.schedule, schedule, TimeZone::UTC));
        };
        let Some(zone) = cron::zone(name) else {
            let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
            self.warn("UnknownTimeZone", message);
            return None;
        };
        Some(Timetable::new(&spec.schedule, schedule, zone))
    }

    /// The latest scheduled time for which no Job was started, unless its starting deadline has
    /// passed. It also warns of missed runs.
    fn latest_due_run(&mut self, timetable: &Timetable) -> Option<Timestamp> {
        let since = self.due_after();
        let due = timetable.latest(since, self.now)?;
        let deadline = self.cron_job.spec.starting_deadline_seconds;
        if deadline.is_some_and(|seconds| time::after(due, seconds) < self.now) {
            let date = due.strftime("%a, %d %b %Y %H:%M:%S %z");
            let message = format!("Missed scheduled time to start a job: {date}");
            self.warn("MissSchedule", message);
            return None;
        }
        // Estimate the number of missed runs from the length of the first interval.
        let first = timetable.next(since)?;
        let interval = timetable.next(first)?.as_second() - first.as_second();
        let missed_runs = (due.as_second() - first.as_second()) / interval.max(1);
        if missed_runs >= TOO_MANY_MISSED_RUNS {
            let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
            self.warn("TooManyMissedTimes", message.to_owned());
        }
        Some(due)
    }

    /// Creates the Job for the scheduled time `due`, as the concurrency policy allows. The status
    /// lists that Job only after the next reconcile has seen it.
    fn start_job(&mut self, cluster: &Cluster, due: Timestamp) {
        let job = self.build_job(due);
        let name = name_of(&job);
        if cluster
            .entry(&Job::resource_type().key(&name.namespace, &name.name))
            .is_some()
        {
            // The name is taken, either by a Job with another owner, or by a Job that was scheduled
            // for another second of the same minute.
            return;
        }
        let active = self.status.active.clone().unwrap_or_default();
        match self.cron_job.spec.concurrency_policy.as_deref() {
            Some("Forbid") if !active.is_empty() => {
                let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
                self.inform("JobAlreadyActive", message.to_owned());
                return;
            }
            Some("Replace") => {
                let listed = self.active_uids();
                for running in self.jobs.iter().filter(|job| listed.contains(uid(job))) {
                    let delete = self.deletion_of(running);
                    self.plan.push(delete);
                }
                self.status.active = None;
            }
            _ => {}
        }
        self.plan
            .push(Action::create(&job).with_events(WriteEvents {
                about: reference(self.cron_job),
                on_success: ("SuccessfulCreate", "Created job {name}".to_owned()),
                on_failure: ("FailedCreate", "Error creating job: {error}".to_owned()),
            }));
    }

    /// Builds the Job for a scheduled time. Its name contains the minute, so a CronJob starts at
    /// most one Job a minute.
    fn build_job(&self, due: Timestamp) -> Job {
        let metadata = &self.cron_job.metadata;
        let template = self.cron_job.spec.job_template.clone();
        let template_metadata = template.metadata.unwrap_or_default();
        let zone = self.cron_job.spec.time_zone.as_deref().and_then(cron::zone);
        let local = due.to_zoned(zone.unwrap_or(TimeZone::UTC));
        let scheduled_at = if local.offset().is_zero() {
            time::rfc3339(due)
        } else {
            local.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
        };
        let mut annotations = template_metadata.annotations.unwrap_or_default();
        annotations.insert(SCHEDULED_TIMESTAMP.to_owned(), scheduled_at);
        let name = metadata.name();
        Job {
            metadata: ObjectMeta {
                name: Some(format!("{name}-{}", due.as_second() / 60)),
                namespace: metadata.namespace.clone(),
                labels: template_metadata.labels,
                annotations: Some(annotations),
                owner_references: Some(vec![adoption::controller_reference(self.cron_job)]),
                ..ObjectMeta::default()
            },
            spec: template.spec,
            status: None,
        }
    }

    /// Completes the plan with the status update, if the status has changed.
    fn into_plan(mut self) -> Plan {
        let active = self.status.active.take();
        self.status.active = active.filter(|active| !active.is_empty());
        if self.cron_job.status.as_ref() != Some(&self.status) {
            let mut updated = self.cron_job.clone();
            updated.status = Some(self.status);
            // The status is written before the plan's other writes. It describes only what has
            // already happened, so it does not depend on them.
            self.plan.actions.insert(0, Action::update_status(&updated));
        }
        self.plan
    }
}

#[cfg(test)]
mod tests;
