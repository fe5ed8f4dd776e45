//! Derives watch events for Services, EndpointSlices and Nodes from the node *feed*, the stream in
//! which an API server sends these objects to a node. A *table* is a snapshot of the feed at one
//! revision, and has one *section* for each kind.

use caravel_codec::Codec;
use caravel_feed::{Kind, Table};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::watcher::Event;

pub enum Update {
    Service(Box<Event<Service>>),
    Slice(Box<Event<EndpointSlice>>),
    Node(Box<Event<Node>>),
}

impl Update {
    /// Decodes an event. An invalid object is logged and skipped, so that it does not block the
    /// others.
    pub fn decode(kind: Kind, event: Event<&[u8]>) -> Option<Self> {
        Some(match kind {
            Kind::Service => Self::Service(decode(event)?),
            Kind::EndpointSlice => Self::Slice(decode(event)?),
            Kind::Node => Self::Node(decode(event)?),
        })
    }
}

fn decode<K: Codec + k8s_openapi::Resource>(event: Event<&[u8]>) -> Option<Box<Event<K>>> {
    let object = |json: &[u8]| {
        let decoded =
            caravel_host::blocking_if_large(json.len(), || caravel_codec::from_slice(json));
        decoded
            .inspect_err(|error| tracing::warn!(kind = K::KIND, %error, "cannot decode an object of the node feed"))
            .ok()
    };
    Some(Box::new(match event {
        Event::Init => Event::Init,
        Event::InitApply(json) => Event::InitApply(object(json)?),
        Event::InitDone => Event::InitDone,
        Event::Apply(json) => Event::Apply(object(json)?),
        Event::Delete(json) => Event::Delete(object(json)?),
    }))
}

/// Returns the events that turn `earlier` into `table`. Without an earlier table, the events list
/// all objects, from `Init` to `InitDone`.
pub fn events_between<'a>(
    earlier: Option<&'a Table>,
    table: &'a Table,
    kind: Kind,
) -> Vec<Event<&'a [u8]>> {
    let section = table.section(kind);
    let Some(earlier) = earlier else {
        let objects = section.iter().map(|(_, json)| Event::InitApply(json));
        return [Event::Init]
            .into_iter()
            .chain(objects)
            .chain([Event::InitDone])
            .collect();
    };
    let changes = section.changes_since(earlier.section(kind));
    let events =
        changes.filter_map(|(_, old, new)| new.map(Event::Apply).or(old.map(Event::Delete)));
    let (deleted, applied): (Vec<_>, Vec<_>) =
        events.partition(|event| matches!(event, Event::Delete(_)));
    match kind {
        // Delete last, so that an endpoint that moves to another slice is never missing.
        Kind::EndpointSlice => [applied, deleted].concat(),
        // Delete first, so that a reused IP address or pod CIDR never has two owners.
        Kind::Service | Kind::Node => [deleted, applied].concat(),
    }
}
