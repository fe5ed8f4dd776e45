//! Supports extended resources, such as `example.com/gpu`, that a DeviceClass provides. If a pod's
//! node does not advertise such a resource, the scheduler creates a ResourceClaim for the pod.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_controllers::devices::claims::{FINALIZER, new_claim_metadata};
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
/// `extendedResourceName`, the newest wins. The classes are listed by name, so the first name wins
/// a tie.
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
    let mut requests = Vec::new();
    let mut mappings = Vec::new();
    for (resource, class) in classes {
        for demand in demands(pod, resource) {
            for container in demand.containers {
                mappings.push(ContainerExtendedResourceRequest {
                    container_name: container.to_owned(),
                    request_name: demand.request_name.clone(),
                    resource_name: resource.clone(),
                });
            }
            let exactly = ExactDeviceRequest {
                device_class_name: class.metadata.name().to_owned(),
                allocation_mode: Some("ExactCount".to_owned()),
                count: Some(demand.count),
                ..ExactDeviceRequest::default()
            };
            requests.push(DeviceRequest {
                name: demand.request_name,
                exactly: Some(exactly),
                first_available: None,
            });
        }
    }
    requests.sort_by(|a, b| a.name.cmp(&b.name));
    // The pod owns the claim, and the annotation marks it as a claim for extended resources.
    let mut metadata = new_claim_metadata(pod, "extended-resources");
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

/// A number of devices that becomes one request in the claim.
#[derive(Default)]
struct Demand<'a> {
    request_name: String,
    count: i64,
    /// The names of the containers that use the devices.
    containers: Vec<&'a str>,
    /// The position in the start order of the container that the request is named after.
    start_position: usize,
}

/// Splits the pod's need for `resource` into demands. Each regular container and sidecar has its
/// own demand. An init container reuses the devices of the containers and sidecars that start after
/// it, since it has exited by then. The init containers that need more devices share one further
/// demand.
///
/// ```text
/// init container a needs 5, init container b needs 3, container c needs 2
/// a demand for 2 devices, used by c, a and b
/// a demand for 3 devices, used by a (which lacks 3) and b (which lacks 1)
/// ```
fn demands<'a>(pod: &'a Pod, resource: &str) -> Vec<Demand<'a>> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    let in_start_order = init_containers.iter().chain(&spec.containers);
    let mut long_running = Vec::new();
    let mut short_lived = Vec::new();
    for (start_position, container) in in_start_order.enumerate() {
        let Some(demand) = demand_of(container, start_position, resource) else {
            continue;
        };
        let is_regular = start_position >= init_containers.len();
        if is_regular || is_sidecar(container) {
            long_running.push(demand);
        } else {
            short_lived.push(demand);
        }
    }

    let mut shared = Demand::default();
    for init in short_lived {
        let missing = reuse_devices(&init, &mut long_running);
        if missing > 0 {
            shared.containers.extend(init.containers);
        }
        // Init containers run one at a time, so they need only the largest shortfall.
        if missing > shared.count {
            shared.count = missing;
            shared.request_name = init.request_name;
            shared.start_position = init.start_position;
        }
    }
    let mut all = long_running;
    if shared.count > 0 {
        all.push(shared);
    }
    all
}

/// Adds an init container to the demands of the containers that start after it, until it has enough
/// devices. Returns the number of devices that it still lacks.
fn reuse_devices<'a>(init: &Demand<'a>, long_running: &mut [Demand<'a>]) -> i64 {
    let mut missing = init.count;
    for other in long_running {
        if other.start_position > init.start_position {
            other.containers.extend(&init.containers);
            missing -= other.count;
        }
        if missing <= 0 {
            return 0;
        }
    }
    missing
}

/// The demand of one container, if it requests `resource`.
fn demand_of<'a>(
    container: &'a Container,
    start_position: usize,
    resource: &str,
) -> Option<Demand<'a>> {
    let requests = container.resources.as_ref()?.requests.as_ref()?;
    let count = amount(requests.get(resource)?).value();
    if count <= 0 {
        return None;
    }
    let resource_index = requests.keys().position(|name| name == resource)?;
    Some(Demand {
        request_name: format!("container-{start_position}-request-{resource_index}"),
        count,
        containers: vec![container.name.as_str()],
        start_position,
    })
}
