//! The CronJob controller: starts Jobs on a schedule, and keeps a limited history of finished ones.
//!
//! Follows `pkg/controller/cronjob`. A Job is named after its scheduled minute, so a new leader
//! cannot start the same run a second time. After missed runs, only the latest is started, and only
//! within `startingDeadlineSeconds`.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order. An
//! `Outline` is a copy of an object without its large fields.

use std::collections::BTreeSet;

use caravel_api::cron::{self, Schedule};
use caravel_api::{Kind, ObjectMetaExt, ObjectName, Uid, time};
use caravel_store::{Entry, Undecodable};
use jiff::Timestamp;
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

/// A CronJob, its Jobs, and the status and plan that this reconcile builds.
struct Cron<'a> {
    object: &'a CronJob,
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
    let Some(object) = cluster.get::<CronJob>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut cron = Cron {
        jobs: jobs_of(cluster, &object),
        status: object.status.clone().unwrap_or_default(),
        object: &object,
        now: context.now,
        plan: Plan::nothing(),
    };
    cron.jobs.sort_by_cached_key(|job| {
        let started = job
            .status
            .as_ref()
            .and_then(|status| status.start_time.as_ref());
        (
            started.map_or(Timestamp::MAX, |time| time.0),
            job.metadata.name.clone(),
        )
    });
    cron.sync_status();
    cron.clean_up();
    let is_deleting =
        object.metadata.deletion_timestamp.is_some() || !is_active(cluster, &key.namespace);
    if !is_deleting && object.spec.suspend != Some(true) {
        cron.start(cluster);
    }
    Ok(cron.finish())
}

/// The Jobs that the CronJob controls, including those that it did not create.
fn jobs_of(cluster: &Cluster, cron: &CronJob) -> Vec<Outline<Job>> {
    let uid = cron.metadata.uid();
    OwnerId::from(&cron.metadata)
        .entries::<Job>(cluster)
        .filter(|entry| {
            entry
                .meta
                .controller()
                .is_some_and(|owner| owner.uid == uid)
        })
        .filter_map(|entry| {
            Outline::of(entry)
                .ok()
                .or_else(|| stand_in_if_active(cron, entry))
        })
        .collect()
}

/// Returns a stand-in for a Job that cannot be decoded, if `status.active` lists the Job. The
/// stand-in counts as running, so that the concurrency policy still holds.
fn stand_in_if_active(cron: &CronJob, entry: &Entry) -> Option<Outline<Job>> {
    let mut active = cron.status.as_ref()?.active.iter().flatten();
    let listed = active.find(|listed| listed.uid.as_deref() == Some(entry.meta.uid.as_str()))?;
    let metadata = ObjectMeta {
        name: Some(entry.meta.name.clone()),
        namespace: cron.metadata.namespace.clone(),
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

impl Cron<'_> {
    /// Adds an Event about the CronJob to the plan.
    fn emit(&mut self, warning: bool, reason: &str, message: String) {
        let about = reference(self.object);
        self.plan.push(Action::Emit(EventRecord {
            warning,
            ..EventRecord::normal(about, IDENTITY, reason, message)
        }));
    }

    /// The time of the last run, or else of the CronJob's creation.
    fn last_run_or_creation(&self) -> Timestamp {
        let created = self.object.metadata.creation_timestamp.as_ref();
        let last = self.status.last_schedule_time.as_ref().or(created);
        last.map_or(self.now, |time| time.0)
    }

    /// The time after which scheduled runs have yet to be started. That is normally the time of the
    /// last run. If that time is far in the future, only the runs of the last minute are started.
    fn due_after(&self) -> Timestamp {
        let stored = Some(self.last_run_or_creation())
            .filter(|stored| *stored <= time::after(self.now, MAX_FUTURE_SECONDS));
        stored.unwrap_or_else(|| time::after(self.now, -59))
    }

    /// The UIDs in `status.active`.
    fn active_uids(&self) -> BTreeSet<String> {
        let active = self.status.active.iter().flatten();
        active.filter_map(|listed| listed.uid.clone()).collect()
    }

    /// Updates the status from the Jobs that exist.
    fn sync_status(&mut self) {
        let (active, mut finished_uids) = (self.active_uids(), BTreeSet::new());
        let latest_plausible = time::after(self.now, MAX_FUTURE_SECONDS);
        // An `@every` schedule counts from the last run, so it would never fire while
        // `lastScheduleTime` is far in the future. Reset that time. Other schedules leave it as it
        // is, in case this server's clock is the wrong one.
        if self.object.spec.schedule.contains("@every")
            && self.last_run_or_creation() > latest_plausible
        {
            self.status.last_schedule_time = Some(time::time(self.now));
        }
        let jobs = self.jobs.clone();
        for job in &jobs {
            let name = job.metadata.name().to_owned();
            let due = scheduled_time(job).filter(|due| *due <= latest_plausible);
            // `lastScheduleTime` is derived from the existing Jobs. If it were written right after
            // a Job's creation, a change of leader between the two writes would lose it.
            if let Some(due) = due
                && self
                    .status
                    .last_schedule_time
                    .as_ref()
                    .is_none_or(|last| last.0 < due || last.0 > latest_plausible)
            {
                self.status.last_schedule_time = Some(time::time(due));
            }
            let listed = active.contains(uid(job));
            match conditions::finished(job) {
                Some(condition) if listed => {
                    finished_uids.insert(uid(job));
                    let message = format!("Saw completed job: {name}, status: {}", condition.type_);
                    self.emit(false, "SawCompletedJob", message);
                }
                None if listed || job.metadata.deletion_timestamp.is_some() => {}
                None if due.is_some() => {
                    let active = self.status.active.get_or_insert_default();
                    active.push(reference(&**job));
                }
                None => {
                    let message =
                        format!("Saw a job that the controller did not create or forgot: {name}");
                    self.emit(true, "UnexpectedJob", message);
                }
                _ => {}
            }
            let completed = job
                .status
                .as_ref()
                .and_then(|status| status.completion_time.clone());
            let last = &mut self.status.last_successful_time;
            if let Some(completed) = completed
                && last.as_ref().is_none_or(|last| last.0 < completed.0)
            {
                *last = Some(completed);
            }
        }
        let existing: BTreeSet<&str> = jobs.iter().map(|job| uid(job)).collect();
        for listed in self.status.active.take().into_iter().flatten() {
            let listed_uid = listed.uid.as_deref().unwrap_or_default();
            if finished_uids.contains(listed_uid) {
                continue;
            }
            if existing.contains(listed_uid) {
                self.status.active.get_or_insert_default().push(listed);
            } else {
                let message = format!(
                    "Active job went missing: {}",
                    listed.name.unwrap_or_default()
                );
                self.emit(false, "MissingJob", message);
            }
        }
    }

    /// Deletes the oldest finished Jobs beyond the history limits.
    fn clean_up(&mut self) {
        let spec = &self.object.spec;
        for (condition_type, limit) in [
            (conditions::COMPLETE, spec.successful_jobs_history_limit),
            (conditions::FAILED, spec.failed_jobs_history_limit),
        ] {
            let Some(limit) = limit else { continue };
            let ended = |job: &&Outline<Job>| {
                conditions::finished(job).is_some_and(|ended| ended.type_ == condition_type)
            };
            let jobs: Vec<Outline<Job>> = self.jobs.iter().filter(ended).cloned().collect();
            let surplus = jobs
                .len()
                .saturating_sub(usize::try_from(limit).unwrap_or(0));
            let deletes = jobs[..surplus]
                .iter()
                .filter(|job| job.metadata.deletion_timestamp.is_none())
                .map(|job| self.delete(job));
            let deletes: Vec<Action> = deletes.collect();
            // A refused deletion must not stop the later actions of the plan.
            self.plan.isolate(deletes);
        }
    }

    fn delete(&self, job: &Job) -> Action {
        let delete = Action::Delete {
            resource_type: Job::resource_type().into(),
            name: name_of(job),
            how: Deletion {
                uid: Uid::from(uid(job)),
                propagation: Some(Propagation::Background),
                ..Deletion::default()
            },
            note: None,
        };
        delete.with_events(WriteEvents {
            about: reference(self.object),
            // `{name}` and `{error}` are filled in later.
            on_success: ("SuccessfulDelete", "Deleted job {name}".to_owned()),
            on_failure: ("FailedDelete", "Deleted job: {error}".to_owned()),
        })
    }

    /// Starts the Job that is due, if any, and requeues at the next scheduled time.
    fn start(&mut self, cluster: &Cluster) {
        let spec = &self.object.spec;
        let schedule = match Schedule::parse(&spec.schedule) {
            Ok(schedule) => schedule,
            Err(error) => {
                let message = format!("unparseable schedule: {:?} : {error}", spec.schedule);
                return self.emit(true, "UnparseableSchedule", message);
            }
        };
        let schedule = match spec
            .time_zone
            .as_deref()
            .map(|name| (name, cron::zone(name)))
        {
            None => Timetable::new(&spec.schedule, schedule, jiff::tz::TimeZone::UTC),
            Some((_, Some(zone))) => Timetable::new(&spec.schedule, schedule, zone),
            Some((name, None)) => {
                let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
                return self.emit(true, "UnknownTimeZone", message);
            }
        };
        // `@every` counts from the last scheduled time, not from this reconcile.
        let last = self.due_after();
        let last = schedule
            .latest(last, self.now)
            .unwrap_or(last.min(self.now));
        let Some(next) = schedule.next(last) else {
            let message = format!("invalid schedule: {} : it never fires", spec.schedule);
            return self.emit(true, "InvalidSchedule", message);
        };
        // Reconcile again at the next run.
        self.plan.again(next);
        if let Some(due) = self.latest_due_run(&schedule) {
            self.start_due(cluster, due);
        }
    }

    /// The latest scheduled time for which no Job was started, unless its starting deadline has passed.
    fn latest_due_run(&mut self, schedule: &Timetable) -> Option<Timestamp> {
        let since = self.due_after();
        let due = schedule.latest(since, self.now)?;
        let deadline = self.object.spec.starting_deadline_seconds;
        if deadline.is_some_and(|seconds| time::after(due, seconds) < self.now) {
            let due = due.strftime("%a, %d %b %Y %H:%M:%S %z");
            let message = format!("Missed scheduled time to start a job: {due}");
            self.emit(true, "MissSchedule", message);
            return None;
        }
        // Estimate the number of missed runs from the length of the first interval.
        let first = schedule.next(since)?;
        let interval = schedule.next(first)?.as_second() - first.as_second();
        if (due.as_second() - first.as_second()) / interval.max(1) >= TOO_MANY_MISSED_RUNS {
            let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
            self.emit(true, "TooManyMissedTimes", message.to_owned());
        }
        Some(due)
    }

    fn start_due(&mut self, cluster: &Cluster, due: Timestamp) {
        let job = self.job(due);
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
        match self.object.spec.concurrency_policy.as_deref() {
            Some("Forbid") if !active.is_empty() => {
                let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
                return self.emit(false, "JobAlreadyActive", message.to_owned());
            }
            Some("Replace") => {
                let listed = self.active_uids();
                let running = |job: &&Outline<Job>| listed.contains(uid(job));
                let running: Vec<Outline<Job>> =
                    self.jobs.iter().filter(running).cloned().collect();
                for job in running {
                    let delete = self.delete(&job);
                    self.plan.push(delete);
                }
                self.status.active = None;
            }
            _ => {}
        }
        self.plan
            .push(Action::create(&job).with_events(WriteEvents {
                about: reference(self.object),
                on_success: ("SuccessfulCreate", "Created job {name}".to_owned()),
                on_failure: ("FailedCreate", "Error creating job: {error}".to_owned()),
            }));
    }

    /// Builds the Job for a scheduled time. Its name contains the minute, so a CronJob starts at most one Job a minute.
    fn job(&self, due: Timestamp) -> Job {
        let metadata = &self.object.metadata;
        let template = self.object.spec.job_template.clone();
        let template_metadata = template.metadata.unwrap_or_default();
        let zone = self.object.spec.time_zone.as_deref().and_then(cron::zone);
        let local = due.to_zoned(zone.unwrap_or(jiff::tz::TimeZone::UTC));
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
                owner_references: Some(vec![adoption::controller_reference(self.object)]),
                ..ObjectMeta::default()
            },
            spec: template.spec,
            status: None,
        }
    }

    fn finish(mut self) -> Plan {
        let active = self.status.active.take();
        self.status.active = active.filter(|active| !active.is_empty());
        if self.object.status.as_ref() != Some(&self.status) {
            let mut object = self.object.clone();
            object.status = Some(self.status);
            // The status is written before the plan's other writes. It describes only what has
            // already happened, so it does not depend on them.
            self.plan.actions.insert(0, Action::update_status(&object));
        }
        self.plan
    }
}

#[cfg(test)]
mod tests;
