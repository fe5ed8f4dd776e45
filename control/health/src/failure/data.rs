//! Finds the volumes that only one machine stores, and whether their backups can be restored. This
//! is a part of predicting the impact of that machine's failure. The cluster's objects are read
//! from a [`Scan`].

use super::machine::Machine;
use super::report::{Impact, Outcome};
use crate::checks::backups::{Destination, Reason};
use crate::report::Reference;
use crate::scan::Scan;
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation, volume_class};
use caravel_api::{ObjectName, time};
use caravel_backup::{Policy, last_backup};
use caravel_pod::shared_fs::{Engine, Share};
use caravel_scheduler::volumes::only_node;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The backup interval that is assumed for a StorageClass without one.
const ASSUMED_INTERVAL_SECONDS: u64 = 86_400;

struct Volume {
    claim: Reference,
    object: Arc<PersistentVolume>,
    is_nfs_export: bool,
}

#[derive(Default)]
pub(super) struct Volumes {
    /// The volumes that only one machine stores, by machine name and claim.
    stored: BTreeMap<String, BTreeMap<ObjectName, Volume>>,
    /// The claims that a replacement pod cannot use until the old pod has stopped: those that are
    /// ReadWriteOncePod, or attached to a single node.
    exclusive: BTreeSet<ObjectName>,
}

impl Volumes {
    /// Finds the machine that stores each volume. Deleted nodes that claims still depend on are added to `machines`.
    pub fn read(scan: &Scan<'_>, machines: &mut Vec<Machine>) -> Self {
        // Maps each address and each name of a machine to the machine's name.
        let mut machine_names = BTreeMap::new();
        for machine in &*machines {
            machine_names.extend(
                machine
                    .addresses
                    .iter()
                    .map(|address| (address.clone(), machine.name.clone())),
            );
        }
        // Insert the names last, so that they override addresses. A node reports its own addresses,
        // and could otherwise pass for another machine by reporting that machine's name as an
        // address.
        machine_names.extend(
            machines
                .iter()
                .map(|machine| (machine.name.clone(), machine.name.clone())),
        );
        let attachments = scan.objects::<serde_json::Value>("volumeattachments.storage.k8s.io");
        let attached = BTreeSet::from_iter(attachments.filter_map(|(_, attachment)| {
            Some(
                attachment["spec"]["source"]["persistentVolumeName"]
                    .as_str()?
                    .to_owned(),
            )
        }));
        let mut volumes = Self::default();
        // This call is made only for its side effect: if the user may not list claims, the report
        // says so.
        scan.listable_kind("persistentvolumeclaims");
        for entry in scan.list("persistentvolumes") {
            let Some(object) = scan.decode::<PersistentVolume>(entry) else {
                continue;
            };
            let Some(spec) = &object.spec else { continue };
            let claim = spec.claim_ref.as_ref().and_then(|bound| {
                let claim = scan.get(
                    "persistentvolumeclaims",
                    bound.namespace.as_ref()?,
                    bound.name.as_ref()?,
                )?;
                (bound.uid.as_deref() == Some(claim.meta.uid.as_str())).then_some(claim)
            });
            let Some(claim) = claim else { continue };
            let has_mode = |suffix| {
                spec.access_modes
                    .iter()
                    .flatten()
                    .any(|mode| mode.ends_with(suffix))
            };
            if has_mode("OncePod") || (attached.contains(&entry.meta.name) && !has_mode("Many")) {
                volumes.exclusive.insert(claim.key.object());
            }
            // An ephemeral volume is deleted with its pod anyway.
            if claim
                .meta
                .controller()
                .is_some_and(|owner| owner.kind == "Pod")
            {
                continue;
            }
            let server = nfs_server(spec);
            let machine = match &server {
                Some(server) => machine_names.get(server).cloned(),
                None => only_node(&object).map(|node| {
                    let known = machine_names.entry(node.clone()).or_insert_with(|| {
                        // The volume's Node has been deleted, so add a machine that is down.
                        machines.push(Machine::without_node(&node, true));
                        node
                    });
                    known.clone()
                }),
            };
            if let Some(machine) = machine {
                let volume = Volume {
                    claim: scan.reference(claim),
                    object,
                    is_nfs_export: server.is_some(),
                };
                volumes
                    .stored
                    .entry(machine)
                    .or_default()
                    .insert(claim.key.object(), volume);
            }
        }
        volumes
    }

    pub fn is_stored_on(&self, machine: &Machine, claim: &ObjectName) -> bool {
        self.stored
            .get(&machine.name)
            .is_some_and(|claims| claims.contains_key(claim))
    }

    pub fn claims_on(&self, machine: &Machine) -> impl Iterator<Item = &ObjectName> {
        self.stored
            .get(&machine.name)
            .into_iter()
            .flat_map(BTreeMap::keys)
    }

    pub fn is_exclusive(&self, claim: &ObjectName) -> bool {
        self.exclusive.contains(claim)
    }

    pub fn impacts(&self, scan: &Scan<'_>, machine: &Machine) -> Vec<Impact> {
        let volumes = self
            .stored
            .get(&machine.name)
            .into_iter()
            .flat_map(BTreeMap::values);
        volumes
            .map(|volume| volume.impact(scan, machine.is_down))
            .collect()
    }
}

/// The volume's NFS server, if it has exactly one. Ceph and GlusterFS are left out, because the API does not show where
/// they place their replicas.
fn nfs_server(spec: &PersistentVolumeSpec) -> Option<String> {
    if let Some(nfs) = &spec.nfs {
        return Some(nfs.server.clone());
    }
    let mut share = Share::of_volume(spec).ok()?;
    share
        .servers
        .pop()
        .filter(|_| matches!(share.engine, Engine::Nfs) && share.servers.is_empty())
}

impl Volume {
    /// Describes what the loss of the volume's machine means for the volume. `is_down` says that
    /// the machine has already failed.
    fn impact(&self, scan: &Scan<'_>, is_down: bool) -> Impact {
        let class = scan.get(
            "storageclasses.storage.k8s.io",
            "",
            volume_class(&self.object),
        );
        let class = class.and_then(|class| scan.decode::<StorageClass>(class));
        // `policy` is the StorageClass's backup settings, and `age` is the age of the last backup
        // in seconds.
        let (policy, policy_error) = match class.map_or(Ok(None), |class| Policy::of(&class)) {
            Ok(policy) => (policy, None),
            Err(error) => (None, Some(error)),
        };
        let age = last_backup(&self.object).map(|time| scan.age(Some(time)).max(0));
        let interval = policy
            .as_ref()
            .map(|policy| policy.interval.as_secs())
            .filter(|seconds| *seconds > 0);
        let destination = policy.clone().map(|policy| Destination::read(scan, policy));
        let mut faults = destination
            .iter()
            .flat_map(|destination| destination.faults(&self.object, None, scan.request.now));
        let restore_risk = faults.find(|fault| {
            matches!(
                fault.reason,
                Reason::BackupDamaged | Reason::BackupRepositoryChanged | Reason::BackupUnverified
            )
        });
        let reason = restore_risk.as_ref().map(|fault| fault.reason);
        // Whether a backup exists, but the StorageClass no longer names the backup's repository. An
        // operator can set that repository in the class again.
        let is_repository_unlinked = age.is_some()
            && policy_error.is_none()
            && (policy.is_none() || reason == Some(Reason::BackupRepositoryChanged));
        let outcome = match age {
            None => Outcome::OnlyCopy,
            Some(_) if is_repository_unlinked || reason == Some(Reason::BackupDamaged) => {
                Outcome::OnlyCopy
            }
            // A backup is old after two backup intervals.
            Some(age) if age.unsigned_abs() / 2 > interval.unwrap_or(ASSUMED_INTERVAL_SECONDS) => {
                Outcome::OldBackup
            }
            // `OldBackup` also stands for a backup that may not be restorable.
            Some(_) if policy_error.is_some() || restore_risk.is_some() => Outcome::OldBackup,
            Some(_) => Outcome::BackedUp,
        };
        let mut detail = match age {
            Some(age) => format!("Its last backup is {} old.", time::human(age)),
            None if self.is_nfs_export => {
                "This machine is its NFS server, so its pods hang on all nodes.".to_owned()
            }
            None => "Its data is only on this machine, and no backup of it is recorded.".to_owned(),
        };
        if let Some(restore_risk) = restore_risk.as_ref().filter(|_| age.is_some()) {
            detail += &format!(" It {}", restore_risk.cause);
        } else if is_repository_unlinked {
            detail += " Its class no longer names a repository.";
        } else if age.is_some()
            && policy
                .as_ref()
                .is_some_and(|policy| policy.repository.starts_with('/'))
        {
            detail +=
                " The repository is a directory, which helps only if another machine stores it.";
        }
        if let Some(error) = &policy_error {
            detail += &format!(" All backups fail: {error}.");
        }
        let is_built_in = annotation(&self.object.metadata, PROVISIONED_BY) == Some(LOCAL_PATH);
        let claim = format!("{} -n {}", self.claim.name, self.claim.namespace);
        let remedy = match outcome {
            _ if policy_error.is_some() => "correct the annotation of its StorageClass".to_owned(),
            _ if is_down && is_repository_unlinked => "bring the machine back, or point its StorageClass to the earlier repository and restore from there".to_owned(),
            // A claim that was created again keeps the backups of its earlier volume.
            Outcome::OnlyCopy if is_down && policy.is_some() => format!(
                "bring the machine back, or look for earlier backups: `caravel volume list {claim}`"
            ),
            Outcome::OnlyCopy if is_down => {
                format!("bring the machine back, or give the data up: `kubectl delete pvc {claim}`")
            }
            _ if is_down => format!(
                "bring the machine back, or lose the later writes: `caravel volume restore {claim} --to NODE --backup ID`, with an ID from `caravel volume list {claim}`"
            ),
            Outcome::BackedUp => String::new(),
            _ if policy.is_some() => format!("`caravel volume backup {claim}`"),
            _ if is_built_in => {
                "turn on backups for its StorageClass, or use a replicated class".to_owned()
            }
            _ => "back it up with another tool, or use a replicated class".to_owned(),
        };
        Impact::new(outcome, self.claim.clone(), &detail, remedy)
    }
}
