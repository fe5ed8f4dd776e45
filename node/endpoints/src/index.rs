//! Each Service with its EndpointSlices, and the names of those that have changed.

use std::collections::{BTreeSet, HashMap};

use caravel_api::ObjectName;
use caravel_client::Api;
use futures::{Stream, StreamExt as _};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::watcher::{Config, Event};

use crate::cache::{Cache, events};

pub enum Update {
    Service(Box<Event<Service>>),
    Slice(Box<Event<EndpointSlice>>),
}

/// Never ends.
pub fn watch(client: &kube::Client) -> impl Stream<Item = Update> + Send + Unpin + use<> {
    let services = events(Api::all(client.clone()).watcher(Config::default()));
    let slices = events(Api::all(client.clone()).watcher(Config::default()));
    futures::stream::select(
        services.map(|event| Update::Service(Box::new(event))),
        slices.map(|event| Update::Slice(Box::new(event))),
    )
}

#[derive(Default)]
pub struct ServiceIndex {
    services: Cache<Service>,
    slices: Cache<EndpointSlice>,
    /// By Service, which need not exist.
    slice_names: HashMap<ObjectName, BTreeSet<ObjectName>>,
    changed: BTreeSet<ObjectName>,
}

impl ServiceIndex {
    /// Whether both kinds have been listed once.
    pub fn is_listed(&self) -> bool {
        self.services.is_listed() && self.slices.is_listed()
    }

    pub fn service(&self, name: &ObjectName) -> Option<&Service> {
        self.services.get(name)
    }

    /// In the order of their names.
    pub fn slices(&self, service: &ObjectName) -> impl Iterator<Item = &EndpointSlice> + use<'_> {
        let names = self.slice_names.get(service).into_iter().flatten();
        names.filter_map(|name| self.slices.get(name))
    }

    /// The Services that were created, changed or deleted since the last call, or whose slices were.
    pub fn take_changed(&mut self) -> BTreeSet<ObjectName> {
        std::mem::take(&mut self.changed)
    }

    pub fn apply(&mut self, update: Update) {
        match update {
            Update::Service(event) => {
                let changes = self.services.apply(*event);
                self.changed
                    .extend(changes.into_iter().map(|change| change.name));
            }
            Update::Slice(event) => {
                for change in self.slices.apply(*event) {
                    if let Some(service) = change.old.as_deref().and_then(service_of) {
                        self.unlink(service, &change.name);
                    }
                    if let Some(service) = change.new.as_deref().and_then(service_of) {
                        self.changed.insert(service.clone());
                        self.slice_names
                            .entry(service)
                            .or_default()
                            .insert(change.name);
                    }
                }
            }
        }
    }

    fn unlink(&mut self, service: ObjectName, slice: &ObjectName) {
        if let Some(names) = self.slice_names.get_mut(&service) {
            names.remove(slice);
            if names.is_empty() {
                self.slice_names.remove(&service);
            }
        }
        self.changed.insert(service);
    }
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectName> {
    let name = slice
        .metadata
        .labels
        .as_ref()?
        .get(caravel_net::SERVICE_NAME_LABEL)?;
    Some(ObjectName::new(slice.metadata.namespace.as_ref()?, name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn slice(name: &str, service: &str) -> EndpointSlice {
        let labels = json!({"kubernetes.io/service-name": service});
        from_value(json!({"metadata": {"namespace": "a", "name": name, "labels": labels}, "addressType": "IPv4"})).unwrap()
    }

    #[test]
    fn only_differences_mark_a_service() {
        use Event::{Apply, Delete, Init, InitApply, InitDone};
        let mut index = ServiceIndex::default();
        #[rustfmt::skip] // a table
        let steps = [
            ("the first list", vec![Init, InitApply(slice("1", "x")), InitApply(slice("2", "y")), InitDone], "x y"),
            ("the same again", vec![Init, InitApply(slice("1", "x")), InitApply(slice("2", "y")), InitDone], ""),
            ("a slice moves", vec![Apply(slice("1", "z"))], "x z"),
            ("an interrupted list", vec![Init, InitApply(slice("2", "y"))], ""),
            ("a list lacks one", vec![Init, InitApply(slice("1", "z")), InitDone], "y"),
            ("a deletion with other labels", vec![Delete(slice("1", "w"))], "z"),
        ];
        for (story, events, expected) in steps {
            for event in events {
                index.apply(Update::Slice(Box::new(event)));
            }
            let changed = index.take_changed().into_iter().map(|service| service.name);
            assert_eq!(Vec::from_iter(changed).join(" "), expected, "{story}");
        }
        assert!(index.slice_names.is_empty());
    }
}
