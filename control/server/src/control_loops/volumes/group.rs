//! Finds the volumes that must be backed up together with a volume, and starts their backups.
//!
//! A pod may spread its state over several volumes, as a database with a separate log does. Their
//! backups are only usable if they show the same instant. Volumes that are linked by running pods
//! therefore form a *group*. Each keeps its own operation and job, and the node pauses the pods
//! once for all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::storage::annotation;
use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_backup::Policy;
use caravel_backup::operation::{OPERATION, Operation, Request};
use caravel_controllers::Cluster;
use caravel_controllers::query::pod_summary::PodSummary;
use caravel_controllers::storage::binding::volume_of;
use caravel_controllers::storage::indexes::{claim_name, claims_in, pods_of};
use caravel_controllers::storage::local_path::ON_NODE;
use caravel_health::backups::is_ephemeral;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use super::error::StepError;
use super::record::Record;
use super::{plan, repository};

/// The most volumes in a group, since the node runs restic for all of them at once.
pub(super) const MAX_VOLUMES: usize = 16;
/// The limit on the pods of a claim that are considered. A tenant can create any number of them.
const MAX_PODS: usize = 32;

#[derive(Default)]
pub(super) struct Group {
    /// The group's other volumes, by name.
    others: BTreeMap<String, Arc<PersistentVolume>>,
    /// The longest pause that the class of one of the other volumes allows.
    pub max_pause: Duration,
    /// Whether the group would exceed [`MAX_VOLUMES`]. It then has no other volumes.
    pub is_too_large: bool,
}

impl Group {
    /// Returns the group of the volume that `claim` has on `node`.
    pub fn of(cluster: &Cluster, claim: &ObjectName, node: &str) -> Self {
        let mut group = Self::default();
        let Some((_, own)) = candidate(cluster, claim, node) else {
            return group;
        };
        let mut seen = BTreeSet::from([claim.name.clone()]);
        let mut pending = vec![claim.clone()];
        while let Some(member) = pending.pop() {
            let pods = pods_of(cluster, &member)
                .filter(|pod| pod.meta.node.as_deref() == Some(node))
                .filter(|pod| PodSummary::of(pod).is_some_and(|summary| !summary.is_terminal));
            for name in pods.take(MAX_PODS).flat_map(claims_in) {
                if !seen.insert(name.clone()) {
                    continue;
                }
                let other = ObjectName::new(claim.namespace.as_str(), name);
                let Some((volume, policy)) = candidate(cluster, &other, node) else {
                    continue;
                };
                // A volume that is backed up only on request must not follow another's schedule.
                if policy.interval.is_zero() != own.interval.is_zero() {
                    continue;
                }
                group.max_pause = group.max_pause.max(policy.max_pause);
                group
                    .others
                    .insert(volume.metadata.name().to_owned(), volume);
                if group.others.len() >= MAX_VOLUMES {
                    return Self {
                        is_too_large: true,
                        ..Self::default()
                    };
                }
                pending.push(other);
            }
        }
        group
    }

    /// The names of the other volumes.
    pub fn names(&self) -> BTreeSet<String> {
        self.others.keys().cloned().collect()
    }

    /// Starts a backup of each other volume that has no active operation. These backups get the ID
    /// of `record`, so that none of them starts a finished backup of the same round again.
    pub async fn start_others(&self, record: &Record, node: &str) -> Result<(), StepError> {
        for volume in self.others.values() {
            let is_taken = Operation::of(volume, OPERATION)
                .is_some_and(|operation| operation.is_active() || operation.id == record.id);
            if !is_taken {
                let mut volume = Box::new(PersistentVolume::clone(volume));
                Operation::new(record.id, Request::Backup, node).write_to(&mut volume);
                record.client.replace_volume(&volume).await?;
            }
        }
        Ok(())
    }
}

/// Returns the claim's volume and its backup settings, if `node` can back the volume up. A generic
/// ephemeral volume belongs to no group.
fn candidate(
    cluster: &Cluster,
    name: &ObjectName,
    node: &str,
) -> Option<(Arc<PersistentVolume>, Policy)> {
    let claim = cluster.get::<PersistentVolumeClaim>(name).ok()??;
    let volume = ObjectName::cluster(volume_of(&claim)?);
    let volume = cluster.get::<PersistentVolume>(&volume).ok()??;
    // A tenant can put any name in a claim's `volumeName`.
    let is_bound =
        claim_name(&volume).as_ref() == Some(name) && plan::claim_of(cluster, &volume).is_some();
    let is_on_node = annotation(&volume.metadata, ON_NODE) == Some(node);
    let entry = cluster.by_uid(claim.metadata.uid())?;
    if !is_bound || !is_on_node || is_ephemeral(&entry.meta) {
        return None;
    }
    let (_, class) = repository::of(cluster, &volume).ok()?;
    Some((volume, class.policy))
}
