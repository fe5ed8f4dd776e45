//! Deletes the objects of a built-in component that is disabled, so that an add-on's Helm chart can
//! create objects with the same names.

use super::MANAGER;
use anyhow::{Context as _, Result};
use caravel_api::{Kind, ObjectName};
use caravel_apiserver::{DeleteOptions, Internal};
use caravel_store::Store;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Deletes the object, unless a field manager other than the server itself (`MANAGER`) has created
/// or changed it.
pub(super) async fn delete<K: Kind>(
    client: &Internal,
    store: &Store,
    name: &ObjectName,
) -> Result<()> {
    let resource_type = <K as Kind>::resource_type();
    let key = resource_type.key(&name.namespace, &name.name);
    let Some(entry) = store.snapshot().entry(&key) else {
        return Ok(());
    };
    // Decode the JSON here, because the store's typed getters leave out managedFields.
    let object: K = caravel_codec::from_slice(&entry.json)?;
    if !is_untouched(object.metadata()) {
        return Ok(());
    }
    let options = DeleteOptions {
        revision: object.metadata().resource_version.clone(),
        ..DeleteOptions::default()
    };
    let deletion = client.delete(resource_type, &name.namespace, &name.name, &options);
    match deletion.await {
        Err(error) if !error.is_not_found() => {
            Err(error).with_context(|| format!("delete the {} {name}", resource_type.singular))
        }
        _ => Ok(()),
    }
}

fn is_untouched(meta: &ObjectMeta) -> bool {
    let writers = meta.managed_fields.as_deref().unwrap_or_default();
    let mut managers = writers.iter().map(|writer| writer.manager.as_deref());
    !writers.is_empty() && managers.all(|manager| manager == Some(MANAGER))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_object_that_another_party_wrote_is_kept() {
        for (managers, expected) in [
            (&[MANAGER][..], true),
            (&[MANAGER, "kubectl-annotate"], false),
            (&["helm"], false),
            (&[], false),
        ] {
            let writers = Vec::from_iter(managers.iter().map(|name| json!({"manager": name})));
            let meta = serde_json::from_value(json!({"managedFields": writers})).unwrap();
            assert_eq!(is_untouched(&meta), expected, "{managers:?}");
        }
    }
}
