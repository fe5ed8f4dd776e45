//! The write that a NodeRestriction rule checks, with typed access to its old and new object.

use crate::authz::node_authorizer::NodeView;
use crate::authz::rbac::RbacView;
use crate::user::UserInfo;
use std::any::Any;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
}

/// A write that passed authorization. `object` and `old` are the typed objects (`Pod`, `Node`, `TokenRequest`).
pub struct Change<'a> {
    pub user: &'a UserInfo,
    pub operation: Operation,
    pub group: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    pub object: Option<&'a dyn Any>,
    /// The stored object. For an eviction, it is the pod.
    pub old: Option<&'a dyn Any>,
}

pub(super) trait View: NodeView + RbacView {}

impl<V: NodeView + RbacView> View for V {}

/// A change by the node named `node`, with the `view` of the cluster's objects that rules consult.
pub(super) struct Request<'a> {
    pub node: &'a str,
    pub change: &'a Change<'a>,
    pub view: &'a dyn View,
}

impl Request<'_> {
    pub fn object<T: Any>(&self) -> Result<&T, String> {
        typed(self.change.object)
    }

    pub fn old<T: Any>(&self) -> Result<&T, String> {
        typed(self.change.old)
    }

    pub fn unexpected_operation(&self) -> String {
        let operation = format!("{:?}", self.change.operation).to_uppercase();
        format!("unexpected operation {operation:?}")
    }
}

/// Downcasts an object. A missing object or one of another type is an error, so that the write is denied.
fn typed<T: Any>(object: Option<&dyn Any>) -> Result<&T, String> {
    object
        .and_then(<dyn Any>::downcast_ref)
        .ok_or_else(|| "unexpected type of object".to_owned())
}
