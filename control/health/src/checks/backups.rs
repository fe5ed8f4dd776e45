//! Finds faults in a volume's backups and in a StorageClass's backup settings. These checks are
//! shared by `caravel doctor`, the metrics, and the prediction of what the loss of a machine would
//! affect.

use crate::report::Severity;
use crate::scan::{CONTROLLER_GRACE_SECONDS, Scan};
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation};
use caravel_api::{Meta, time};
use caravel_backup::operation::{OPERATION, Operation, Phase, Request};
use caravel_backup::status::{Status, password_digest};
use caravel_backup::{Policy, REPOSITORY, SETTINGS, last_backup};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use k8s_openapi::api::storage::v1::StorageClass;

const ANNOTATION_PREFIX: &str = "caravel.io/backup-";
/// A running backup or verification is stuck if it reports no progress for this many seconds.
const STUCK_SECONDS: i64 = 300;

/// The kind of a fault. A volume can have several, and `caravel doctor` shows the first in this
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    BackupFailed,
    BackupDamaged,
    BackupStuck,
    BackupRepositoryChanged,
    BackupOverdue,
    BackupUnverified,
    BackupWarning,
    InvalidBackupPolicy,
    IgnoredBackupSetting,
    UnknownBackupSetting,
}

pub struct Fault {
    pub reason: Reason,
    /// For a volume, this text completes a sentence that begins with "The last backup".
    pub cause: String,
}

impl Reason {
    pub(crate) fn severity(self) -> Severity {
        match self {
            Self::BackupFailed | Self::BackupDamaged | Self::InvalidBackupPolicy => {
                Severity::Problem
            }
            _ => Severity::Warning,
        }
    }
}

/// The repository and password that a StorageClass's backups currently use.
pub struct Destination {
    policy: Policy,
    password: Password,
}

enum Password {
    /// The user who requested the report is not allowed to list Secrets.
    Unknown,
    Missing,
    Digest(String),
}

impl Destination {
    /// `secret` is the Secret that the policy names for the repository's password, if it exists.
    pub fn new(policy: Policy, secret: Option<&Secret>) -> Self {
        let password = secret
            .and_then(password_digest)
            .map_or(Password::Missing, Password::Digest);
        Self { policy, password }
    }

    pub(crate) fn read(scan: &Scan<'_>, policy: Policy) -> Self {
        if scan.listable_kind("secrets").is_none() {
            return Self {
                policy,
                password: Password::Unknown,
            };
        }
        let secret = scan.get("secrets", "kube-system", &policy.secret);
        let secret = secret.and_then(|secret| scan.decode::<Secret>(secret));
        Self::new(policy, secret.as_deref())
    }

    /// The faults of a volume's backups, in the order of [`Reason`]. `claim` is the volume's
    /// claim, if it is known.
    pub fn faults(
        &self,
        volume: &PersistentVolume,
        claim: Option<&Meta>,
        now: Timestamp,
    ) -> Vec<Fault> {
        let status = Status::of(volume);
        // The volume's running or most recent operation, such as a backup or a verification.
        let operation = Operation::of(volume, OPERATION);
        // This is set if the last backup went to another repository than the class now uses.
        let previous_repository = status.other_repository(&self.policy.repository);
        let damage = status
            .damage
            .as_ref()
            .filter(|_| previous_repository.is_none());
        let is_scheduled = annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PATH)
            && !claim.is_some_and(is_ephemeral);
        let causes = [
            (Reason::BackupFailed, failed(&status, operation.as_ref())),
            (
                Reason::BackupDamaged,
                damage.map(|why| format!("may not be restorable: {why}")),
            ),
            (
                Reason::BackupStuck,
                operation
                    .as_ref()
                    .and_then(|operation| stuck(operation, now)),
            ),
            (
                Reason::BackupRepositoryChanged,
                previous_repository.map(|other| {
                    format!(
                        "is in {other}, but its class now points to {}.",
                        self.policy.repository
                    )
                }),
            ),
            (
                Reason::BackupOverdue,
                self.overdue(volume, now).filter(|_| is_scheduled),
            ),
            (
                Reason::BackupUnverified,
                last_backup(volume)
                    .and_then(|_| self.why_unverified(&status))
                    .map(|why| format!("is unverified: {why}.")),
            ),
            (
                Reason::BackupWarning,
                status
                    .warning
                    .as_ref()
                    .map(|warning| format!("had a warning: {warning}")),
            ),
        ];
        causes
            .into_iter()
            .filter_map(|(reason, cause)| {
                Some(Fault {
                    reason,
                    cause: cause?,
                })
            })
            .collect()
    }

    /// A backup is overdue once it is older than twice the interval, and older than the grace
    /// period.
    fn overdue(&self, volume: &PersistentVolume, now: Timestamp) -> Option<String> {
        let last = last_backup(volume);
        let since = last.or(volume
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|time| time.0))?;
        let age = now.as_second() - since.as_second();
        let interval = self.policy.interval.as_secs().cast_signed();
        if self.policy.interval.is_zero() || age <= CONTROLLER_GRACE_SECONDS || age / 2 <= interval
        {
            return None;
        }
        let state = if last.is_some() {
            "is"
        } else {
            "does not exist, although the volume is"
        };
        Some(format!(
            "{state} {} old, and one is due every {}.",
            time::human(age),
            time::human(interval)
        ))
    }

    /// Returns the reason, if there is one, to doubt that the last backup can be restored.
    fn why_unverified(&self, status: &Status) -> Option<&'static str> {
        let Some(last) = status.last.as_ref().filter(|last| last.checked.is_some()) else {
            return Some("an earlier release made it, and did not check the repository");
        };
        match &self.password {
            Password::Missing => Some("its class's Secret is missing, or has no password"),
            Password::Digest(digest) if *digest != last.password_digest => {
                Some("its class's password has changed since, or its Secret was replaced")
            }
            _ => status
                .is_in_doubt
                .then_some("a later backup or verification failed"),
        }
    }
}

/// Describes the last backup's failure, if it failed. The volume's latest operation takes
/// precedence over its backup status, because the status misses two cases: a cancelled backup, and
/// a failure at a time when the cluster's leader ran Caravel 0.5.0.
fn failed(status: &Status, operation: Option<&Operation>) -> Option<String> {
    let failed_backup = operation.filter(|operation| {
        operation.request == Request::Backup && operation.phase == Phase::Failed
    });
    let from_status = status.failure.as_ref().map(|failure| &failure.message);
    let why = failed_backup
        .map(|operation| &operation.message)
        .or(from_status)?;
    Some(format!("failed: {why}"))
}

fn stuck(operation: &Operation, now: Timestamp) -> Option<String> {
    let subject = match operation.request {
        Request::Backup => "has",
        Request::Verify { .. } => "has a verification that has",
        _ => return None,
    };
    let idle_seconds = now.as_second() - operation.updated?.as_second();
    (operation.is_active() && idle_seconds > STUCK_SECONDS).then(|| {
        format!(
            "{subject} reported no progress for {}: {}",
            time::human(idle_seconds),
            operation.message
        )
    })
}

/// Whether the claim belongs to a pod's generic ephemeral volume, which is backed up only on
/// request.
pub fn is_ephemeral(claim: &Meta) -> bool {
    let mut owners = claim.owners.iter();
    owners.any(|owner| owner.kind == "Pod" && claim.name.starts_with(&format!("{}-", owner.name)))
}

pub fn fault_of_class(class: &StorageClass) -> Option<Fault> {
    let names = class.metadata.annotations.as_ref()?.keys();
    let mut names = names.filter(|name| name.starts_with(ANNOTATION_PREFIX));
    let first = names.clone().next()?;
    let unknown = names.find(|name| !SETTINGS.contains(&name.as_str()));
    let (reason, cause) = match (Policy::of(class), unknown) {
        (Err(error), _) => (
            Reason::InvalidBackupPolicy,
            format!("All backups fail: {error}."),
        ),
        _ if class.provisioner != LOCAL_PATH => (
            Reason::IgnoredBackupSetting,
            format!(
                "The annotation {first} has no effect: only the volumes of the provisioner {LOCAL_PATH} are backed up."
            ),
        ),
        (_, Some(unknown)) => {
            let known = SETTINGS.join(", ").replace(ANNOTATION_PREFIX, "");
            (
                Reason::UnknownBackupSetting,
                format!("The annotation {unknown} has no effect. The settings are: {known}."),
            )
        }
        (Ok(None), None) => (
            Reason::IgnoredBackupSetting,
            format!(
                "The annotation {first} has no effect, and nothing is backed up, without {REPOSITORY}."
            ),
        ),
        (Ok(Some(_)), None) => return None,
    };
    Some(Fault { reason, cause })
}
