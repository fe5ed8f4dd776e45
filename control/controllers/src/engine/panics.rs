//! Reports an object on which a controller or the scheduler has panicked. The object is not decoded
//! here, because decoding may be what panics.

use caravel_api::kinds;
use caravel_exporter::warnings::Warning;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::ObjectReference;

use crate::engine::events::EventRecord;

/// Returns an Event with this `reason`, and a warning that `caravel doctor` shows until it is dropped.
pub fn report(component: &str, reason: &str, entry: &Entry) -> (EventRecord, Warning) {
    let (meta, resource_type) = (&entry.meta, kinds::by_key(&entry.key));
    let kind = resource_type.map_or("object", |resource_type| resource_type.kind.as_str());
    let about = ObjectReference {
        api_version: resource_type.map(|resource_type| resource_type.api_version()),
        kind: Some(kind.to_owned()),
        namespace: Some(meta.namespace.clone()).filter(|namespace| !namespace.is_empty()),
        name: Some(meta.name.clone()),
        uid: Some(meta.uid.to_string()),
        ..ObjectReference::default()
    };
    let name = entry.key.object();
    let message =
        format!("{component} panicked on {kind} {name}, and will retry it; this is a bug");
    tracing::error!("{message}");
    let warning = Warning::notice(
        &message,
        "change or delete the object, and report the server's log",
    );
    (
        EventRecord::warning(about, component, reason, message),
        warning,
    )
}
