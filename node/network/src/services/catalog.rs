//! Each Service with its EndpointSlices, and which of them have changed since the rules were last compiled.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_net::{Family, balancer};
use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::usage::{Usage, external_ips};

/// `namespace/name`.
pub(super) type Key = String;

pub(super) fn namespace(key: &str) -> &str {
    key.split('/').next().unwrap_or_default()
}

#[derive(Clone, Debug, Default)]
pub struct Inputs {
    pub service: Option<Arc<Service>>,
    pub slices: Vec<Arc<EndpointSlice>>,
}

/// What a Service's `healthCheckNodePort` tells.
#[derive(Debug, Clone)]
pub struct HealthCheck {
    pub namespace: String,
    pub name: String,
    /// Ready endpoints on this node.
    pub ready: usize,
}

#[derive(Default)]
pub struct Catalog {
    pub(super) all: BTreeMap<Key, Inputs>,
    /// For each key that has changed since the last sync, what it was then.
    pub(super) before: BTreeMap<Key, Inputs>,
    /// The keys of `before`, in the order of their first change.
    pub(super) queue: Vec<Key>,
    /// Also counts the changes that wait for their turn.
    pub usage: Usage,
    balancers: BTreeSet<Key>,
    services: ObjectCache<Service>,
    slices: ObjectCache<EndpointSlice>,
}

/// Objects by their own name. A watch's store replaces an object that changes, so comparing addresses finds the changes.
#[derive(Default)]
struct ObjectCache<T>(HashMap<ObjectName, Arc<T>>);

impl<T: Metadata<Ty = ObjectMeta>> ObjectCache<T> {
    /// Returns the previous object, or `None` if nothing changes.
    fn set(&mut self, name: ObjectName, new: Option<&Arc<T>>) -> Option<Option<Arc<T>>> {
        let old = match new {
            Some(new) => self.0.insert(name, new.clone()),
            None => self.0.remove(&name),
        };
        (old.as_ref().map(Arc::as_ptr) != new.map(Arc::as_ptr)).then_some(old)
    }

    /// `all` by name, and `None` for each known object that it lacks.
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
        self.0
            .keys()
            .map(|name| (name.clone(), None))
            .chain(named)
            .collect()
    }
}

impl Catalog {
    /// Takes all Services as they are after a list.
    pub fn replace_services(&mut self, all: Vec<Arc<Service>>) {
        for (name, service) in self.services.replacements(all) {
            self.set_service(name, service);
        }
    }

    /// Takes all EndpointSlices as they are after a list.
    pub fn replace_slices(&mut self, all: Vec<Arc<EndpointSlice>>) {
        for (name, slice) in self.slices.replacements(all) {
            self.set_slice(name, slice);
        }
    }

    /// `None` deletes it.
    pub fn set_service(&mut self, name: ObjectName, new: Option<Arc<Service>>) {
        let Some(old) = self.services.set(name, new.as_ref()) else {
            return;
        };
        for (service, step) in [(&old, -1), (&new, 1)] {
            if let Some(service) = service.as_deref().filter(|it| of_service(it).is_some()) {
                self.usage.count(service, step);
            }
        }
        self.change(old.as_deref().and_then(of_service), |inputs| {
            inputs.service = None
        });
        self.change(new.as_deref().and_then(of_service), |inputs| {
            inputs.service = new
        });
    }

    /// `None` deletes it.
    pub fn set_slice(&mut self, name: ObjectName, new: Option<Arc<EndpointSlice>>) {
        let Some(old) = self.slices.set(name, new.as_ref()) else {
            return;
        };
        if let Some(old) = old {
            self.change(of_slice(&old), |inputs| {
                inputs.slices.retain(|slice| !Arc::ptr_eq(slice, &old))
            });
        }
        if let Some(new) = new {
            self.change(of_slice(&new), |inputs| inputs.slices.push(new));
        }
    }

    /// Whether a Service of type LoadBalancer, or one that was, has changed since the last sync.
    pub fn has_changed_balancers(&self) -> bool {
        self.before.iter().any(|(key, old)| {
            self.balancers.contains(key)
                || old.service.as_deref().is_some_and(balancer::is_balanced)
        })
    }

    fn change(&mut self, key: Option<Key>, change: impl FnOnce(&mut Inputs)) {
        let Some(key) = key else { return };
        let mut inputs = self.all.remove(&key).unwrap_or_default();
        if !self.before.contains_key(&key) {
            self.before.insert(key.clone(), inputs.clone());
            self.queue.push(key.clone());
        }
        change(&mut inputs);
        match inputs.service.as_deref().is_some_and(balancer::is_balanced) {
            true => self.balancers.insert(key.clone()),
            false => self.balancers.remove(&key),
        };
        if inputs.service.is_some() || !inputs.slices.is_empty() {
            self.all.insert(key, inputs);
        }
    }

    /// Undoes the changes of these Services, and returns them for [`Self::synced`].
    pub(super) fn postpone(&mut self, keys: Vec<Key>) -> Vec<(Key, Inputs)> {
        let undo = |key: Key| {
            let old = self.before.remove(&key)?;
            let new = self.all.insert(key.clone(), old).unwrap_or_default();
            Some((key, new))
        };
        keys.into_iter().filter_map(undo).collect()
    }

    /// Forgets all changes but the postponed ones.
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

    /// By port.
    pub fn health_checks(&self, node: &str) -> BTreeMap<u16, HealthCheck> {
        let check = |(service, inputs): (&Service, &Inputs)| {
            let port = u16::try_from(service.spec.as_ref()?.health_check_node_port?).ok()?;
            let all = inputs.endpoints(balancer::families(service)[0]);
            let here = all.filter(|it| it.node_name.as_deref() == Some(node));
            let check = HealthCheck {
                namespace: service.metadata.namespace.clone()?,
                name: service.metadata.name.clone()?,
                ready: here.filter(|it| super::endpoints::is_ready(it)).count(),
            };
            (port > 0).then_some((port, check))
        };
        self.balancers().filter_map(check).collect()
    }
}

impl Inputs {
    /// Whether the Service may have addresses beside its cluster IPs.
    pub(super) fn is_exposed(&self) -> bool {
        let service = self.service.as_deref();
        service.is_some_and(|service| {
            balancer::is_balanced(service) || !external_ips(service).is_empty()
        })
    }

    pub(super) fn slices(&self, family: Family) -> impl Iterator<Item = &EndpointSlice> {
        let all = self.slices.iter().map(AsRef::as_ref);
        all.filter(move |it| it.address_type == family.name())
    }

    pub(super) fn endpoints(&self, family: Family) -> impl Iterator<Item = &Endpoint> {
        self.slices(family)
            .flat_map(|it| it.endpoints.iter().flatten())
    }

    /// The nodes that have a ready endpoint, or if there is none, one that still serves while it terminates.
    pub fn serving_nodes(&self, family: Family) -> BTreeSet<&str> {
        let nodes = |is_usable: fn(&Endpoint) -> bool| {
            let usable = self.endpoints(family).filter(|it| is_usable(it));
            BTreeSet::from_iter(usable.filter_map(|it| it.node_name.as_deref()))
        };
        let ready = Some(nodes(super::endpoints::is_ready)).filter(|it| !it.is_empty());
        ready.unwrap_or_else(|| nodes(super::endpoints::is_draining))
    }
}

fn has_label(meta: &ObjectMeta, key: &str) -> bool {
    meta.labels
        .as_ref()
        .is_some_and(|all| all.contains_key(key))
}

/// `None` for a Service that names another proxy.
fn of_service(service: &Service) -> Option<Key> {
    let meta = Some(&service.metadata)
        .filter(|it| !has_label(it, "service.kubernetes.io/service-proxy-name"))?;
    Some(format!(
        "{}/{}",
        meta.namespace.as_ref()?,
        meta.name.as_ref()?
    ))
}

/// `None` for a slice that is marked as headless, which no proxy routes to.
fn of_slice(slice: &EndpointSlice) -> Option<Key> {
    let meta =
        Some(&slice.metadata).filter(|it| !has_label(it, "service.kubernetes.io/headless"))?;
    let name = meta.labels.as_ref()?.get(caravel_net::SERVICE_NAME_LABEL)?;
    Some(format!("{}/{name}", meta.namespace.as_ref()?))
}
