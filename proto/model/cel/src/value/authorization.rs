//! The values of the `authorizer` library.

/// The attributes of an authorization check. It is about a path if `path` is set, else about a resource.
#[derive(Clone, Debug, Default)]
pub struct AccessCheck {
    /// Namespace and name of the service account to check instead of the request's user.
    pub service_account: Option<(String, String)>,
    pub path: String,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub field_selector: String,
}

/// A value of the authorizer library: a check that is being built, or its decision.
#[derive(Clone, Debug)]
pub struct Authorization {
    pub(crate) type_name: &'static str,
    pub(crate) check: AccessCheck,
    /// Whether the check was allowed, and the authorizer's reason.
    pub(crate) decision: (bool, String),
}
