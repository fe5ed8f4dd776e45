//! Authenticates a request, trying in turn a front proxy's headers, a client certificate and a bearer token.
//!
//! An invalid credential is rejected with 401, and never treated as anonymous. Follows upstream's
//! `apiserver/pkg/authentication/request/{x509,bearertoken,headerrequest,websocket}` and the service-account validator.

pub mod bootstrap_token;
pub mod impersonation;
pub mod inherited;
pub mod join;
pub mod oidc;
pub mod revocation;
pub mod tls;
pub mod token;

use crate::authority::Authority;
use crate::certificate::UID_ATTRIBUTE;
use crate::user::{AUTHENTICATED, UNAUTHENTICATED, UserInfo};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bootstrap_token::BootstrapToken;
use caravel_api::percent;
use http::{HeaderMap, HeaderValue};
use revocation::{MACHINE_EXTRA, Machine, NODE_EXTRA};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tls::TlsError;
use token::{Claims, TokenError};

/// The message of every 401, as upstream's.
pub const UNAUTHORIZED: &str = "Unauthorized";
/// The key in a user's `extra` that identifies the certificate or token, for the audit log.
const CREDENTIAL: &str = "authentication.kubernetes.io/credential-id";

/// Why a credential was refused. It is logged; the client is only told [`UNAUTHORIZED`].
#[derive(Debug, thiserror::Error)]
pub enum AuthnError {
    #[error("x509: {0}")]
    Certificate(String),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("token audiences {0:?} is invalid for the target audiences {1:?}")]
    Audience(Vec<String>, Vec<String>),
    #[error("{0}")]
    Gone(String),
    #[error("invalid bearer token")]
    UnknownToken,
    #[error("{0}")]
    Subprotocol(&'static str),
}

/// Looks up the objects that a token depends on. `None` means that the object does not exist.
pub trait IdentityView {
    fn service_account_uid(&self, namespace: &str, name: &str) -> Option<String>;
    fn pod(&self, namespace: &str, name: &str) -> Option<BoundObject>;
    fn secret(&self, namespace: &str, name: &str) -> Option<BoundObject>;
    fn node(&self, name: &str) -> Option<BoundObject>;
    fn bootstrap_token(&self, id: &str) -> Option<BootstrapToken>;
}

/// The current state of an object that a token is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundObject {
    pub uid: String,
    /// The object's deletion timestamp, in Unix time.
    pub deleted: Option<u64>,
}

/// How a request was authenticated. It is used for auditing, and by operations that require a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Certificate,
    ServiceAccountToken,
    BootstrapToken,
    FrontProxy,
    Anonymous,
}

#[derive(Clone, Debug)]
pub struct Authenticated {
    pub user: UserInfo,
    pub method: Method,
    /// The requested audiences that the token is valid for (TokenReview's `status.audiences`).
    pub audiences: Vec<String>,
}

pub struct Authenticator {
    /// The cluster's CAs and token signing keys.
    authority: Arc<Authority>,
}

impl std::fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authenticator").finish_non_exhaustive()
    }
}

impl Authenticator {
    pub fn new(authority: Arc<Authority>) -> Result<Self, TlsError> {
        Ok(Self { authority })
    }

    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Returns the request's identity. `peer` is the TLS peer's certificate chain, leaf first, and
    /// is empty if the peer sent no certificate. The result is `None` if the request has neither a
    /// certificate nor a token. The caller then continues as [`UserInfo::anonymous`], or refuses
    /// the request.
    ///
    /// The first of these that succeeds gives the identity:
    ///
    /// 1. The `X-Remote-*` headers, if the front proxy CA has signed the peer's certificate.
    /// 2. The certificate's subject, if the cluster CA has signed it, or the CA of the cluster that
    ///    this one was migrated from.
    /// 3. The bearer token. An invalid certificate is an error only if there is no token.
    pub fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: &[CertificateDer<'_>],
        view: &dyn IdentityView,
    ) -> Result<Option<Authenticated>, AuthnError> {
        let mut certificate_error = None;
        if let Some((leaf, chain)) = peer.split_first() {
            let is_front_proxy = self
                .verify(&*self.authority.front_proxy_verifier(), leaf, chain)
                .is_ok();
            if is_front_proxy && let Some(user) = front_proxy_user(headers) {
                return Ok(Some(Authenticated {
                    user,
                    method: Method::FrontProxy,
                    audiences: vec![],
                }));
            }
            match self.client_certificate_user(leaf, chain) {
                Ok(user) => {
                    return Ok(Some(Authenticated {
                        user,
                        method: Method::Certificate,
                        audiences: vec![],
                    }));
                }
                Err(error) => certificate_error = Some(error),
            }
        }
        if let Some(token) = bearer(headers)? {
            return self.authenticate_token(&token, &[], view).map(Some);
        }
        match certificate_error {
            Some(error) => Err(error),
            None => Ok(None),
        }
    }

    /// Verifies a client certificate against the cluster CA, or else against the CA of the cluster
    /// that this one was migrated from. If both fail, the error is that of the first attempt.
    fn client_certificate_user(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Result<UserInfo, AuthnError> {
        let verified = self.verify(&*self.authority.client_verifier(), leaf, chain);
        match verified.and_then(|()| certificate_user(leaf)) {
            Ok(user) => Ok(user),
            Err(error) => self.inherited_user(leaf, chain).ok_or(error),
        }
    }

    /// Authenticates a token for the given audiences, as a TokenReview does. An empty list stands
    /// for the API server's own audiences.
    pub fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
        view: &dyn IdentityView,
    ) -> Result<Authenticated, AuthnError> {
        let tokens = self.authority.tokens();
        if let Some((id, secret)) = bootstrap_token::parse(token) {
            // A bootstrap token is valid only for the API server's own audiences.
            let mut api_audiences = tokens.default_audiences().to_vec();
            api_audiences.retain(|audience| audiences.is_empty() || audiences.contains(audience));
            let user = view
                .bootstrap_token(id)
                .filter(|stored| stored.has_secret(secret) && !api_audiences.is_empty())
                .and_then(|stored| stored.user(caravel_api::time::now()));
            return Ok(Authenticated {
                user: user.ok_or(AuthnError::UnknownToken)?,
                method: Method::BootstrapToken,
                audiences: api_audiences,
            });
        }
        // Any other token must be a service account token with one of the wanted audiences.
        let claims = tokens.verify(token, self.now())?;
        let wanted = if audiences.is_empty() {
            tokens.api_audiences(&claims)
        } else {
            audiences.to_vec()
        };
        let matched: Vec<String> = wanted
            .iter()
            .filter(|a| claims.aud.contains(a))
            .cloned()
            .collect();
        if matched.is_empty() {
            return Err(AuthnError::Audience(claims.aud, wanted));
        }
        self.check_bound_objects(&claims, view)?;
        Ok(Authenticated {
            user: token_user(&claims),
            method: Method::ServiceAccountToken,
            audiences: matched,
        })
    }

    /// Checks that the token's service account, and the pod, Secret or node that the token is bound
    /// to, still exist with the UIDs in the claims.
    fn check_bound_objects(
        &self,
        claims: &Claims,
        view: &dyn IdentityView,
    ) -> Result<(), AuthnError> {
        let private_claims = &claims.kubernetes;
        let (ns, account) = (&private_claims.namespace, &private_claims.serviceaccount);
        if claims.sub != crate::user::service_account_name(ns, &account.name) {
            return Err(AuthnError::Gone(
                "the token's subject is not its service account".into(),
            ));
        }
        match view.service_account_uid(ns, &account.name) {
            Some(uid) if uid == account.uid => {}
            Some(_) => {
                return Err(AuthnError::Gone(format!(
                    "service account UID ({}) does not match claim",
                    account.uid
                )));
            }
            None => {
                return Err(AuthnError::Gone(format!(
                    "serviceaccounts {:?} not found",
                    account.name
                )));
            }
        }
        // A pod's token also names the pod's node, but is bound only to the pod.
        if let Some(pod) = &private_claims.pod {
            return self.check_bound_object("pod", pod, view.pod(ns, &pod.name));
        }
        if let Some(secret) = &private_claims.secret {
            return self.check_bound_object("secret", secret, view.secret(ns, &secret.name));
        }
        match &private_claims.node {
            Some(node) => self.check_bound_object("node", node, view.node(&node.name)),
            None => Ok(()),
        }
    }

    /// Compares the object that a token names, `claimed`, with its current state, `live`.
    fn check_bound_object(
        &self,
        kind: &str,
        claimed: &token::ObjectRef,
        live: Option<BoundObject>,
    ) -> Result<(), AuthnError> {
        let Some(live) = live else {
            return Err(AuthnError::Gone(format!(
                "service account token has been invalidated: {kind} {:?} not found",
                claimed.name
            )));
        };
        if live.uid != claimed.uid {
            return Err(AuthnError::Gone(format!(
                "the {kind}'s UID does not match claim"
            )));
        }
        // As upstream, a token stays valid for a minute after its object's deletion timestamp, to
        // allow cleanup.
        if live.deleted.is_some_and(|at| at + 60 < self.now()) {
            return Err(AuthnError::Gone(format!(
                "the token's {kind} has been deleted"
            )));
        }
        Ok(())
    }

    /// If this cluster was migrated from another, returns the user of a certificate that the old
    /// cluster issued. Certificates of the old cluster's nodes and control plane are not accepted.
    fn inherited_user(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Option<UserInfo> {
        let verifier = self.authority.cas().inherited_clients.clone()?;
        self.verify(&*verifier, leaf, chain).ok()?;
        let user = certificate_user(leaf).ok()?;
        (!crate::authn::inherited::is_component(&user)).then_some(user)
    }

    fn verify(
        &self,
        verifier: &dyn ClientCertVerifier,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), AuthnError> {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(self.now()));
        verifier
            .verify_client_cert(leaf, chain, now)
            .map(drop)
            .map_err(|e| AuthnError::Certificate(e.to_string()))
    }

    fn now(&self) -> u64 {
        caravel_api::clock::trusted()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs()
    }
}

/// The prefix of the WebSocket subprotocol in which a browser sends its token.
pub const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// The bearer token of a request. It is in the `Authorization` header, or in a WebSocket
/// subprotocol, since browsers cannot set that header on a WebSocket.
pub fn bearer(headers: &HeaderMap) -> Result<Option<String>, AuthnError> {
    let header = headers.get(http::header::AUTHORIZATION);
    if let Some((scheme, token)) =
        header.and_then(|value| value.to_str().ok()?.trim().split_once(' '))
        && scheme.eq_ignore_ascii_case("bearer")
    {
        return Ok(Some(token.trim().to_owned()));
    }
    subprotocol_token(headers).map_err(AuthnError::Subprotocol)
}

/// Decodes the token in the offered WebSocket subprotocols. At most one of them may hold a token.
fn subprotocol_token(headers: &HeaderMap) -> Result<Option<String>, &'static str> {
    let offered = headers
        .get_all(http::header::SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|v| v.to_str().ok());
    let mut tokens = offered
        .flat_map(|v| v.split(','))
        .filter_map(|p| p.trim().strip_prefix(TOKEN_PROTOCOL));
    let Some(encoded) = tokens.next() else {
        return Ok(None);
    };
    if tokens.next().is_some() {
        return Err("multiple base64.bearer.authorization tokens specified");
    }
    let Ok(bytes) = URL_SAFE_NO_PAD.decode(encoded) else {
        return Err("invalid base64.bearer.authorization token encoding");
    };
    match String::from_utf8(bytes) {
        Ok(token) if token.is_empty() => Ok(None),
        Ok(token) => Ok(Some(token)),
        Err(_) => Err("invalid base64.bearer.authorization token"),
    }
}

/// The user that a certificate names: CN is the name, and each O a group. The caller has verified the chain.
pub fn certificate_user(leaf: &CertificateDer<'_>) -> Result<UserInfo, AuthnError> {
    let (_, cert) = x509_parser::parse_x509_certificate(leaf)
        .map_err(|e| AuthnError::Certificate(e.to_string()))?;
    let (name, groups) = caravel_tls::user_of(cert.subject()).ok_or_else(|| {
        AuthnError::Certificate("the certificate's subject has no common name".into())
    })?;
    let fingerprint = hex::encode(Sha256::digest(leaf));
    let mut user = UserInfo {
        name,
        groups,
        extra: [(
            CREDENTIAL.to_owned(),
            vec![format!("X509SHA256={fingerprint}")],
        )]
        .into(),
        ..UserInfo::default()
    };
    // The certificate of a node, or of its DNS server or Ingress proxy, may also carry the
    // machine's UID, by which the machine can be revoked.
    if Machine::of(&user).is_some() {
        let uid = cert.subject().iter_attributes().find(|attribute| {
            let arcs = attribute.attr_type().iter();
            arcs.is_some_and(|arcs| arcs.eq(UID_ATTRIBUTE))
        });
        if let Some(text) = uid.and_then(|uid| uid.as_str().ok()) {
            user.uid.push_str(text);
        }
    }
    Ok(user)
}

/// The user in the `X-Remote-*` headers. The caller has verified that the peer has a front proxy certificate.
fn front_proxy_user(headers: &HeaderMap) -> Option<UserInfo> {
    // Names need not be ASCII.
    let text = |value: &HeaderValue| String::from_utf8(value.as_bytes().to_vec()).ok();
    let mut user = UserInfo {
        name: text(headers.get("x-remote-user")?)?,
        uid: headers
            .get("x-remote-uid")
            .and_then(text)
            .unwrap_or_default(),
        groups: headers
            .get_all("x-remote-group")
            .iter()
            .filter_map(text)
            .collect(),
        ..UserInfo::default()
    };
    // A user who was anonymous at the proxy must not join `system:authenticated` here.
    let has_auth_group = [AUTHENTICATED, UNAUTHENTICATED]
        .iter()
        .any(|group| user.in_group(group));
    if !has_auth_group && !user.is_anonymous() {
        user.groups.push(AUTHENTICATED.to_owned());
    }
    for (key, value) in headers {
        if let (Some(key), Some(value)) =
            (key.as_str().strip_prefix("x-remote-extra-"), text(value))
        {
            user.extra
                .entry(percent::decode(key).into_owned())
                .or_default()
                .push(value);
        }
    }
    Some(user)
}

fn token_user(claims: &Claims) -> UserInfo {
    let private_claims = &claims.kubernetes;
    let mut user = UserInfo::service_account(
        &private_claims.namespace,
        &private_claims.serviceaccount.name,
        &private_claims.serviceaccount.uid,
    );
    let mut extra = |key: &str, value: String| user.extra.insert(key.to_owned(), vec![value]);
    if !claims.jti.is_empty() {
        extra(CREDENTIAL, format!("JTI={}", claims.jti));
    }
    if let Some(pod) = &private_claims.pod {
        extra("authentication.kubernetes.io/pod-name", pod.name.clone());
        extra("authentication.kubernetes.io/pod-uid", pod.uid.clone());
    }
    if let Some(node) = &private_claims.node {
        extra(NODE_EXTRA, node.name.clone());
        extra("authentication.kubernetes.io/node-uid", node.uid.clone());
    }
    if !claims.machine_uid.is_empty() {
        extra(MACHINE_EXTRA, claims.machine_uid.clone());
    }
    user
}

#[cfg(test)]
mod tests;
