//! The stage of a write in which the kind's strategy resets the fields that this writer may not
//! change, and the server fills in the fields whose values it assigns, such as the UID or a cluster
//! IP. A [`Write`] is one attempt to create or update an object.
//!
//! Upstream: `PrepareForCreate` and `PrepareForUpdate`, with `BeginCreate` and `BeginUpdate` for
//! allocations.

use caravel_api::{ApiError, ObjectMetaExt, generate, time};
use caravel_registry::Object;
use caravel_registry::meta::dedup_owners;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::Write;
use crate::admission::lists;
use crate::write::autoscaled;
use crate::write::request::Origin;
use crate::write::transaction::Transaction;

/// The UID, creation time and generated name of a new object. They stay the same in every attempt
/// of a write.
#[derive(Default)]
pub(super) struct Identity {
    uid_and_time: Option<(String, Time)>,
    generated: Option<GeneratedName>,
}

struct GeneratedName {
    /// The `generateName` from which the name was generated.
    prefix: String,
    name: String,
}

impl Identity {
    /// The object's name. If it has only a `generateName`, a name is generated and remembered.
    pub(super) fn name(&mut self, meta: &ObjectMeta) -> String {
        let prefix = meta.generate_name.as_deref().unwrap_or_default();
        if prefix.is_empty() || !meta.name().is_empty() {
            self.generated = None;
            return meta.name().to_owned();
        }
        if let Some(generated) = &self.generated
            && generated.prefix == prefix
        {
            return generated.name.clone();
        }
        let name = generate::name(prefix);
        self.generated = Some(GeneratedName {
            prefix: prefix.to_owned(),
            name: name.clone(),
        });
        name
    }

    /// Makes the next attempt generate another name. Returns whether a name had been generated.
    pub(super) fn forget_generated_name(&mut self) -> bool {
        self.generated.take().is_some()
    }

    fn fill(&mut self, meta: &mut ObjectMeta) {
        let choose = || (generate::uid().to_string(), time::time(time::now()));
        let (uid, created) = self.uid_and_time.get_or_insert_with(choose).clone();
        meta.uid = Some(uid);
        meta.creation_timestamp = Some(created);
        let name = self.name(meta);
        meta.name = if name.is_empty() { None } else { Some(name) };
    }
}

impl Write<'_> {
    pub(super) fn prepare(&mut self, new: &mut dyn Object, identity: &mut Identity) {
        self.warnings.extend(dedup_owners(new.meta_mut()));
        let Some(old) = self.old() else {
            // This is a create. The request's target takes the object's name, which may be new.
            identity.fill(new.meta_mut());
            let target = self.target.to_mut();
            new.meta().name().clone_into(&mut target.name);
            self.target.resource().prepare_create(new);
            return;
        };
        // With `Origin::Server`, the server changes fields that no client may change, so nothing is
        // reset.
        if self.origin != Origin::Server {
            // Remove the autoscaler's scaled-to-zero annotation if the workload has replicas again.
            autoscaled::expire(&self.target, new, old);
            let resource = self.target.resource();
            resource.prepare_update_of(self.target.subresource, new, old);
        }
    }

    /// Runs the admission plugins that fill in values from the cluster's state, such as a free
    /// cluster IP. If a retry may have to choose other values, this returns a copy of the object
    /// from before the values were filled in.
    pub(super) fn allocate(
        &self,
        transaction: &mut Transaction<'_>,
        new: &mut dyn Object,
    ) -> Result<Option<Box<dyn Object>>, ApiError> {
        let unallocated = lists::allocates_for(new).then(|| new.clone_object());
        lists::allocate(&mut transaction.admission, Some(&mut *new), self.old())?;
        if self.stored.is_none() {
            // This is a create, and the strategy may have added fields that lack their defaults.
            // Kubernetes applies those defaults when it reads the object back. Caravel applies them
            // here.
            self.apply_defaults(new);
        }
        Ok(unallocated)
    }
}
