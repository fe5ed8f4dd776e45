//! Allocates a container's devices.
//!
//! [`Devices`] is the node's device manager. An [`Allocation`] records the devices of one resource
//! that one container has, and is saved on disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_host::spawn_blocking;
use caravel_kubelet::device_plugin::{Choice, Choices, Selection, Selections};
use caravel_pod::resources::parse_limits;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::edits::Edits;
use super::error::DeviceError;
use super::{Allocation, Devices, Plugin, cdi};
use crate::dra::references::is_provided_by_claim;
use crate::socket::call;

const TIMEOUT: Duration = Duration::from_secs(30);

impl Devices {
    /// Allocates the container's devices, and returns the *edits* that its device plugins and DRA
    /// drivers require: environment variables, mounts, device nodes and hooks. The container keeps
    /// the devices until its pod terminates.
    pub async fn allocate(&self, pod: &Pod, container: &Container) -> Result<Edits, DeviceError> {
        let mut edits = Edits::default();
        for (resource, amount) in parse_limits(container.resources.as_ref()) {
            let count = usize::try_from(amount.value()).unwrap_or(0);
            let has_plugin = self.state.lock().resources.contains(&resource);
            // Skip a resource that has no device plugin, or that a DRA claim provides.
            if count == 0 || !has_plugin || is_provided_by_claim(pod, &resource) {
                continue;
            }
            let wanted = Allocation {
                pod: pod.metadata.uid().to_owned(),
                container: container.name.clone(),
                resource: resource.clone(),
                reusable: is_regular_init_container(pod, container),
                boot: self.settings.boot_id.clone(),
                ..Allocation::default()
            };
            let allocated = allocate_resource(self, wanted, count).await;
            edits.merge(allocated.map_err(|error| DeviceError::Allocate {
                resource,
                source: Box::new(error),
            })?);
        }
        // DRA drivers have already prepared their devices. They return no edits, but Container
        // Device Interface (CDI) names, which `cdi::resolve` below turns into edits.
        let claims = self.dra.of_container(pod, container)?.into_iter();
        let cdi = claims
            .flat_map(|claim| claim.devices)
            .flat_map(|device| device.cdi);
        edits.cdi.extend(cdi.map(|device| device.name));
        // Create missing mount sources, as containerd does. If that fails, starting the container
        // reports the error.
        for mount in edits.mounts.iter().filter(|mount| !mount.source.exists()) {
            let _ = std::fs::create_dir_all(&mount.source);
        }
        if edits.cdi.is_empty() {
            Ok(edits)
        } else {
            Ok(spawn_blocking(move || cdi::resolve(edits, &cdi::DIRECTORIES)).await?)
        }
    }
}

/// Whether the container is an init container other than a sidecar. Such a container exits before
/// the pod's later containers start, so they may reuse its devices.
fn is_regular_init_container(pod: &Pod, container: &Container) -> bool {
    let mut inits = pod
        .spec
        .iter()
        .flat_map(|spec| &spec.init_containers)
        .flatten();
    inits.any(|init| init.name == container.name)
        && container.restart_policy.as_deref() != Some("Always")
}

/// Allocates `count` devices for `new`, which so far only names the container and the resource.
///
/// 1. If the container got devices earlier in this boot, return their edits again.
/// 2. Choose the devices: first those that can be reused, and then free ones, in the order that the
///    plugin prefers.
/// 3. Call the plugin's `Allocate`, record the result, and call its `PreStartContainer`.
async fn allocate_resource(
    devices: &Devices,
    mut new: Allocation,
    count: usize,
) -> Result<Edits, DeviceError> {
    let resource = new.resource.clone();
    let _guard = devices.allocating.lock(&resource).await;
    let connected = connected_plugin(devices, &resource);
    let (old, others) = own_and_other_allocations(devices, &new);
    // Step 1. The container is restarting, and its edits are on record. So the plugin has to be
    // connected only if it asked for a `PreStartContainer` call before each start.
    if let Some(of_this_boot) = old.as_ref().filter(|old| old.boot == new.boot) {
        if of_this_boot.pre_start {
            let (plugin, _) = connected.ok_or(DeviceError::NotRegistered)?;
            pre_start(&plugin, &of_this_boot.ids).await?;
        }
        return Ok(of_this_boot.edits.clone());
    }
    // Step 2.
    let (plugin, healthy) = connected.ok_or(DeviceError::NotRegistered)?;
    new.pre_start = plugin.options.pre_start;
    let (reused, free) = candidates(&new.pod, old.as_ref(), &others, healthy);
    new.ids = choose(&plugin, reused, free, count).await?;
    // Step 3.
    let mut client = plugin.client.clone();
    let containers = vec![selection(&new.ids)];
    let response = call(TIMEOUT, Selections { containers }, |request| {
        client.allocate(request)
    })
    .await?;
    let response = response.containers.into_iter().next();
    new.edits = response.ok_or(DeviceError::EmptyResponse)?.into();
    {
        let all = &mut devices.state.lock().allocations;
        all.retain(|other| !new.is_of_same_container(other));
        all.push(new.clone());
    }
    devices.state.save().await?;
    pre_start(&plugin, &new.ids).await?;
    Ok(new.edits)
}

/// Returns the resource's plugin and the IDs of its healthy devices, if the plugin is connected.
fn connected_plugin(devices: &Devices, name: &str) -> Option<(Arc<Plugin>, BTreeSet<String>)> {
    let resources = devices.resources.lock();
    let resource = resources.get(name)?;
    let Ok(plugin) = &resource.plugin else {
        return None;
    };
    let healthy = BTreeSet::from_iter(resource.healthy().map(|(id, _)| id.clone()));
    Some((plugin.clone(), healthy))
}

/// Splits the recorded allocations of `new`'s resource into that of `new`'s container, and the rest.
fn own_and_other_allocations(
    devices: &Devices,
    new: &Allocation,
) -> (Option<Allocation>, Vec<Allocation>) {
    let mut others = devices.state.lock().allocations.clone();
    others.retain(|other| other.resource == new.resource);
    let position = others
        .iter()
        .position(|other| new.is_of_same_container(other));
    let own = position.map(|position| others.remove(position));
    (own, others)
}

/// Chooses `count` devices: first the `reused` ones, and then `free` ones.
async fn choose(
    plugin: &Plugin,
    mut reused: Vec<String>,
    mut free: Vec<String>,
    count: usize,
) -> Result<BTreeSet<String>, DeviceError> {
    reused.truncate(count);
    let available = reused.len() + free.len();
    if available < count {
        return Err(DeviceError::Unavailable {
            requested: count,
            available,
        });
    }
    if plugin.options.has_preference && reused.len() < count {
        let containers = vec![Choice {
            available: [&reused[..], &free].concat(),
            must_include: reused.clone(),
            size: i32::try_from(count).unwrap_or(i32::MAX),
        }];
        let mut client = plugin.client.clone();
        let response = call(TIMEOUT, Choices { containers }, |request| {
            client.get_preferred_allocation(request)
        })
        .await?;
        let preferred = BTreeSet::from_iter(
            response
                .containers
                .into_iter()
                .flat_map(|container| container.ids),
        );
        // The response is only advice: it moves the preferred devices to the front.
        free.sort_by_key(|id| !preferred.contains(id));
    }
    Ok(reused.into_iter().chain(free).take(count).collect())
}

impl Allocation {
    fn is_of_same_container(&self, other: &Self) -> bool {
        (&self.pod, &self.container, &self.resource)
            == (&other.pod, &other.container, &other.resource)
    }
}

/// Returns the healthy devices that a container of `pod` may reuse, and those that are free. It may
/// reuse the devices that it had before a reboot (`old`), and those of the pod's finished init
/// containers. `others` are the allocations of all other containers.
fn candidates(
    pod: &str,
    old: Option<&Allocation>,
    others: &[Allocation],
    mut healthy: BTreeSet<String>,
) -> (Vec<String>, Vec<String>) {
    let (of_own_init_containers, taken): (Vec<_>, Vec<_>) = others
        .iter()
        .partition(|other| other.pod == pod && other.reusable);
    let mut reused = Vec::new();
    let own = old.iter().flat_map(|old| &old.ids);
    reused.extend(own.filter_map(|id| healthy.take(id)));
    // Remove the taken devices first, because another container may already reuse an init
    // container's device.
    for id in taken.iter().flat_map(|other| &other.ids) {
        healthy.remove(id);
    }
    let reusable = of_own_init_containers.iter().flat_map(|other| &other.ids);
    reused.extend(reusable.filter_map(|id| healthy.take(id)));
    (reused, healthy.into_iter().collect())
}

fn selection(ids: &BTreeSet<String>) -> Selection {
    let ids = ids.iter().cloned().collect();
    Selection { ids }
}

async fn pre_start(plugin: &Arc<Plugin>, ids: &BTreeSet<String>) -> Result<(), DeviceError> {
    if plugin.options.pre_start {
        let mut client = plugin.client.clone();
        call(TIMEOUT, selection(ids), |request| {
            client.pre_start_container(request)
        })
        .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_shared_only_with_an_init_container_of_the_same_pod() {
        let ids = |text: &str| BTreeSet::from_iter(text.chars().map(String::from));
        let allocation = |pod: &str, text: &str, reusable| Allocation {
            pod: pod.into(),
            ids: ids(text),
            reusable,
            ..Allocation::default()
        };
        let of_init = |pod: &str, text: &str| allocation(pod, text, true);
        let of_regular = |pod: &str, text: &str| allocation(pod, text, false);
        // Each letter is a device ID, and a, b and c are healthy. `expected` has the devices to
        // reuse, and the free ones.
        for (old, others, expected) in [
            (None, vec![], ["", "abc"]),
            (None, vec![of_init("other", "a")], ["", "bc"]),
            (None, vec![of_regular("own", "b")], ["", "ac"]),
            (None, vec![of_init("own", "bc")], ["bc", "a"]),
            // Another container of the pod already reuses b.
            (
                None,
                vec![of_init("own", "bc"), of_regular("own", "b")],
                ["c", "a"],
            ),
            // The container had c and z before a reboot, and z is no longer healthy.
            (Some(of_regular("own", "cz")), vec![], ["c", "ab"]),
        ] {
            let (reused, free) = candidates("own", old.as_ref(), &others, ids("abc"));
            assert_eq!([reused.concat(), free.concat()], expected);
        }
    }
}
