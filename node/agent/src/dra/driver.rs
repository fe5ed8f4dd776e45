//! Registers DRA drivers, and deletes the ResourceSlices of those that are gone, so that no pod is scheduled to their devices.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::api::{DeleteParams, ListParams};
use tokio::time::Instant;

use super::client::Driver;
use crate::context::NodeContext;
use crate::plugins::socket::channel;
use crate::sources::api::code;

/// After a restart of the daemon or the driver, registration takes a moment.
const REGISTRATION: Duration = Duration::from_secs(5);
/// A driver that is back within this time keeps its slices, as in the kubelet.
const GRACE: Duration = Duration::from_secs(30);
const CHECK: Duration = Duration::from_secs(3);

/// Deregisters the driver when dropped.
pub(crate) struct Registered<'a>(&'a NodeContext, Arc<Driver>);

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        (self.0.dra.drivers).send_modify(|all| all.retain(|it| !Arc::ptr_eq(it, &self.1)));
    }
}

pub(crate) fn register<'a>(
    context: &'a NodeContext,
    name: &str,
    endpoint: &Path,
    versions: &[String],
) -> Result<Registered<'a>, String> {
    if !crate::plugins::is_driver_name(name) {
        return Err(format!("{name:.70?} is not a valid name of a DRA driver"));
    }
    let has = |service: &str| versions.iter().any(|it| it == service);
    if !has("v1.DRAPlugin") && !has("v1beta1.DRAPlugin") {
        return Err(format!(
            "DRA driver {name} supports neither v1.DRAPlugin nor v1beta1.DRAPlugin"
        ));
    }
    let driver = Arc::new(Driver {
        name: name.to_owned(),
        endpoint: endpoint.to_owned(),
        is_beta: !has("v1.DRAPlugin"),
        channel: channel(endpoint)?,
    });
    (context.dra.drivers).send_modify(|all| all.push(driver.clone()));
    tracing::info!(driver = name, "DRA driver registered");
    Ok(Registered(context, driver))
}

pub(super) async fn find(context: &NodeContext, name: &str) -> Result<Arc<Driver>, String> {
    let mut drivers = context.dra.drivers.subscribe();
    let registered = drivers.wait_for(|all| all.iter().any(|it| it.name == name));
    let _ = tokio::time::timeout(REGISTRATION, registered).await;
    let mut named = drivers.borrow().clone();
    named.retain(|it| it.name == name);
    for driver in named.iter().rev() {
        if named.len() == 1 || driver.is_listening().await {
            return Ok(driver.clone());
        }
    }
    Err(format!("DRA driver {name} is not registered"))
}

/// Never returns.
pub(crate) async fn delete_orphaned_slices(context: Arc<NodeContext>) {
    let mut drivers = context.dra.drivers.subscribe();
    let published = loop {
        match slices(&context).await {
            Ok(found) => break found,
            Err(_) => tokio::time::sleep(GRACE).await,
        }
    };
    let published = published.into_iter().map(|it| it.spec.driver);
    let mut last_seen = BTreeMap::from_iter(published.map(|it| (it, Instant::now())));
    loop {
        let registered = drivers.borrow_and_update().clone();
        if registered.is_empty() && last_seen.is_empty() {
            let _ = drivers.changed().await;
            continue;
        }
        for driver in registered {
            if driver.is_listening().await {
                last_seen.insert(driver.name.clone(), Instant::now());
            }
        }
        let gone = last_seen.iter().filter(|it| it.1.elapsed() >= GRACE);
        for name in Vec::from_iter(gone.map(|it| it.0.clone())) {
            match delete_slices(&context, &name).await {
                Ok(()) => drop(last_seen.remove(&name)),
                Err(error) => tracing::warn!(%error, driver = name, "ResourceSlices not deleted"),
            }
        }
        let _ = tokio::time::timeout(CHECK, drivers.changed()).await;
    }
}

async fn slices(context: &NodeContext) -> kube::Result<Vec<ResourceSlice>> {
    let api = caravel_client::Api::<ResourceSlice>::all(context.api.client());
    let own = ListParams::default().fields(&format!("spec.nodeName={}", context.config.name));
    Ok(context.api.request(api.list(&own)).await?.items)
}

async fn delete_slices(context: &NodeContext, driver: &str) -> kube::Result<()> {
    let api = caravel_client::Api::<ResourceSlice>::all(context.api.client());
    let all = slices(context).await?;
    for slice in all.iter().filter(|it| it.spec.driver == driver) {
        let name = slice.metadata.name();
        match (context
            .api
            .request(api.delete(name, &DeleteParams::default())))
        .await
        {
            Err(error) if code(&error) != Some(404) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
