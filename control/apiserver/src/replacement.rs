//! Builds a change that admission makes to a second object, such as the usage in a ResourceQuota.
//! The change is committed in the same transaction as the admitted write.

use caravel_api::{ApiError, Encoded, Key};
use caravel_codec::splice;
use caravel_registry::Object;
use caravel_store::{Change, Expect, Snapshot};

/// A change that puts `object` at `key`, on the condition that the key has not changed since `snapshot`.
pub(crate) fn replacement(
    snapshot: &Snapshot,
    key: Key,
    object: &dyn Object,
) -> Result<Change, ApiError> {
    let entry = snapshot.entry(&key);
    let expect = entry
        .as_ref()
        .map_or(Expect::Absent, |entry| Expect::At(entry.revision));
    // `object` may come from the store's cache, which omits managedFields, and nothing else
    // restores managedFields in this write. So they are copied from the stored JSON.
    let mut value = object.to_value();
    let stored = entry
        .as_ref()
        .and_then(|entry| splice::find(&entry.json, &["metadata", "managedFields"]));
    if let Some(stored) = stored {
        value["metadata"]["managedFields"] =
            serde_json::from_slice(stored).map_err(ApiError::internal)?;
    }
    let object = Encoded::new(value.to_string().into_bytes()).map_err(ApiError::internal)?;
    Ok(Change::Put {
        key,
        expect,
        object,
    })
}
