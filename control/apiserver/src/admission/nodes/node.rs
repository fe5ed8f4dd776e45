//! The admission plugins for nodes: NodeRestriction, the check for revoked machines, the not-ready
//! taint of a new Node, and the limit on the duration of a node's Lease. Each plugin gets the write
//! that is being admitted, the new object and the old object.
//!
//! Upstream: plugin/pkg/admission/{noderestriction,nodetaint}.

use crate::admission::{Admission, New, Old, Operation};
use crate::authentication::revocation;
use caravel_api::ApiError;
use caravel_auth::node_restriction;
use caravel_registry::Object;
use caravel_store::{Change, Expect};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Taint};

const NOT_READY: &str = "node.kubernetes.io/not-ready";

pub(crate) fn restriction(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let target = write.target;
    let change = node_restriction::Change {
        user: write.user,
        operation: match write.operation {
            Operation::Create => node_restriction::Operation::Create,
            Operation::Update => node_restriction::Operation::Update,
            Operation::Delete => node_restriction::Operation::Delete,
        },
        group: &target.resource_type.group,
        resource: &target.resource_type.plural,
        // NodeRestriction treats an eviction as a deletion of the pod.
        subresource: if write.operation == Operation::Delete {
            ""
        } else {
            target.subresource
        },
        namespace: &target.namespace,
        name: &target.name,
        object: object.as_deref().map(Object::as_any),
        old: old.map(Object::as_any),
    };
    node_restriction::admit(&change, &write.view()).map_err(|why| write.forbidden(why))
}

/// Refuses to create a Node for a machine whose credentials have been revoked. Authentication
/// checks this too, but it misses a request that was already in flight or that reached a lagging
/// server. So this plugin adds a precondition to the write: the machine's revocation record must be
/// unchanged when the write commits.
pub(crate) fn not_revoked(
    write: &mut Admission<'_>,
    _: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if write.operation != Operation::Create || !write.is("", "nodes") {
        return Ok(());
    }
    let machine = match revocation::check(&write.snapshot, write.user) {
        Ok(Some(machine)) => machine,
        // The user is not a node.
        Ok(None) => return Ok(()),
        Err(revoked) => return Err(write.forbidden(revoked)),
    };
    let key = caravel_auth::revocation::key(&machine.node);
    let stored = write.snapshot.entry(&key);
    let expect = stored.map_or(Expect::Absent, |entry| Expect::At(entry.revision));
    write.changes.push(Change::Check { key, expect });
    Ok(())
}

/// Taints a new Node as not ready, so that it gets no pods before it reports readiness.
pub(crate) fn taint(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if write.operation != Operation::Create {
        return Ok(());
    }
    let Some(node) = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<Node>())
    else {
        return Ok(());
    };
    let taints = node
        .spec
        .get_or_insert_default()
        .taints
        .get_or_insert_default();
    if !taints
        .iter()
        .any(|taint| taint.key == NOT_READY && taint.effect == "NoSchedule")
    {
        taints.push(Taint {
            key: NOT_READY.to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        });
    }
    Ok(())
}

/// Caps the duration of a node's Lease at the grace period after which the servers consider a node
/// failed. The node reads the new duration, and renews its Lease more often.
pub(crate) fn lease(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if write.target.namespace != "kube-node-lease" {
        return Ok(());
    }
    let grace = write.inputs.settings.node_grace_seconds;
    let Some(grace) = grace.and_then(|grace| i32::try_from(grace).ok()) else {
        return Ok(());
    };
    let lease = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<Lease>());
    if let Some(spec) = lease.and_then(|lease| lease.spec.as_mut())
        && let Some(seconds) = &mut spec.lease_duration_seconds
    {
        let longest = grace.max(1);
        *seconds = longest.min(*seconds);
    }
    Ok(())
}
