//! The stage of a write that decides whether the write changes anything, and encodes the new
//! object.
//!
//! A `Write` holds the state of one create or update. Its `stored` is the object that is being
//! replaced, and `target` is the resource that the request names.

use caravel_api::{ApiError, Encoded};
use caravel_registry::Object;
use caravel_schema::managed;
use caravel_store::Change;

use super::Write;
use crate::conversion;
use crate::write::encode;
use crate::write::request::Origin;
use crate::write::stored::Stored;
use crate::write::transaction::Transaction;

impl Write<'_> {
    /// Returns `None` if the write changes nothing.
    pub(super) fn encode(
        &self,
        transaction: &Transaction<'_>,
        new: &dyn Object,
    ) -> Result<Option<Encoded>, ApiError> {
        // A write is not a no-op if admission has added writes of other objects. A `Change::Check`
        // is only a precondition.
        let mut other_changes = transaction.admission.changes.iter();
        if let Some(stored) = &self.stored
            && self.target.resource().same(new, &*stored.object)
            && managed::same_owners(&self.managed_fields, &stored.managed_fields())
            && other_changes.all(|change| matches!(change, Change::Check { .. }))
            && !self.changes_storage_version(stored)
        {
            return Ok(None);
        }
        encode::for_storage(
            &self.target,
            new,
            &self.managed_fields,
            self.stored.as_ref(),
        )
        .map(Some)
    }

    /// Whether this write moves a custom resource from an older version to the current storage
    /// version. Every write by a client does that, even one that changes no field.
    fn changes_storage_version(&self, stored: &Stored) -> bool {
        let crd = self.target.resource_type.custom.as_ref();
        !self.keeps_stored_api_version()
            && crd.is_some_and(|crd| {
                conversion::version_of(&stored.entry.json) != crd.storage_version()
            })
    }

    /// Whether a custom resource stays in the version that it is stored in. It does when the API
    /// server itself makes the write, so that such writes do not depend on a conversion webhook.
    pub(super) fn keeps_stored_api_version(&self) -> bool {
        let resource_type = &self.target.resource_type;
        self.origin == Origin::Server
            && resource_type.custom.is_some()
            && self.stored.as_ref().is_some_and(|stored| {
                resource_type.version == conversion::version_of(&stored.entry.json).as_str()
            })
    }
}
