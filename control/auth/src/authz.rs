//! The chain of authorizers. The first one that allows or denies wins. If none has an opinion, the request is denied.
//!
//! Follows upstream's union authorizer with `--authorization-mode=Node,RBAC`.

pub mod attributes;
pub mod escalation;
pub mod node_authorizer;
pub mod node_restriction;
pub mod policy;
pub mod rbac;
pub mod review;

use attributes::Attributes;
use node_authorizer::NodeView;
use rbac::RbacView;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The reason is kept for audit: `RBAC: allowed by ...`.
    Allow(String),
    Deny(String),
    /// No authorizer allowed the request. The reason becomes part of the 403.
    NoOpinion(String),
}

impl Decision {
    pub fn is_allowed(&self) -> bool {
        matches!(self, Decision::Allow(_))
    }

    pub fn reason(&self) -> &str {
        let (Decision::Allow(reason) | Decision::Deny(reason) | Decision::NoOpinion(reason)) = self;
        reason
    }
}

/// The chain that every request passes.
#[derive(Clone, Debug, Default)]
pub struct Authorizer;

impl Authorizer {
    pub fn authorize<V: RbacView + NodeView + ?Sized>(
        &self,
        request: &Attributes<'_>,
        view: &V,
    ) -> Decision {
        // The group `system:masters` may do everything.
        if request.user.is_master() {
            return Decision::Allow(String::new());
        }
        let mut reasons = Vec::new();
        for authorize in [node_authorizer::authorize::<V>, rbac::authorize::<V>] {
            match authorize(request, view) {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decided => return decided,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }
}
