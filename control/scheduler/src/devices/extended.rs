//! Extended resources that a DeviceClass provides. On a node that does not advertise them, the scheduler creates a
//! ResourceClaim for the pod.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_controllers::devices::claims::{FINALIZER, generated};
use caravel_pod::spec::is_sidecar;
use caravel_registry::policy::extended_usage::{ANNOTATION, IMPLICIT};
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::{Container, ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};

use super::capacity::amount;

/// The DeviceClass of each extended resource, by resource name.
pub type Classes = BTreeMap<String, Arc<DeviceClass>>;

/// Returns the DeviceClass that provides `resource`. Of several with that `extendedResourceName`, the newest wins, and
/// then the first by name.
pub fn class_of(resource: &str, objects: &Snapshot) -> Option<Arc<DeviceClass>> {
    if let Some(name) = resource.strip_prefix(IMPLICIT) {
        return objects.get(&ObjectName::cluster(name)).ok().flatten();
    }
    let all = objects.all::<DeviceClass>(None).flatten();
    all.filter(|class| {
        let spec = class.spec.as_ref();
        spec.and_then(|spec| spec.extended_resource_name.as_deref()) == Some(resource)
    })
    .min_by_key(|class| Reverse(class.metadata.creation_timestamp.clone()))
}

/// Builds the ResourceClaim for these resources, and maps each container to its requests in that claim.
pub fn claim(
    pod: &Pod,
    classes: &Classes,
) -> (ResourceClaim, Vec<ContainerExtendedResourceRequest>) {
    let (mut requests, mut mappings) = (Vec::new(), Vec::new());
    for (resource, class) in classes {
        for (name, count, containers) in split(pod, resource) {
            mappings.extend(containers.into_iter().map(|container| {
                ContainerExtendedResourceRequest {
                    container_name: container.to_owned(),
                    request_name: name.clone(),
                    resource_name: resource.clone(),
                }
            }));
            let exactly = ExactDeviceRequest {
                device_class_name: class.metadata.name().to_owned(),
                allocation_mode: Some("ExactCount".to_owned()),
                count: Some(count),
                ..ExactDeviceRequest::default()
            };
            requests.push(DeviceRequest {
                name,
                exactly: Some(exactly),
                first_available: None,
            });
        }
    }
    requests.sort_by(|a, b| a.name.cmp(&b.name));
    let mut metadata = generated(pod, "extended-resources");
    metadata.annotations = Some([(ANNOTATION.to_owned(), "true".to_owned())].into());
    metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
    let devices = Some(DeviceClaim {
        requests: Some(requests),
        ..DeviceClaim::default()
    });
    let claim = ResourceClaim {
        metadata,
        spec: Some(ResourceClaimSpec { devices }),
        status: None,
    };
    (claim, mappings)
}

/// A request's name, its number of devices, and the containers that use it.
type Part<'a> = (String, i64, Vec<&'a str>);

/// Splits the pod's need for `resource` into device requests. Each container and sidecar has its
/// own request. An init container reuses the devices of those that start after it, since they never
/// run at the same time. If that is not enough, all init containers share one further request.
fn split<'a>(pod: &'a Pod, resource: &str) -> Vec<Part<'a>> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let init = spec
        .init_containers
        .iter()
        .flatten()
        .map(|container| (container, is_sidecar(container)));
    let all = init
        .chain(spec.containers.iter().map(|container| (container, true)))
        .enumerate();
    let all = all.filter_map(|(index, (container, long_running))| {
        Some((index, long_running, part(index, container, resource)?))
    });
    let (mut long_running, init_containers): (Vec<_>, Vec<_>) = all.partition(|entry| entry.1);
    let mut rest: Option<Part<'a>> = None;
    for (index, _, (name, mut missing, container)) in init_containers {
        for (_, _, (_, count, users)) in long_running.iter_mut().filter(|entry| entry.0 > index) {
            if missing <= 0 {
                break;
            }
            missing -= *count;
            users.extend(&container);
        }
        if missing > 0 {
            let rest = rest.get_or_insert_default();
            rest.2.extend(container);
            if missing > rest.1 {
                (rest.0, rest.1) = (name, missing);
            }
        }
    }
    long_running
        .into_iter()
        .map(|entry| entry.2)
        .chain(rest)
        .collect()
}

/// The device request of one container, if it requests `resource`.
fn part<'a>(index: usize, container: &'a Container, resource: &str) -> Option<Part<'a>> {
    let requests = container.resources.as_ref()?.requests.as_ref()?;
    let count = Some(amount(requests.get(resource)?).value()).filter(|count| *count > 0)?;
    let position = requests.keys().position(|name| name == resource)?;
    let name = format!("container-{index}-request-{position}");
    Some((name, count, vec![&container.name]))
}
