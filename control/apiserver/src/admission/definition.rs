//! Admits the write of a custom resource only if its CRD has not changed since the request began,
//! and refuses creation while the CRD is terminating.
//!
//! Upstream: apiextensions-apiserver/pkg/apiserver/customresource_handler.go
//! (`forbidCreateAdmission`).

use super::{Admission, Operation};
use caravel_api::{ApiError, Kind};
use caravel_registry::Object;
use caravel_store::{Change, Expect};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

pub(super) fn require_unchanged_crd(
    write: &mut Admission<'_>,
    _: &mut Option<&mut dyn Object>,
    _: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let Some(custom) = write.target.resource_type.custom.as_deref() else {
        return Ok(());
    };
    // A custom resource can always be deleted.
    if write.operation == Operation::Delete {
        return Ok(());
    }
    let (resource_type, crd_meta) = (
        CustomResourceDefinition::resource_type(),
        &custom.definition.metadata,
    );
    let key = resource_type.key("", &crd_meta.name);
    let found = write.snapshot.entry(&key);
    let entry = found
        .filter(|entry| entry.meta.uid == crd_meta.uid)
        .ok_or_else(ApiError::no_such_resource)?;
    if entry.meta.generation != crd_meta.generation {
        return Err(ApiError::unavailable(format!(
            "the CRD of {} changed while this request was in flight; try again",
            crd_meta.name
        )));
    }
    if write.operation == Operation::Create && entry.meta.is_terminating() {
        let why = "create not allowed while custom resource definition is terminating";
        return Err(write.forbidden(why));
    }
    // Make the transaction fail if the CRD changes before the write is committed.
    write.changes.push(Change::Check {
        key,
        expect: Expect::At(entry.revision),
    });
    Ok(())
}
