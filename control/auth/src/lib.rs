//! Authentication and authorization for the API server: identities, certificates, tokens and RBAC.
//!
//! This crate only decides, and stores nothing. It reads the state of the cluster through the small
//! view traits [`IdentityView`], [`RbacView`] and [`NodeView`], which the API server implements over a
//! snapshot. Follows upstream's `apiserver/pkg/authentication`, `plugin/pkg/auth` and `pkg/serviceaccount`.
//!
//! A request passes through [`authn::tls`] (the handshake), [`authn`], [`authn::impersonation`], [`authz`] ([`authz::node_authorizer`], then
//! [`authz::rbac`]), and at admission through [`authz::node_restriction`] and [`authz::escalation`].
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod authn;
pub mod authority;
pub mod authz;
pub mod certificate;
pub mod user;

pub use authn::token::{Bound, Claims, IssuedToken, TokenError, TokenSpec, Tokens};
pub use authn::{Authenticator, AuthnError, IdentityView, Method};
pub use authn::{bootstrap_token, impersonation, inherited, join, oidc, revocation, tls, token};
pub use authority::{Authority, AuthorityError, AuthorityPem};
pub use authz::attributes::Attributes;
pub use authz::node_authorizer::NodeView;
pub use authz::rbac::RbacView;
pub use authz::{Authorizer, Decision};
pub use authz::{attributes, escalation, node_authorizer, node_restriction, policy, rbac, review};
pub use certificate::{CertificateError, Issued};
pub use certificate::{signing_time, user_request, validity};
pub use user::UserInfo;
