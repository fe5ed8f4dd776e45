//! Decides which pods belong to a workload in a log search. It uses names instead of following
//! owner references, because the pod, its controller and the workload may all have been deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Each kind, with the names that kubectl accepts for it.
const KINDS: &[(&str, &str)] = &[
    ("Deployment", "deployment deployments deploy"),
    ("ReplicaSet", "replicaset replicasets rs"),
    ("StatefulSet", "statefulset statefulsets sts"),
    ("DaemonSet", "daemonset daemonsets ds"),
    ("Job", "job jobs"),
    ("CronJob", "cronjob cronjobs cj"),
    (
        "ReplicationController",
        "replicationcontroller replicationcontrollers rc",
    ),
];
/// The minimum length of the number at the end of the name of a CronJob's Job. That number is the
/// scheduled time in minutes since 1970.
const MIN_SCHEDULE_DIGITS: usize = 8;

/// The controller in a pod's `ownerReferences`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub kind: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub kind: String,
    pub name: String,
    /// For a CronJob, the names of the Jobs that it owns now. They are needed because a Job that
    /// was created by hand can have any name.
    pub jobs: BTreeSet<String>,
}

/// Why a text does not name a workload.
#[derive(Debug, thiserror::Error)]
pub enum BadWorkload {
    #[error("must be KIND/NAME")]
    Form,
    #[error(
        "must be a deployment, replicaset, statefulset, daemonset, job, cronjob or replicationcontroller"
    )]
    Kind,
    #[error("must have a valid name after the slash")]
    Name,
}

impl FromStr for Workload {
    type Err = BadWorkload;

    /// Parses a text such as `deployment/web`, `deploy/web` or `deployments.apps/web`.
    fn from_str(text: &str) -> Result<Self, BadWorkload> {
        let (resource, name) = text.split_once('/').ok_or(BadWorkload::Form)?;
        let resource = resource.to_ascii_lowercase();
        let resource = resource
            .trim_end_matches(".apps")
            .trim_end_matches(".batch");
        let is_named = |names: &str| names.split(' ').any(|known| known == resource);
        let (kind, _) = KINDS
            .iter()
            .find(|(_, names)| is_named(names))
            .ok_or(BadWorkload::Kind)?;
        if !caravel_api::names::dns_subdomain(name).is_empty() {
            return Err(BadWorkload::Name);
        }
        Ok(Self {
            kind: (*kind).to_owned(),
            name: name.to_owned(),
            jobs: BTreeSet::new(),
        })
    }
}

impl Workload {
    /// Whether a pod with the controller `owner` and these `labels` belongs to this workload.
    #[must_use]
    pub fn owns(&self, owner: &Owner, labels: &BTreeMap<String, String>) -> bool {
        let suffix = (owner.name.strip_prefix(&self.name)).and_then(|rest| rest.strip_prefix('-'));
        match (self.kind.as_str(), owner.kind.as_str()) {
            ("Deployment", "ReplicaSet") => labels
                .get("pod-template-hash")
                .is_some_and(|hash| Some(hash.as_str()) == suffix),
            ("CronJob", "Job") => {
                self.jobs.contains(&owner.name) || suffix.is_some_and(is_job_of_cron_job)
            }
            _ => self.kind == owner.kind && self.name == owner.name,
        }
    }
}

/// Whether a Job named `<CronJob>-<suffix>` was created on schedule, or by hand in the web UI.
fn is_job_of_cron_job(suffix: &str) -> bool {
    let is_number = suffix.bytes().all(|byte| byte.is_ascii_digit());
    (is_number && suffix.len() >= MIN_SCHEDULE_DIGITS) || suffix.starts_with("manual-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_of_workloads() {
        let labels = BTreeMap::from([("pod-template-hash".to_owned(), "5d8f".to_owned())]);
        for (workload, kind, name, expected) in [
            ("deploy/web", "ReplicaSet", "web-5d8f", true),
            ("deployments.apps/web", "ReplicaSet", "web-api-5d8f", false),
            ("Deployment/web", "StatefulSet", "web", false),
            ("rs/web-5d8f", "ReplicaSet", "web-5d8f", true),
            ("sts/db", "StatefulSet", "db", true),
            ("job/backup", "Job", "backup-29000000", false),
            ("cj/backup", "Job", "backup-29000000", true),
            ("cj/backup", "Job", "backup-manual-x7", true),
            // The CronJob lists this Job in `jobs`.
            ("cj/backup", "Job", "by-hand", true),
            // These suffixes are not a scheduled time.
            ("cj/backup", "Job", "backup-2", false),
            ("cj/backup", "Job", "backup-db-29000000", false),
        ] {
            let mut parsed: Workload = workload.parse().unwrap();
            parsed.jobs.insert("by-hand".to_owned());
            let owner = Owner {
                kind: kind.to_owned(),
                name: name.to_owned(),
            };
            assert_eq!(parsed.owns(&owner, &labels), expected, "{workload} {name}");
        }
        for bad in ["web", "service/web", "deploy/", "deploy/a/b"] {
            assert!(bad.parse::<Workload>().is_err(), "{bad}");
        }
    }
}
