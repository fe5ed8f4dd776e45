//! Prepares a pod's claims before its sandbox is created, and unprepares each after the last pod that uses it here.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::ObjectMetaExt;
use caravel_kubelet::dra::v1;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};

use super::{Claim, Device, driver, references};
use crate::context::NodeContext;
use crate::sources::api::told;
use crate::status::events::Kind;

pub(crate) async fn all(context: &NodeContext, pod: &Pod) -> Result<(), String> {
    let api = context
        .api
        .namespaced::<ResourceClaim>(pod.metadata.namespace());
    let mut claims = Vec::new();
    for (name, is_generated) in references::of_pod(pod)? {
        let claim = context.api.request(api.get(name)).await;
        let claim = claim.map_err(|it| format!("fetch ResourceClaim {name}: {}", told(&it)))?;
        check(pod, &claim, is_generated).map_err(|why| format!("ResourceClaim {name} {why}"))?;
        claims.push(claim);
    }
    for claim in claims {
        prepare(context, pod, &claim).await?;
    }
    Ok(())
}

fn check(pod: &Pod, claim: &ResourceClaim, is_generated: bool) -> Result<(), &'static str> {
    let uid = pod.metadata.uid();
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if is_generated && !owners.any(|it| it.uid == uid && it.controller == Some(true)) {
        return Err("was not created for this pod (pod is not owner)");
    }
    let status = claim.status.as_ref().filter(|it| it.allocation.is_some());
    let mut users = status
        .ok_or("is not allocated")?
        .reserved_for
        .iter()
        .flatten();
    match users.any(|it| it.uid == uid) {
        true => Ok(()),
        false => Err("is not reserved for this pod"),
    }
}

/// A force-deleted pod's claim can be replaced while its devices are still prepared here.
fn check_predecessor(
    records: &BTreeMap<String, Claim>,
    claim: &ResourceClaim,
) -> Result<(), String> {
    let meta = &claim.metadata;
    let old = records.iter().find(|(uid, it)| {
        Some(&it.name) == meta.name.as_ref()
            && Some(&it.namespace) == meta.namespace.as_ref()
            && Some(*uid) != meta.uid.as_ref()
    });
    match old {
        Some((uid, Claim { name, .. })) => Err(format!(
            "old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?!)"
        )),
        None => Ok(()),
    }
}

async fn prepare(context: &NodeContext, pod: &Pod, claim: &ResourceClaim) -> Result<(), String> {
    let (dra, meta) = (&context.dra, &claim.metadata);
    let uid = meta.uid().to_owned();
    let _turn = dra.turns.lock(&uid).await;
    check_predecessor(&dra.claims.lock(), claim)?;
    let known = dra.claims.lock().get(&uid).cloned();
    let mut record = known.unwrap_or_else(|| Claim {
        namespace: meta.namespace().to_owned(),
        name: meta.name().to_owned(),
        ..Claim::default()
    });
    let (names, allocation) = allocated(claim);
    // The last pod was deleted by force, and the claim has been allocated again.
    if !record.pods.is_empty() && record.allocation != allocation {
        return Err(format!(
            "ResourceClaim {} is still prepared with other devices for an earlier pod",
            record.name
        ));
    }
    record.allocation = allocation;
    record.pods.extend(pod.metadata.uid.clone());
    let is_prepared = record.prepared_in.as_ref() == Some(&context.machine.boot_id);
    if !is_prepared {
        // A driver that is absent has nothing to unprepare, so it is not recorded and does not hold up the pod's deletion.
        let mut drivers = Vec::new();
        for name in names {
            drivers.push(driver::find(context, &name).await?);
            record.drivers.entry(name).or_default();
        }
        record.prepared_in = None;
        save(context, &uid, &record).await?;
        for driver in drivers {
            let devices = driver.prepare(record.message(&uid)).await.map_err(|why| {
                let name = &record.name;
                format!("NodePrepareResources failed for ResourceClaim {name}: {why}")
            })?;
            let devices = devices.into_iter().map(|it| Device {
                requests: it.requests,
                pool: it.pool,
                name: it.name,
                share_id: it.share_id,
                cdi: it.cdi,
            });
            (record.drivers).insert(driver.name.clone(), devices.collect());
        }
        record.prepared_in = Some(context.machine.boot_id.clone());
    }
    save(context, &uid, &record).await
}

/// The claim's drivers, and its devices as `driver/pool/device`.
fn allocated(claim: &ResourceClaim) -> (BTreeSet<String>, BTreeSet<String>) {
    let allocation = claim.status.iter().flat_map(|it| &it.allocation);
    let devices = allocation.flat_map(|it| &it.devices);
    let results = devices.flat_map(|it| &it.results).flatten();
    let name =
        |it: &DeviceRequestAllocationResult| format!("{}/{}/{}", it.driver, it.pool, it.device);
    results.map(|it| (it.driver.clone(), name(it))).unzip()
}

/// The pod's containers are gone.
pub(crate) async fn release(context: &NodeContext, pod: &Pod) -> Result<(), String> {
    let pod_uid = pod.metadata.uid();
    let used = {
        let all = context.dra.claims.lock();
        let used = all.iter().filter(|it| it.1.pods.contains(pod_uid));
        Vec::from_iter(used.map(|it| it.0.clone()))
    };
    let mut outcome = Ok(());
    for uid in used {
        outcome = outcome.and(leave(context, &uid, pod_uid).await);
    }
    outcome.inspect_err(|why| {
        let reason = "FailedUnprepareDynamicResources";
        context.events.pod(pod, Kind::Warning, reason, why.clone());
    })
}

async fn leave(context: &NodeContext, uid: &str, pod: &str) -> Result<(), String> {
    let _turn = context.dra.turns.lock(uid).await;
    let Some(mut record) = context.dra.claims.lock().get(uid).cloned() else {
        return Ok(());
    };
    if record.pods.iter().all(|it| it == pod) {
        record.prepared_in = None;
        while let Some(name) = record.drivers.keys().next().cloned() {
            save(context, uid, &record).await?;
            let driver = driver::find(context, &name).await?;
            driver.unprepare(record.message(uid)).await.map_err(|why| {
                let name = &record.name;
                format!("NodeUnprepareResources failed for ResourceClaim {name}: {why}")
            })?;
            record.drivers.remove(&name);
        }
    }
    record.pods.remove(pod);
    save(context, uid, &record).await
}

async fn save(context: &NodeContext, uid: &str, record: &Claim) -> Result<(), String> {
    match record.pods.is_empty() {
        true => context.dra.claims.lock().remove(uid),
        false => (context.dra.claims.lock()).insert(uid.to_owned(), record.clone()),
    };
    context.dra.claims.save().await
}

impl Claim {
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
    fn a_claim_waits_until_its_predecessor_is_unprepared() {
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
            ("other", json!({}), "own", false, true),
            ("other", json!({}), "own", true, false),
            ("own", json!({}), "other", true, false),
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
