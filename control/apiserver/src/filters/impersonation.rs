//! Replaces a request's user with the one in its `Impersonate-*` headers, after checking the permission to impersonate.

use crate::authorization::views::View;
use crate::filters::audit::AuditContext;
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_auth::impersonation::{self, ImpersonationError};
use caravel_store::Store;

pub(super) fn impersonate(
    store: &Store,
    context: &mut RequestContext,
    audit: &mut AuditContext,
) -> Result<(), ApiError> {
    let refused = |error: ImpersonationError| match error {
        ImpersonationError::Forbidden(message) => ApiError::new(403, "Forbidden", message),
        error @ (ImpersonationError::NoUser(_) | ImpersonationError::Unreadable(_)) => {
            ApiError::internal(error)
        }
    };
    let Some(wanted) = impersonation::requested(&context.headers).map_err(refused)? else {
        return Ok(());
    };
    let snapshot = store.snapshot();
    context.user =
        impersonation::impersonate(&context.user, wanted, &View(&snapshot)).map_err(refused)?;
    audit.impersonates(&context.user);
    Ok(())
}
