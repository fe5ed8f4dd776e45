//! Authentication and authorization for the API server: identities, certificates, tokens and RBAC.
//!
//! This crate only decides, and stores nothing. It reads the state of the cluster through the small
//! view traits [`IdentityView`], [`RbacView`] and [`NodeView`], which the API server implements over a
//! snapshot. Follows upstream's `apiserver/pkg/authentication`, `plugin/pkg/auth` and `pkg/serviceaccount`.
//!
//! A request passes through [`tls`] (the handshake), [`authn`], [`impersonation`], [`authz`] ([`node_authorizer`], then
//! [`rbac`]), and at admission through [`node_restriction`] and [`escalation`].
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod attributes;
pub mod authn;
pub mod authority;
pub mod authz;
pub mod bootstrap_token;
pub mod certificate;
mod encoding;
pub mod escalation;
pub mod impersonation;
pub mod inherited;
pub mod join;
pub mod node_authorizer;
pub mod node_restriction;
pub mod oidc;
pub mod policy;
pub mod rbac;
pub mod review;
pub mod revocation;
pub mod signing_time;
pub mod tls;
pub mod token;
pub mod user;
pub mod user_request;
pub mod validity;

pub use attributes::Attributes;
pub use authn::{Authenticator, AuthnError, IdentityView, Method};
pub use authority::{Authority, AuthorityError, AuthorityPem};
pub use authz::{Authorizer, Decision};
pub use certificate::{CertificateError, Issued};
pub use node_authorizer::NodeView;
pub use rbac::RbacView;
pub use token::{Bound, Claims, IssuedToken, TokenError, TokenSpec, Tokens};
pub use user::UserInfo;
