//! Registers DRA drivers, and deletes the ResourceSlices of drivers that have stopped, so that no
//! pod is scheduled to their devices. [`Dra`] is the node's state for dynamic resource allocation.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_node_state::api::code;
use caravel_supervisor::{Component, busy};
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use tokio::time::Instant;

use super::Dra;
use super::client::Driver;
use super::error::DraError;
use crate::registration::{RegistrationError, check_driver_name};
use crate::socket::channel;

/// How long to wait for a driver to register, which takes a moment after the driver or this daemon
/// restarts.
const REGISTRATION_WAIT: Duration = Duration::from_secs(5);
/// A driver that comes back within this time keeps its slices, as in the kubelet.
const GRACE: Duration = Duration::from_secs(30);
const CHECK_PERIOD: Duration = Duration::from_secs(3);

/// Deregisters the driver when dropped.
pub(crate) struct Registered<'a> {
    dra: &'a Dra,
    driver: Arc<Driver>,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.dra
            .drivers
            .send_modify(|all| all.retain(|other| !Arc::ptr_eq(other, &self.driver)));
    }
}

pub(crate) fn register<'a>(
    dra: &'a Dra,
    name: &str,
    endpoint: &Path,
    versions: &[String],
) -> Result<Registered<'a>, RegistrationError> {
    check_driver_name("DRA", name)?;
    let has = |service: &str| versions.iter().any(|version| version == service);
    if !has("v1.DRAPlugin") && !has("v1beta1.DRAPlugin") {
        return Err(RegistrationError::DraVersion(name.to_owned()));
    }
    let driver = Arc::new(Driver {
        name: name.to_owned(),
        endpoint: endpoint.to_owned(),
        is_beta: !has("v1.DRAPlugin"),
        channel: channel(endpoint)?,
    });
    dra.drivers.send_modify(|all| all.push(driver.clone()));
    tracing::info!(driver = name, "DRA driver registered");
    Ok(Registered { dra, driver })
}

/// Returns the driver of this name, waiting briefly for it to register. If several have the name,
/// as during a rolling update, the newest one that is listening is used.
pub(super) async fn find(dra: &Dra, name: &str) -> Result<Arc<Driver>, DraError> {
    let mut drivers = dra.drivers.subscribe();
    let registered = drivers.wait_for(|all| all.iter().any(|driver| driver.name == name));
    // After a timeout, `named` is empty, and the error below is returned.
    let _ = tokio::time::timeout(REGISTRATION_WAIT, registered).await;
    let mut named = drivers.borrow().clone();
    named.retain(|driver| driver.name == name);
    for driver in named.iter().rev() {
        // A sole driver is not probed, because there is no other to fall back to.
        if named.len() == 1 || driver.is_listening().await {
            return Ok(driver.clone());
        }
    }
    Err(DraError::NotRegistered(name.to_owned()))
}

impl Dra {
    /// Returns the supervised task that deletes the ResourceSlices of stopped drivers. It is not
    /// started while the node runs offline, without an API server.
    pub fn slice_cleanup_component(&self) -> Component {
        Component::restarting(
            "resource-slice-cleanup",
            self.clone(),
            delete_orphaned_slices,
        )
        .auxiliary()
    }
}

/// Deletes a driver's ResourceSlices once the driver has not been listening for `GRACE`.
async fn delete_orphaned_slices(dra: Dra) {
    let mut drivers = dra.drivers.subscribe();
    let existing_slices = loop {
        match list_slices(&dra).await {
            Ok(slices) => break slices,
            Err(_) => tokio::time::sleep(GRACE).await,
        }
    };
    // The time at which each driver was last listening. The drivers of existing slices are
    // included, so that a driver which never registers again loses its slices too.
    let mut last_seen = BTreeMap::new();
    for slice in existing_slices {
        last_seen.insert(slice.spec.driver, Instant::now());
    }
    loop {
        let registered = drivers.borrow_and_update().clone();
        // On a node without DRA drivers, sleep until one registers.
        if registered.is_empty() && last_seen.is_empty() {
            let _ = drivers.changed().await;
            continue;
        }
        // The supervisor reports a stall if this guard is held for too long.
        let stall_guard = busy();
        for driver in registered {
            if driver.is_listening().await {
                last_seen.insert(driver.name.clone(), Instant::now());
            }
        }
        let expired = last_seen.iter().filter(|(_, seen)| seen.elapsed() >= GRACE);
        for name in Vec::from_iter(expired.map(|(name, _)| name.clone())) {
            match delete_slices(&dra, &name).await {
                Ok(()) => {
                    last_seen.remove(&name);
                }
                Err(error) => tracing::warn!(%error, driver = name, "ResourceSlices not deleted"),
            }
        }
        drop(stall_guard);
        // Sleep until the next check, or until a driver comes or goes.
        let _ = tokio::time::timeout(CHECK_PERIOD, drivers.changed()).await;
    }
}

/// Lists the ResourceSlices of this node.
async fn list_slices(dra: &Dra) -> kube::Result<Vec<ResourceSlice>> {
    let api = caravel_client::Api::<ResourceSlice>::all(dra.api.client());
    let own = ListParams::default().fields(&format!("spec.nodeName={}", dra.settings.node_name));
    Ok(dra.api.request(api.list(&own)).await?.items)
}

async fn delete_slices(dra: &Dra, driver: &str) -> kube::Result<()> {
    let api = caravel_client::Api::<ResourceSlice>::all(dra.api.client());
    let all = list_slices(dra).await?;
    for slice in all.iter().filter(|slice| slice.spec.driver == driver) {
        let name = slice.metadata.name();
        match dra
            .api
            .request(api.delete(name, &DeleteParams::default()))
            .await
        {
            Ok(_) => {}
            // The slice is already gone.
            Err(error) if code(&error) == Some(404) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
