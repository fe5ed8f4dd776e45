//! Allocates a pod's ResourceClaims and reserves them for the pod. The scheduler has already chosen
//! the devices, and [`Grants`] holds that decision. [`StepExecutor`] performs the writes. Other
//! clients change these claims too, so each write is computed from the currently stored claim.
//!
//! `claim` is the entry point, and each layer calls the next:
//!
//! 1. `grant` handles the pod's claims one by one, and then the pod's status.
//! 2. `converge` writes one object until it has the wanted state, and retries conflicts.
//! 3. `write_until_decided` makes one write, and repeats it if it times out.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use caravel_api::{ApiError, Kind, ObjectName, Revision};
use caravel_controllers::Action;
use caravel_controllers::engine::writes::action::name_of;
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::ResourceClaim;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use super::{LOCAL_STORE_TIMEOUT, POLL_INTERVAL, StepExecutor};
use crate::cache::pod::{needs_node, uid_of};
use crate::devices::grant::Grants;
use crate::engine::step::AllocationOutcome;

/// The most writes to one object. A new allocation takes two: one adds the claim's finalizer, and
/// one sets its status. The rest are retries after conflicts.
const MAX_WRITES: u32 = 12;
/// The most retries, a second apart, of a write that timed out. It is safe to give up after that
/// many. A server that has committed nothing for so long is no longer the leader, and the writes of
/// a former leader cannot take effect.
const MAX_TIMEOUT_RETRIES: u32 = 120;

/// A lock for each ResourceClaim. If several pods share a claim, their writes to it are made one at
/// a time. Otherwise all but one would conflict.
#[derive(Default)]
pub struct ClaimLocks(parking_lot::Mutex<HashMap<ObjectName, Weak<Mutex<()>>>>);

impl ClaimLocks {
    async fn take(&self, claim: &ObjectName) -> OwnedMutexGuard<()> {
        let claim_lock = {
            let mut all = self.0.lock();
            all.retain(|_, lock| lock.strong_count() > 0);
            let claim_lock = all.get(claim).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(claim.clone(), Arc::downgrade(&claim_lock));
            claim_lock
        };
        claim_lock.lock_owned().await
    }
}

impl StepExecutor {
    pub(super) async fn claim(&self, pod: &Pod, grants: Grants) -> AllocationOutcome {
        let mut revision = Revision(0);
        let result = self.grant(pod, &grants, &mut revision).await;
        AllocationOutcome {
            grants,
            revision,
            result,
        }
    }

    /// Allocates and reserves each of the pod's claims, and returns their names. Raises
    /// `newest_revision` to the newest revision of those claims.
    async fn grant(
        &self,
        pod: &Pod,
        grants: &Grants,
        newest_revision: &mut Revision,
    ) -> Result<BTreeSet<String>, String> {
        let mut names = BTreeSet::new();
        let mut extended = None;
        for grant in &grants.claims {
            let mut name = name_of(&*grant.claim);
            // A claim without a name is the one for the pod's extended resources, which must be
            // created.
            if name.name.is_empty() {
                name.name = self.create(&grant.claim).await?;
                extended = Some(PodExtendedResourceClaimStatus {
                    resource_claim_name: name.name.clone(),
                    request_mappings: grants.mappings.clone(),
                });
            }
            // Compute the next write from the stored claim, or `None` once no write is needed.
            let next_claim_write = |snapshot: &Snapshot| {
                let entry = snapshot
                    .entry(&ResourceClaim::resource_type().key(&name.namespace, &name.name));
                let entry =
                    entry.ok_or_else(|| format!("claim {name} got deleted in the meantime"))?;
                *newest_revision = entry.revision.max(*newest_revision);
                let stored = entry
                    .decode::<ResourceClaim>()
                    .map_err(|error| error.to_string())?;
                // Fail if the pod has been bound or deleted meanwhile.
                pending_pod(pod, snapshot)?;
                grant.next_write(&stored, pod)
            };
            let _guard = self.claim_locks.take(&name).await;
            self.converge(&name, next_claim_write).await?;
            names.insert(name.name);
        }
        // Record the claim for extended resources, if there is one, in the pod's status.
        let next_pod_write = |snapshot: &Snapshot| {
            let mut pod = Pod::clone(&*pending_pod(pod, snapshot)?);
            let status = &mut pod
                .status
                .get_or_insert_default()
                .extended_resource_claim_status;
            if *status == extended {
                return Ok(None);
            }
            status.clone_from(&extended);
            Ok(Some(Action::update_status(&pod)))
        };
        self.converge(&name_of(pod), next_pod_write).await?;
        Ok(names)
    }

    async fn create(&self, claim: &ResourceClaim) -> Result<String, String> {
        let created = self.apply(Action::create(claim)).await;
        let created =
            created.map_err(|error| format!("create claim for extended resources: {error}"))?;
        // Wait until the local store shows the new claim.
        let _ = self
            .store
            .at_least(created.revision, Instant::now() + LOCAL_STORE_TIMEOUT)
            .await;
        Ok(created.name)
    }

    /// Performs the writes that `next` returns until it returns `None`. Conflicts are retried.
    async fn converge(
        &self,
        name: &ObjectName,
        mut next: impl FnMut(&Snapshot) -> Result<Option<Action>, String>,
    ) -> Result<(), String> {
        let mut writes = 0;
        loop {
            let Some(action) = next(&self.store.snapshot())? else {
                return Ok(());
            };
            if writes == MAX_WRITES {
                return Err(format!("{name} keeps being modified"));
            }
            writes += 1;
            let description = action.to_string();
            match self.write_until_decided(action).await {
                // Wait until the local store shows the write. Before that, the scheduler must keep
                // treating the chosen devices as in use.
                Ok(revision) => {
                    while self
                        .store
                        .at_least(revision, Instant::now() + LOCAL_STORE_TIMEOUT)
                        .await
                        .is_err()
                    {
                        sleep(POLL_INTERVAL).await;
                    }
                }
                // Another client has changed the object. Pause, and let the local store catch up.
                Err(error) if error.is_conflict() => {
                    let pause = caravel_host::random::range(0..10 * u64::from(writes));
                    sleep(Duration::from_millis(pause)).await;
                    let _ = self.store.fresh_snapshot().await;
                }
                Err(error) => return Err(format!("{description}: {error}")),
            }
        }
    }

    /// Writes `action`, and repeats it after a timeout. A write that timed out may still be
    /// committed later. The repeated write has the same resourceVersion, so once it succeeds or
    /// conflicts, the first write can no longer change anything.
    async fn write_until_decided(&self, action: Action) -> Result<Revision, ApiError> {
        let mut result = self.write(action.clone()).await;
        if !result.as_ref().is_err_and(is_timeout) {
            return result;
        }
        for _ in 0..MAX_TIMEOUT_RETRIES {
            sleep(Duration::from_secs(1)).await;
            result = self.write(action.clone()).await;
            let is_decided = match &result {
                Ok(_) => true,
                // Not Found and Conflict decide the outcome too.
                Err(error) => matches!(error.code, 404 | 409),
            };
            // The write that timed out may be the one that was committed. So stop only once the
            // local store has caught up and would show that write.
            if is_decided && self.store.fresh_snapshot().await.is_ok() {
                break;
            }
        }
        result
    }
}

/// Returns the stored pod, or an error if it no longer needs a node.
fn pending_pod(pod: &Pod, snapshot: &Snapshot) -> Result<Arc<Pod>, String> {
    let stored = snapshot
        .by_uid(uid_of(pod))
        .and_then(|entry| entry.decode::<Pod>().ok());
    stored
        .filter(|pod| needs_node(pod))
        .ok_or_else(|| "the pod no longer waits for a node".to_owned())
}

fn is_timeout(error: &ApiError) -> bool {
    error.code == 504
}
