//! Supports extended resources, such as `example.com/gpu`, that a DeviceClass provides. If a pod's
//! node does not advertise such a resource, the scheduler creates a ResourceClaim for the pod.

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

/// Returns the DeviceClass that provides `resource`. If several classes have that
/// `extendedResourceName`, the newest wins. Ties are broken by name.
pub fn class_of(resource: &str, objects: &Snapshot) -> Option<Arc<DeviceClass>> {
    // Each class also provides an implicit resource: a fixed prefix followed by the class's name.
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

/// Builds the ResourceClaim for the resources in `classes`, and maps each container to its requests
/// in that claim.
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
    // The pod owns the claim, and the annotation marks it as a claim for extended resources.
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

/// One device request: its name, its number of devices, and the containers that use it.
type Part<'a> = (String, i64, Vec<&'a str>);

/// Splits the pod's need for `resource` into device requests. Each container and sidecar has its
/// own request. An init container reuses the devices of the containers and sidecars that start
/// after it, since it has exited by then. The init containers that need more devices share one
/// further request.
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
    let all = all.filter_map(|(index, (container, is_long_running))| {
        Some((index, is_long_running, part(index, container, resource)?))
    });
    let (mut long_running, init_containers): (Vec<_>, Vec<_>) =
        all.partition(|(_, is_long_running, _)| *is_long_running);
    let mut shared: Option<Part<'a>> = None;
    for (index, _, (name, mut missing, container)) in init_containers {
        let started_later = long_running
            .iter_mut()
            .filter(|(position, ..)| *position > index);
        for (_, _, (_, count, users)) in started_later {
            if missing <= 0 {
                break;
            }
            missing -= *count;
            users.extend(&container);
        }
        if missing > 0 {
            let (shared_name, shared_count, shared_users) = shared.get_or_insert_default();
            shared_users.extend(container);
            if missing > *shared_count {
                (*shared_name, *shared_count) = (name, missing);
            }
        }
    }
    long_running
        .into_iter()
        .map(|(_, _, request)| request)
        .chain(shared)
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
