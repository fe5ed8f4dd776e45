//! Finds the volumes that only one machine stores, and whether their backups can be restored. This
//! is a part of predicting the impact of that machine's failure. The cluster's objects are read
//! from a [`Scan`].

use super::machine::Machine;
use super::report::{Impact, Outcome};
use crate::checks::backups::{Destination, Fault, Reason};
use crate::report::Reference;
use crate::scan::Scan;
use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation, volume_class};
use caravel_api::{ObjectName, time};
use caravel_backup::{Policy, last_backup};
use caravel_pod::shared_fs::{Engine, Share};
use caravel_scheduler::volumes::only_node;
use caravel_store::Entry;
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
    /// Finds the machine that stores each volume. Deleted nodes that claims still depend on are
    /// added to `machines`.
    ///
    /// A volume is stored on a machine if that machine is its NFS server, or is the only node that
    /// can use the volume. Only volumes that are bound to an existing claim count.
    pub fn read(scan: &Scan<'_>, machines: &mut Vec<Machine>) -> Self {
        let mut machine_names = names_by_host(machines);
        let attached = attached_volume_names(scan);
        let mut volumes = Self::default();
        // This call is made only for its side effect: if the user may not list claims, the report
        // says so.
        scan.listable_kind("persistentvolumeclaims");
        for entry in scan.list("persistentvolumes") {
            let Some(object) = scan.decode::<PersistentVolume>(entry) else {
                continue;
            };
            let Some(spec) = &object.spec else { continue };
            let Some(claim) = bound_claim(scan, spec) else {
                continue;
            };
            let has_mode = |suffix| {
                spec.access_modes
                    .iter()
                    .flatten()
                    .any(|mode| mode.ends_with(suffix))
            };
            // The suffix `Many` matches ReadWriteMany and ReadOnlyMany.
            let is_attached_to_one_node = attached.contains(&entry.meta.name) && !has_mode("Many");
            if has_mode("OncePod") || is_attached_to_one_node {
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
                // An NFS server outside the cluster has no machine, so its volume is left out.
                Some(server) => machine_names.get(server).cloned(),
                None => only_node(&object)
                    .map(|node| find_or_add_machine(node, &mut machine_names, machines)),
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

/// Maps each address and each name of a machine to the machine's name.
fn names_by_host(machines: &[Machine]) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    for machine in machines {
        for address in &machine.addresses {
            names.insert(address.clone(), machine.name.clone());
        }
    }
    // Insert the names last, so that they override addresses. A node reports its own addresses, and
    // could otherwise pass for another machine by reporting that machine's name as an address.
    for machine in machines {
        names.insert(machine.name.clone(), machine.name.clone());
    }
    names
}

/// Returns the name of the node's machine. A deleted node is added as a machine that is down.
fn find_or_add_machine(
    node: String,
    machine_names: &mut BTreeMap<String, String>,
    machines: &mut Vec<Machine>,
) -> String {
    if let Some(name) = machine_names.get(&node) {
        return name.clone();
    }
    let is_down = true;
    machines.push(Machine::without_node(&node, is_down));
    machine_names.insert(node.clone(), node.clone());
    node
}

fn attached_volume_names(scan: &Scan<'_>) -> BTreeSet<String> {
    let attachments = scan.objects::<serde_json::Value>("volumeattachments.storage.k8s.io");
    attachments
        .filter_map(|(_, attachment)| {
            let name = attachment["spec"]["source"]["persistentVolumeName"].as_str();
            name.map(str::to_owned)
        })
        .collect()
}

/// Returns the volume's claim, unless that claim was deleted or replaced by one of the same name.
fn bound_claim<'a>(scan: &Scan<'a>, spec: &PersistentVolumeSpec) -> Option<&'a Arc<Entry>> {
    let claim_ref = spec.claim_ref.as_ref()?;
    let (namespace, name) = (claim_ref.namespace.as_ref()?, claim_ref.name.as_ref()?);
    let claim = scan.get("persistentvolumeclaims", namespace, name)?;
    (claim_ref.uid.as_deref() == Some(claim.meta.uid.as_str())).then_some(claim)
}

/// The volume's NFS server, if it has exactly one. Ceph and GlusterFS are left out, because the API
/// does not show where they place their replicas.
fn nfs_server(spec: &PersistentVolumeSpec) -> Option<String> {
    if let Some(nfs) = &spec.nfs {
        return Some(nfs.server.clone());
    }
    let mut share = Share::of_volume(spec).ok()?;
    if !matches!(share.engine, Engine::Nfs) || share.servers.len() != 1 {
        return None;
    }
    share.servers.pop()
}

/// The state of a volume's backups.
struct Backups {
    /// The StorageClass's backup settings, if it has valid ones.
    policy: Option<Policy>,
    /// The reason why the StorageClass's backup settings are invalid.
    policy_error: Option<String>,
    /// The age of the last backup in seconds, or `None` if there is no backup.
    age: Option<i64>,
    /// The reason why a restore of the last backup may fail.
    restore_risk: Option<Fault>,
}

impl Backups {
    fn read(scan: &Scan<'_>, volume: &PersistentVolume) -> Self {
        let class = scan.get("storageclasses.storage.k8s.io", "", volume_class(volume));
        let class = class.and_then(|class| scan.decode::<StorageClass>(class));
        let (policy, policy_error) = match class.map_or(Ok(None), |class| Policy::of(&class)) {
            Ok(policy) => (policy, None),
            Err(error) => (None, Some(error.to_string())),
        };
        let age = last_backup(volume).map(|time| scan.age(Some(time)).max(0));
        let destination = policy.clone().map(|policy| Destination::read(scan, policy));
        let faults = match destination {
            Some(destination) => destination.faults(volume, None, scan.request.now),
            None => Vec::new(),
        };
        let restore_risk = faults.into_iter().find(|fault| {
            matches!(
                fault.reason,
                Reason::BackupDamaged | Reason::BackupRepositoryChanged | Reason::BackupUnverified
            )
        });
        Self {
            policy,
            policy_error,
            age,
            restore_risk,
        }
    }

    fn has_risk(&self, reason: Reason) -> bool {
        self.restore_risk
            .as_ref()
            .is_some_and(|fault| fault.reason == reason)
    }

    /// Whether a backup exists, but the StorageClass no longer names the backup's repository. An
    /// operator can set that repository in the class again.
    fn is_repository_unlinked(&self) -> bool {
        self.age.is_some()
            && self.policy_error.is_none()
            && (self.policy.is_none() || self.has_risk(Reason::BackupRepositoryChanged))
    }

    /// Returns `OnlyCopy` if there is no usable backup, and `OldBackup` if the last backup is old
    /// or its restore may fail.
    fn outcome(&self) -> Outcome {
        let Some(age) = self.age else {
            return Outcome::OnlyCopy;
        };
        if self.is_repository_unlinked() || self.has_risk(Reason::BackupDamaged) {
            return Outcome::OnlyCopy;
        }
        let interval = match &self.policy {
            Some(policy) if policy.interval.as_secs() > 0 => policy.interval.as_secs(),
            _ => ASSUMED_INTERVAL_SECONDS,
        };
        let is_older_than_two_intervals = age.unsigned_abs() / 2 > interval;
        let may_not_restore = self.policy_error.is_some() || self.restore_risk.is_some();
        if is_older_than_two_intervals || may_not_restore {
            Outcome::OldBackup
        } else {
            Outcome::BackedUp
        }
    }
}

impl Volume {
    /// Describes the effect that the loss of its machine has on the volume. `is_down` says that the
    /// machine has already failed.
    fn impact(&self, scan: &Scan<'_>, is_down: bool) -> Impact {
        let backups = Backups::read(scan, &self.object);
        let detail = self.detail(&backups);
        let remedy = self.remedy(&backups, is_down);
        Impact::new(backups.outcome(), self.claim.clone(), &detail, remedy)
    }

    fn detail(&self, backups: &Backups) -> String {
        let mut detail = match backups.age {
            Some(age) => format!("Its last backup is {} old.", time::human(age)),
            None if self.is_nfs_export => {
                "This machine is its NFS server, so its pods hang on all nodes.".to_owned()
            }
            None => "Its data is only on this machine, and no backup of it is recorded.".to_owned(),
        };
        if backups.age.is_some() {
            if let Some(restore_risk) = &backups.restore_risk {
                detail += &format!(" It {}", restore_risk.cause);
            } else if backups.is_repository_unlinked() {
                detail += " Its class no longer names a repository.";
            } else if let Some(policy) = &backups.policy
                && policy.repository.starts_with('/')
            {
                detail += " The repository is a directory, which helps only if another machine stores it.";
            }
        }
        if let Some(error) = &backups.policy_error {
            detail += &format!(" All backups fail: {error}.");
        }
        detail
    }

    fn remedy(&self, backups: &Backups, is_down: bool) -> String {
        if backups.policy_error.is_some() {
            return "correct the annotation of its StorageClass".to_owned();
        }
        let claim_args = format!("{} -n {}", self.claim.name, self.claim.namespace);
        if is_down {
            return remedy_after_failure(backups, &claim_args);
        }
        let is_local_path = annotation(&self.object.metadata, PROVISIONED_BY) == Some(LOCAL_PATH);
        match backups.outcome() {
            Outcome::BackedUp => String::new(),
            _ if backups.policy.is_some() => format!("`caravel volume backup {claim_args}`"),
            _ if is_local_path => {
                "turn on backups for its StorageClass, or use a replicated class".to_owned()
            }
            _ => "back it up with another tool, or use a replicated class".to_owned(),
        }
    }
}

/// Says how to recover the data or give it up. `claim_args` names the claim on a command line.
fn remedy_after_failure(backups: &Backups, claim_args: &str) -> String {
    if backups.is_repository_unlinked() {
        return "bring the machine back, or point its StorageClass to the earlier repository and restore from there".to_owned();
    }
    match backups.outcome() {
        // A claim that was created again keeps the backups of its earlier volume.
        Outcome::OnlyCopy if backups.policy.is_some() => format!(
            "bring the machine back, or look for earlier backups: `caravel volume list {claim_args}`"
        ),
        Outcome::OnlyCopy => format!(
            "bring the machine back, or give the data up: `kubectl delete pvc {claim_args}`"
        ),
        _ => format!(
            "bring the machine back, or lose the later writes: `caravel volume restore {claim_args} --to NODE --backup ID`, with an ID from `caravel volume list {claim_args}`"
        ),
    }
}
