//! The input of the Services' nftables rules: each Service with its EndpointSlices, and which
//! Services have changed since the last sync. A *sync* applies the rules to the kernel.
//!
//! Watch events arrive through `set_service` and `set_slice`. A sync compares each changed
//! Service's old inputs (`before`) with its current ones (`all`). It may `postpone` a costly
//! change, which hides that change until the sync calls `synced`:
//!
//! ```text
//!                          all    before
//! after the last sync      v1     -
//! set_service, twice       v3     v1
//! postpone                 v1     -        this sync sees no change
//! synced                   v3     v1       the change waits for the next sync
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_net::{Family, balancer};
use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::usage::{Usage, external_ips};

/// A Service's key: `namespace/name`.
pub(super) type Key = String;

pub(super) fn namespace(key: &str) -> &str {
    key.split('/').next().unwrap_or_default()
}

/// A Service and its EndpointSlices. Slices may exist without their Service.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    pub service: Option<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
}

/// The state that a Service's `healthCheckNodePort` reports.
#[derive(Debug, Clone)]
pub struct HealthCheck {
    pub namespace: String,
    pub name: String,
    /// The number of ready endpoints on this node in each IP family of the Service, the primary one first.
    pub ready: Vec<(Family, usize)>,
}

impl HealthCheck {
    /// Returns the count for the client's IP family, or else for the primary one.
    pub fn ready_for(&self, client: IpAddr) -> usize {
        let mut counts = self.ready.iter();
        let own = counts.find(|(family, _)| family.has(client.to_canonical()));
        own.or(self.ready.first()).map_or(0, |(_, count)| *count)
    }
}

#[derive(Default)]
pub struct Catalog {
    /// The current inputs of every Service.
    pub(super) all: BTreeMap<Key, Inputs>,
    /// For each Service that has changed since the last sync, its inputs at that sync.
    pub(super) before: BTreeMap<Key, Inputs>,
    /// The keys of `before`, in the order of their first change.
    pub(super) queue: Vec<Key>,
    /// The ports and IPs that Services use, including changes that are not yet in the rules.
    pub usage: Usage,
    /// The Services of type LoadBalancer.
    balancers: BTreeSet<Key>,
    services: ObjectCache<Service>,
    slices: ObjectCache<EndpointSlice>,
}

/// Objects by namespace and name. The watch cache allocates a new `Arc` for each version of an
/// object, so changes can be found by comparing pointers.
#[derive(Default)]
struct ObjectCache<T>(HashMap<ObjectName, Arc<T>>);

/// An object was added, updated or removed.
struct Changed<T> {
    /// The previous version, or `None` for an added object.
    old: Option<Arc<T>>,
}

impl<T: Metadata<Ty = ObjectMeta>> ObjectCache<T> {
    /// Stores or removes an object. Returns `None` if nothing has changed.
    fn set(&mut self, name: ObjectName, new: Option<&Arc<T>>) -> Option<Changed<T>> {
        let old = match new {
            Some(new) => self.0.insert(name, new.clone()),
            None => self.0.remove(&name),
        };
        let has_changed = old.as_ref().map(Arc::as_ptr) != new.map(Arc::as_ptr);
        has_changed.then_some(Changed { old })
    }

    /// Returns the updates that turn the cache into `all`, with `None` for each object to remove.
    fn replacements(&self, all: Vec<Arc<T>>) -> HashMap<ObjectName, Option<Arc<T>>> {
        let named = all.into_iter().map(|object| {
            let ObjectMeta {
                namespace, name, ..
            } = object.metadata();
            let name = ObjectName::new(
                namespace.clone().unwrap_or_default(),
                name.clone().unwrap_or_default(),
            );
            (name, Some(object))
        });
        // Every cached name starts as a removal, which an object of the same name overwrites.
        self.0
            .keys()
            .map(|name| (name.clone(), None))
            .chain(named)
            .collect()
    }
}

impl Catalog {
    /// Replaces all Services with the result of a list.
    pub fn replace_services(&mut self, all: Vec<Arc<Service>>) {
        for (name, service) in self.services.replacements(all) {
            self.set_service(name, service);
        }
    }

    /// Replaces all EndpointSlices with the result of a list.
    pub fn replace_slices(&mut self, all: Vec<Arc<EndpointSlice>>) {
        for (name, slice) in self.slices.replacements(all) {
            self.set_slice(name, slice);
        }
    }

    /// Adds or updates a Service, or deletes it if `new` is `None`.
    pub fn set_service(&mut self, name: ObjectName, new: Option<Arc<Service>>) {
        let Some(Changed { old }) = self.services.set(name, new.as_ref()) else {
            return;
        };
        // Subtract the old version's ports and IPs from the usage, and add the new version's.
        for (service, step) in [(&old, -1), (&new, 1)] {
            if let Some(service) = service
                .as_deref()
                .filter(|service| service_key(service).is_some())
            {
                self.usage.count(service, step);
            }
        }
        // Remove the old version, and then add the new one. A version that is labelled for another
        // proxy has no key, and is skipped.
        self.change(old.as_deref().and_then(service_key), |inputs| {
            inputs.service = None
        });
        self.change(new.as_deref().and_then(service_key), |inputs| {
            inputs.service = new
        });
    }

    /// Adds or updates an EndpointSlice, or deletes it if `new` is `None`.
    pub fn set_slice(&mut self, name: ObjectName, new: Option<Arc<EndpointSlice>>) {
        let Some(Changed { old }) = self.slices.set(name, new.as_ref()) else {
            return;
        };
        if let Some(old) = old {
            self.change(slice_key(&old), |inputs| {
                inputs.slices.retain(|slice| !Arc::ptr_eq(slice, &old))
            });
        }
        if let Some(new) = new {
            self.change(slice_key(&new), |inputs| inputs.slices.push(new));
        }
    }

    /// Whether a Service of type LoadBalancer, or one that had this type before, has changed since
    /// the last sync.
    pub fn has_changed_balancers(&self) -> bool {
        self.before.iter().any(|(key, old)| {
            self.balancers.contains(key)
                || old.service.as_deref().is_some_and(balancer::is_balanced)
        })
    }

    /// Applies `edit` to the inputs of the Service `key`, if there is a key. The first change after
    /// a sync saves the old inputs.
    fn change(&mut self, key: Option<Key>, edit: impl FnOnce(&mut Inputs)) {
        let Some(key) = key else { return };
        let mut inputs = self.all.remove(&key).unwrap_or_default();
        if !self.before.contains_key(&key) {
            self.before.insert(key.clone(), inputs.clone());
            self.queue.push(key.clone());
        }
        edit(&mut inputs);
        if inputs.service.as_deref().is_some_and(balancer::is_balanced) {
            self.balancers.insert(key.clone());
        } else {
            self.balancers.remove(&key);
        }
        if inputs.service.is_some() || !inputs.slices.is_empty() {
            self.all.insert(key, inputs);
        }
    }

    /// Leaves the changes of these Services out of the current sync, by restoring their old inputs.
    /// Returns the postponed inputs, which the caller passes to [`Self::synced`] afterwards.
    pub(super) fn postpone(&mut self, keys: Vec<Key>) -> Vec<(Key, Inputs)> {
        let undo = |key: Key| {
            let old = self.before.remove(&key)?;
            let new = self.all.insert(key.clone(), old).unwrap_or_default();
            Some((key, new))
        };
        keys.into_iter().filter_map(undo).collect()
    }

    /// Ends a sync: clears the list of changes, and then records the postponed ones again for the
    /// next sync.
    pub(super) fn synced(&mut self, postponed: Vec<(Key, Inputs)>) {
        self.before.clear();
        self.queue.clear();
        for (key, new) in postponed {
            self.change(Some(key), |inputs| *inputs = new);
        }
    }

    /// The Services of type LoadBalancer.
    pub fn balancers(&self) -> impl Iterator<Item = (&Service, &Inputs)> {
        let each = self.balancers.iter().filter_map(|key| self.all.get(key));
        each.filter_map(|inputs| Some((inputs.service.as_deref()?, inputs)))
    }

    /// Returns the health check of each load balancer that has one, by port.
    pub fn health_checks(&self, node: &str) -> BTreeMap<u16, HealthCheck> {
        let port_and_check = |(service, inputs): (&Service, &Inputs)| {
            let port = u16::try_from(service.spec.as_ref()?.health_check_node_port?).ok()?;
            let count = |family| (family, inputs.count_ready_on(node, family));
            let check = HealthCheck {
                namespace: service.metadata.namespace.clone()?,
                name: service.metadata.name.clone()?,
                ready: balancer::families(service).into_iter().map(count).collect(),
            };
            (port > 0).then_some((port, check))
        };
        self.balancers().filter_map(port_and_check).collect()
    }
}

impl Inputs {
    /// Whether the Service may have addresses besides its cluster IPs.
    pub(super) fn is_exposed(&self) -> bool {
        let service = self.service.as_deref();
        service.is_some_and(|service| {
            balancer::is_balanced(service) || !external_ips(service).is_empty()
        })
    }

    pub(super) fn cluster_ips(&self) -> impl Iterator<Item = IpAddr> {
        let spec = self.service.iter().flat_map(|service| &service.spec);
        let listed = spec.flat_map(|spec| spec.cluster_ips.iter().flatten());
        listed.filter_map(|ip| ip.parse().ok())
    }

    pub(super) fn slices(&self, family: Family) -> impl Iterator<Item = &EndpointSlice> {
        let all = self.slices.iter().map(AsRef::as_ref);
        all.filter(move |slice| slice.address_type == family.name())
    }

    pub(super) fn endpoints(&self, family: Family) -> impl Iterator<Item = &Endpoint> {
        self.slices(family)
            .flat_map(|slice| slice.endpoints.iter().flatten())
    }

    /// Counts the ready endpoints on `node`. Slices without ports are ignored.
    fn count_ready_on(&self, node: &str, family: Family) -> usize {
        let has_ports = |slice: &&EndpointSlice| slice.ports.iter().flatten().next().is_some();
        let slices = self.slices(family).filter(has_ports);
        let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
        let here = endpoints.filter(|endpoint| endpoint.node_name.as_deref() == Some(node));
        let ready = here.filter(|endpoint| super::endpoints::is_ready(endpoint));
        // An endpoint may be in several slices.
        let ips = BTreeSet::from_iter(ready.map(|endpoint| endpoint.addresses.first()));
        ips.len()
    }

    /// Returns the nodes that have a ready endpoint. If no endpoint is ready, returns the nodes
    /// with an endpoint that is terminating but still serving.
    pub fn serving_nodes(&self, family: Family) -> BTreeSet<&str> {
        let nodes = |is_usable: fn(&Endpoint) -> bool| {
            let usable = self
                .endpoints(family)
                .filter(|endpoint| is_usable(endpoint));
            BTreeSet::from_iter(usable.filter_map(|endpoint| endpoint.node_name.as_deref()))
        };
        let ready = nodes(super::endpoints::is_ready);
        if ready.is_empty() {
            nodes(super::endpoints::is_draining)
        } else {
            ready
        }
    }
}

fn has_label(meta: &ObjectMeta, key: &str) -> bool {
    meta.labels
        .as_ref()
        .is_some_and(|all| all.contains_key(key))
}

/// Returns the Service's key, or `None` if its label assigns it to another proxy.
fn service_key(service: &Service) -> Option<Key> {
    let meta = &service.metadata;
    if has_label(meta, "service.kubernetes.io/service-proxy-name") {
        return None;
    }
    Some(format!(
        "{}/{}",
        meta.namespace.as_ref()?,
        meta.name.as_ref()?
    ))
}

/// Returns the key of the slice's Service, or `None` for a headless slice, which no proxy routes
/// to.
fn slice_key(slice: &EndpointSlice) -> Option<Key> {
    let meta = &slice.metadata;
    if has_label(meta, "service.kubernetes.io/headless") {
        return None;
    }
    let name = meta.labels.as_ref()?.get(caravel_net::SERVICE_NAME_LABEL)?;
    Some(format!("{}/{name}", meta.namespace.as_ref()?))
}
