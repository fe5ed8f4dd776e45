//! Prepares a pod's ResourceClaims before its sandbox is created, and unprepares each claim once no
//! pod on this node uses it.
//!
//! The node saves a *record* ([`Claim`]) of each claim on disk. `Dra::claims` has them by UID.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::ObjectMetaExt;
use caravel_kubelet::dra::v1;
use caravel_node_state::events::Kind;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};

use super::error::{DraError, UnusableClaim};
use super::{Claim, Device, Dra, driver, references};

impl Dra {
    /// Checks all claims of the pod, and then has their drivers prepare them.
    pub async fn prepare(&self, pod: &Pod) -> Result<(), DraError> {
        let api = self
            .api
            .namespaced::<ResourceClaim>(pod.metadata.namespace());
        let mut claims = Vec::new();
        for (name, is_generated) in references::of_pod(pod)? {
            let claim = self.api.request(api.get(name)).await;
            let claim = claim.map_err(|error| DraError::Fetch {
                claim: name.to_owned(),
                source: error.into(),
            })?;
            check(pod, &claim, is_generated).map_err(|source| DraError::Unusable {
                claim: name.to_owned(),
                source,
            })?;
            claims.push(claim);
        }
        for claim in claims {
            prepare_claim(self, pod, &claim).await?;
        }
        Ok(())
    }

    /// Unprepares the claims that no other pod uses. The pod's containers must have exited.
    pub async fn unprepare(&self, pod: &Pod) -> Result<(), DraError> {
        let pod_uid = pod.metadata.uid();
        let used = {
            let all = self.claims.lock();
            let used = all.iter().filter(|(_, claim)| claim.pods.contains(pod_uid));
            Vec::from_iter(used.map(|(uid, _)| uid.clone()))
        };
        // Try every claim, and keep the first error.
        let mut outcome = Ok(());
        for uid in used {
            let released = release_claim(self, &uid, pod_uid).await;
            outcome = outcome.and(released);
        }
        outcome.inspect_err(|error| {
            let reason = "FailedUnprepareDynamicResources";
            self.events
                .pod(pod, Kind::Warning, reason, error.to_string());
        })
    }
}

/// Checks that the pod may use the claim. `is_generated` means that the claim was created for this
/// pod, which must then own it.
fn check(pod: &Pod, claim: &ResourceClaim, is_generated: bool) -> Result<(), UnusableClaim> {
    let uid = pod.metadata.uid();
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if is_generated && !owners.any(|owner| owner.uid == uid && owner.controller == Some(true)) {
        return Err(UnusableClaim::NotOwned);
    }
    let status = claim
        .status
        .as_ref()
        .filter(|status| status.allocation.is_some());
    let mut users = status
        .ok_or(UnusableClaim::NotAllocated)?
        .reserved_for
        .iter()
        .flatten();
    if users.any(|user| user.uid == uid) {
        Ok(())
    } else {
        Err(UnusableClaim::NotReserved)
    }
}

/// Fails if an older claim with the same name is still prepared on this node. That happens when a
/// pod is force-deleted and its claim is created again.
fn check_predecessor(
    records: &BTreeMap<String, Claim>,
    claim: &ResourceClaim,
) -> Result<(), DraError> {
    let meta = &claim.metadata;
    let old = records.iter().find(|(uid, record)| {
        Some(&record.name) == meta.name.as_ref()
            && Some(&record.namespace) == meta.namespace.as_ref()
            && Some(*uid) != meta.uid.as_ref()
    });
    match old {
        Some((uid, Claim { name, .. })) => Err(DraError::PredecessorExists {
            claim: name.clone(),
            uid: uid.clone(),
        }),
        None => Ok(()),
    }
}

/// Adds the pod to the claim's record, and has the claim's drivers prepare it unless they already
/// have in this boot. The record is saved before the drivers are called, so that they are asked to
/// unprepare the claim even after a crash. It is saved again with their devices.
async fn prepare_claim(dra: &Dra, pod: &Pod, claim: &ResourceClaim) -> Result<(), DraError> {
    let meta = &claim.metadata;
    let uid = meta.uid().to_owned();
    let _guard = dra.locks.lock(&uid).await;
    check_predecessor(&dra.claims.lock(), claim)?;
    let known = dra.claims.lock().get(&uid).cloned();
    let mut record = known.unwrap_or_else(|| Claim {
        namespace: meta.namespace().to_owned(),
        name: meta.name().to_owned(),
        ..Claim::default()
    });
    let (driver_names, allocation) = allocated(claim);
    // The allocation can differ from the record's if the previous pod was force-deleted and the
    // claim was allocated again.
    if !record.pods.is_empty() && record.allocation != allocation {
        return Err(DraError::Reallocated(record.name));
    }
    record.allocation = allocation;
    record.pods.extend(pod.metadata.uid.clone());
    // `prepared_in` is the ID of the boot in which the claim was prepared. After a reboot, the
    // claim must be prepared again.
    let is_prepared = record.prepared_in.as_ref() == Some(&dra.settings.boot_id);
    if !is_prepared {
        // Find every driver before the record is saved. If a missing driver were recorded, the
        // pod's deletion would wait for that driver, although it has nothing to unprepare.
        let mut drivers = Vec::new();
        for name in driver_names {
            drivers.push(driver::find(dra, &name).await?);
            record.drivers.entry(name).or_default();
        }
        record.prepared_in = None;
        save(dra, &uid, &record).await?;
        for driver in drivers {
            let devices = driver
                .prepare(record.message(&uid))
                .await
                .map_err(|error| error.during("NodePrepareResources", &record.name))?;
            let devices = devices.into_iter().map(|device| Device {
                requests: device.requests,
                pool: device.pool,
                name: device.name,
                share_id: device.share_id,
                cdi: device.cdi,
            });
            record
                .drivers
                .insert(driver.name.clone(), devices.collect());
        }
        record.prepared_in = Some(dra.settings.boot_id.clone());
    }
    save(dra, &uid, &record).await
}

/// The claim's drivers, and its devices as `driver/pool/device`.
fn allocated(claim: &ResourceClaim) -> (BTreeSet<String>, BTreeSet<String>) {
    let allocation = claim.status.iter().flat_map(|status| &status.allocation);
    let devices = allocation.flat_map(|allocation| &allocation.devices);
    let results = devices.flat_map(|devices| &devices.results).flatten();
    let name = |result: &DeviceRequestAllocationResult| {
        format!("{}/{}/{}", result.driver, result.pool, result.device)
    };
    results
        .map(|result| (result.driver.clone(), name(result)))
        .unzip()
}

/// Removes the pod from the record of the claim `uid`. If no other pod uses the claim,
/// its drivers unprepare it first.
async fn release_claim(dra: &Dra, uid: &str, pod_uid: &str) -> Result<(), DraError> {
    let _guard = dra.locks.lock(uid).await;
    let Some(mut record) = dra.claims.lock().get(uid).cloned() else {
        return Ok(());
    };
    let is_last_user = record.pods.iter().all(|user| user == pod_uid);
    if is_last_user {
        record.prepared_in = None;
        // Save before each call, so that a retry calls only the drivers that have not finished.
        while let Some(name) = record.drivers.keys().next().cloned() {
            save(dra, uid, &record).await?;
            let driver = driver::find(dra, &name).await?;
            driver
                .unprepare(record.message(uid))
                .await
                .map_err(|error| error.during("NodeUnprepareResources", &record.name))?;
            record.drivers.remove(&name);
        }
    }
    record.pods.remove(pod_uid);
    save(dra, uid, &record).await
}

/// Saves the record to disk, or deletes it if no pod uses the claim.
async fn save(dra: &Dra, uid: &str, record: &Claim) -> Result<(), DraError> {
    if record.pods.is_empty() {
        dra.claims.lock().remove(uid);
    } else {
        dra.claims.lock().insert(uid.to_owned(), record.clone());
    }
    Ok(dra.claims.save().await?)
}

impl Claim {
    /// The claim as a gRPC message for a driver.
    fn message(&self, uid: &str) -> v1::Claim {
        v1::Claim {
            namespace: self.namespace.clone(),
            uid: uid.to_owned(),
            name: self.name.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_claim_waits_until_an_older_claim_of_the_same_name_is_unprepared() {
        let record = json!({"namespace": "ns", "name": "c", "pods": ["old"]});
        let records = serde_json::from_value(json!({"uid": record})).unwrap();
        for (name, uid, is_allowed) in [("c", "uid", true), ("c", "new", false), ("d", "new", true)]
        {
            let claim = json!({"metadata": {"namespace": "ns", "name": name, "uid": uid}});
            let checked = check_predecessor(&records, &serde_json::from_value(claim).unwrap());
            assert_eq!(checked.is_ok(), is_allowed, "{name} {uid}");
        }
    }

    #[test]
    fn a_pod_uses_only_a_claim_that_is_reserved_for_it() {
        let pod = serde_json::from_value(json!({"metadata": {"uid": "own"}})).unwrap();
        for (owner, allocation, user, is_generated, is_allowed) in [
            ("own", json!({}), "own", true, true),
            // Another owner is allowed, unless the claim was generated for this pod.
            ("other", json!({}), "own", false, true),
            ("other", json!({}), "own", true, false),
            // The claim is reserved for another pod.
            ("own", json!({}), "other", true, false),
            // The claim is not allocated.
            ("own", json!(null), "own", true, false),
        ] {
            let claim = json!({
                "metadata": {"ownerReferences": [{"uid": owner, "controller": true}]},
                "status": {"allocation": allocation, "reservedFor": [{"uid": user}]},
            });
            let checked = check(&pod, &serde_json::from_value(claim).unwrap(), is_generated);
            assert_eq!(checked.is_ok(), is_allowed, "{owner} {user} {checked:?}");
        }
    }
}
