//! Reports the state of the backups of local volumes, for the metrics. The state is derived from
//! stored objects, so every server reports the same.

use std::collections::BTreeMap;

use caravel_api::{Kind as _, ObjectMetaExt as _, ObjectName};
use caravel_backup::status::Status;
use caravel_backup::{Policy, last_backup};
use caravel_controllers::Cluster;
use caravel_controllers::storage::indexes::claim_name;
use caravel_health::backups::{Destination, Reason, fault_of_class};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;

use super::schedule;

/// The most claims, and the most StorageClasses, that are reported.
const MAX_REPORTED: usize = 500;

pub(crate) struct ClaimReport {
    pub claim: ObjectName,
    /// The time of the last backup.
    pub saved: Option<Timestamp>,
    /// When a node last verified that the repository has all the data of the last backup.
    pub checked: Option<Timestamp>,
    /// When a node last read back a part of the backup repository.
    pub read: Option<Timestamp>,
    pub faults: Vec<Reason>,
}

/// Reports on the bound PersistentVolumeClaims of the StorageClasses that have backups configured.
pub(crate) fn claims(cluster: &Cluster, now: Timestamp) -> Vec<ClaimReport> {
    let mut reports = Vec::new();
    for class in cluster.list_small_kind::<StorageClass>(None) {
        let Ok(Some(policy)) = Policy::of(&class) else {
            continue;
        };
        let secret = cluster.get::<Secret>(&ObjectName::new("kube-system", policy.secret.as_str()));
        // The destination is the backup repository and its password.
        let destination = Destination::new(policy, secret.ok().flatten().as_deref());
        reports.extend(schedule::of_class(cluster, &class).filter_map(|volume| {
            let name = claim_name(&volume)?;
            let uid = volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref()?;
            let key = PersistentVolumeClaim::resource_type().key(&name.namespace, &name.name);
            let claim = cluster
                .entry(&key)
                .filter(|claim| claim.meta.uid.as_str() == uid)?;
            let status = Status::of(&volume);
            let faults = destination.faults(&volume, Some(&claim.meta), now);
            Some(ClaimReport {
                claim: name,
                saved: last_backup(&volume),
                checked: status.last.and_then(|last| last.checked),
                read: status.read.map(|read| read.time),
                faults: faults.iter().map(|fault| fault.reason).collect(),
            })
        }));
    }
    most_urgent(reports)
}

/// Selects up to [`MAX_REPORTED`] claims, those with faults first. A mere warning does not count as
/// a fault. Claims are taken round-robin from the namespaces, so that a namespace with many claims
/// cannot crowd out the others.
fn most_urgent(mut reports: Vec<ClaimReport>) -> Vec<ClaimReport> {
    // Two volumes may name one claim, and a metric's series must be unique.
    reports.sort_by(|a, b| a.claim.cmp(&b.claim));
    reports.dedup_by(|a, b| a.claim == b.claim);
    // A claim's turn is its position among those of the same namespace and priority.
    let mut turns = BTreeMap::<_, usize>::new();
    let mut ranked = Vec::new();
    for report in reports {
        let is_low_priority = report
            .faults
            .iter()
            .all(|reason| *reason == Reason::BackupWarning);
        let turn = turns
            .entry((is_low_priority, report.claim.namespace.clone()))
            .or_default();
        *turn += 1;
        ranked.push(((is_low_priority, *turn), report));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked
        .into_iter()
        .take(MAX_REPORTED)
        .map(|(_, report)| report)
        .collect()
}

/// The names of the classes whose backup settings are invalid or have no effect.
pub(crate) fn classes(cluster: &Cluster) -> Vec<(String, Reason)> {
    let faulty = cluster
        .list_small_kind::<StorageClass>(None)
        .filter_map(|class| {
            Some((
                class.metadata.name().to_owned(),
                fault_of_class(&class)?.reason,
            ))
        });
    faulty.take(MAX_REPORTED).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_hide_the_faults_of_others() {
        let report = |namespace: &str, index: usize, fault: Option<Reason>| ClaimReport {
            claim: ObjectName::new(namespace, index.to_string()),
            saved: None,
            checked: None,
            read: None,
            faults: Vec::from_iter(fault),
        };
        let failed = Some(Reason::BackupFailed);
        let many = (0..2 * MAX_REPORTED).map(|index| report("many", index, failed));
        // `quiet` sorts after `many`, so the order of the names alone would not report it.
        let others = [report("healthy", 0, None), report("quiet", 0, failed)];
        let reported = most_urgent(many.chain(others).collect());
        assert_eq!(reported.len(), MAX_REPORTED);
        assert_eq!(reported[1].claim.namespace, "quiet");
        assert!(reported.iter().all(|report| !report.faults.is_empty()));
    }
}
