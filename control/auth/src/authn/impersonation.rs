//! Impersonation (`kubectl --as`): parses the `Impersonate-*` headers and authorizes them.
//!
//! Follows upstream's `apiserver/pkg/endpoints/filters/impersonation.go`. The impersonated identity replaces the
//! real one for the rest of the request. The audit log records both.

use crate::authz::Authorizer;
use crate::authz::attributes::Attributes;
use crate::authz::node_authorizer::NodeView;
use crate::authz::rbac::RbacView;
use crate::user::{ANONYMOUS, AUTHENTICATED, SERVICE_ACCOUNTS, UNAUTHENTICATED, UserInfo};
use caravel_api::percent;
use http::HeaderMap;

const EXTRA: &str = "impersonate-extra-";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImpersonationError {
    /// 403 with this message.
    #[error("{0}")]
    Forbidden(String),
    /// The headers have groups, a UID or extras, but no user. Upstream responds to this with 500.
    #[error("requested {0} without impersonating a user")]
    NoUser(String),
    #[error("the header {0} is not readable text")]
    Unreadable(String),
}

/// The identity that the headers request, if any.
pub fn requested(headers: &HeaderMap) -> Result<Option<UserInfo>, ImpersonationError> {
    let mut wanted = UserInfo::default();
    let mut non_user_headers = Vec::new();
    for (key, value) in headers {
        let key = key.as_str();
        if !key.starts_with("impersonate-") {
            continue;
        }
        let value = value
            .to_str()
            .map_err(|_| ImpersonationError::Unreadable(key.to_owned()))?
            .to_owned();
        match key {
            "impersonate-user" => wanted.name = value,
            "impersonate-group" => {
                non_user_headers.push(format!("group {value:?}"));
                wanted.groups.push(value);
            }
            "impersonate-uid" => {
                non_user_headers.push(format!("uid {value:?}"));
                wanted.uid = value;
            }
            _ => {
                if let Some(extra) = key.strip_prefix(EXTRA) {
                    non_user_headers.push(format!("extra {extra:?}"));
                    wanted
                        .extra
                        .entry(percent::decode(extra).into_owned())
                        .or_default()
                        .push(value);
                }
            }
        }
    }
    match (wanted.name.is_empty(), non_user_headers.is_empty()) {
        (true, true) => Ok(None),
        (true, false) => Err(ImpersonationError::NoUser(non_user_headers.join(", "))),
        (false, _) => Ok(Some(wanted)),
    }
}

/// Authorizes the user `real` to act as `wanted`, and returns `wanted` with its implicit groups.
/// `real` needs the `impersonate` verb for the user or service account, for every group, for the
/// UID and for every extra value.
pub fn impersonate<V: RbacView + NodeView + ?Sized>(
    real: &UserInfo,
    mut wanted: UserInfo,
    view: &V,
) -> Result<UserInfo, ImpersonationError> {
    const AUTHN: &str = "authentication.k8s.io";
    let check = |request: &Attributes<'_>| match Authorizer.authorize(request, view) {
        decision if decision.is_allowed() => Ok(()),
        decision => Err(ImpersonationError::Forbidden(
            request.forbidden_message(decision.reason()),
        )),
    };
    let request_for = |group, resource, namespace| {
        Attributes::resource(real, "impersonate", group, resource, namespace)
    };
    match wanted.as_service_account() {
        Some((namespace, name)) => {
            check(&request_for("", "serviceaccounts", namespace).named(name))?
        }
        None => check(&request_for("", "users", "").named(&wanted.name))?,
    }
    for group in &wanted.groups {
        check(&request_for("", "groups", "").named(group))?;
    }
    if !wanted.uid.is_empty() {
        check(&request_for(AUTHN, "uids", "").named(&wanted.uid))?;
    }
    for (key, values) in &wanted.extra {
        for value in values {
            check(&request_for(AUTHN, "userextras", "").sub(key).named(value))?;
        }
    }
    if wanted.groups.is_empty()
        && let Some((namespace, _)) = wanted.as_service_account()
    {
        let namespace_group = format!("{SERVICE_ACCOUNTS}:{namespace}");
        wanted
            .groups
            .extend([SERVICE_ACCOUNTS.to_owned(), namespace_group]);
    }
    let implicit_group = if wanted.name == ANONYMOUS {
        UNAUTHENTICATED
    } else {
        AUTHENTICATED
    };
    if !wanted.in_group(AUTHENTICATED) && !wanted.in_group(UNAUTHENTICATED) {
        wanted.groups.push(implicit_group.to_owned());
    }
    Ok(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impersonation_headers_are_parsed() {
        let mut headers = HeaderMap::new();
        assert_eq!(requested(&headers), Ok(None));
        headers.append("impersonate-group", "dev".parse().unwrap());
        assert!(matches!(
            requested(&headers),
            Err(ImpersonationError::NoUser(_))
        ));
        headers.append("impersonate-user", "jane".parse().unwrap());
        headers.append("impersonate-group", "ops".parse().unwrap());
        headers.append("impersonate-extra-acme.com%2fproject", "x".parse().unwrap());
        let wanted = requested(&headers).unwrap().unwrap();
        assert_eq!((wanted.name.as_str(), wanted.groups.len()), ("jane", 2));
        assert_eq!(wanted.extra["acme.com/project"], ["x"]);
    }
}
