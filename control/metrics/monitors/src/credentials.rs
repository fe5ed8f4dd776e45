//! Parses the credentials and TLS settings of one endpoint of a ServiceMonitor or PodMonitor (a
//! *monitor*), and looks up the Secrets and ConfigMaps that they refer to (ADR 110).
//!
//! A reference is only resolved in the monitor's own namespace. Fields that name a file are not
//! supported.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use caravel_scrape::wire::Credentials;

use crate::error::MonitorError;
use crate::fields::{Fields, Finding};
use crate::oauth2::OAuth2;
use crate::reference::{Namespace, Reference};
use crate::tls::TlsSettings;

pub(crate) struct CredentialSettings {
    authorization: Option<Authorization>,
    tls: Option<TlsSettings>,
}

enum Authorization {
    /// The user's name and password.
    Basic(Option<Reference>, Option<Reference>),
    /// The header's scheme, such as `Bearer`, and its token.
    Token(String, Reference),
    OAuth2(Box<OAuth2>),
}

impl CredentialSettings {
    /// Removes the fields that it parses from `endpoint`. Warnings about ignored fields are added
    /// to `findings`.
    pub fn read(endpoint: &mut Fields, findings: &mut Vec<Finding>) -> Result<Self, MonitorError> {
        let mut methods = Vec::new();
        let mut basic = endpoint.take_object("basicAuth")?;
        let user = Reference::secret(&mut basic, "username")?;
        let password = Reference::secret(&mut basic, "password")?;
        if user.is_some() || password.is_some() {
            methods.push(Authorization::Basic(user, password));
        }
        basic.report_remaining(findings)?;

        let bearer = Reference::secret(endpoint, "bearerTokenSecret")?;
        methods.extend(bearer.map(|token| Authorization::Token("Bearer".into(), token)));

        let mut header = endpoint.take_object("authorization")?;
        let scheme = header.take_text("type", "Bearer")?.trim().to_owned();
        if scheme.eq_ignore_ascii_case("basic") || scheme.len() > 256 {
            return Err(header.invalid("type", "must be a short word other than Basic"));
        }
        let token = Reference::secret(&mut header, "credentials")?;
        methods.extend(token.map(|token| Authorization::Token(scheme, token)));
        header.report_remaining(findings)?;

        let oauth2 = OAuth2::read(endpoint.take_object("oauth2")?, findings)?;
        methods.extend(oauth2.map(|oauth2| Authorization::OAuth2(oauth2.into())));
        if methods.len() > 1 {
            return Err(MonitorError::field(
                &endpoint.path,
                "must have at most one of basicAuth, bearerTokenSecret, authorization and oauth2",
            ));
        }
        Ok(Self {
            authorization: methods.pop(),
            tls: TlsSettings::read(endpoint, findings)?,
        })
    }

    pub fn references(&self) -> Vec<&Reference> {
        let mut all = Vec::from_iter(self.tls.iter().flat_map(TlsSettings::references));
        match &self.authorization {
            None => {}
            Some(Authorization::Basic(user, password)) => all.extend(user.iter().chain(password)),
            Some(Authorization::Token(_, token)) => all.push(token),
            Some(Authorization::OAuth2(oauth2)) => all.extend(oauth2.references()),
        }
        all
    }

    pub fn has_references(&self) -> bool {
        self.authenticates() || !self.references().is_empty()
    }

    /// Whether a scrape presents credentials to the pod. A CA certificate stays on the node.
    pub fn authenticates(&self) -> bool {
        self.authorization.is_some() || self.tls.as_ref().is_some_and(TlsSettings::has_identity)
    }

    /// Looks up the referenced Secrets and ConfigMaps in the monitor's `namespace`.
    pub fn resolve(&self, namespace: &dyn Namespace) -> Result<Credentials, MonitorError> {
        let mut credentials = Credentials {
            tls: Some(TlsSettings::resolve(self.tls.as_ref(), namespace)?),
            ..Credentials::default()
        };
        match &self.authorization {
            None => {}
            Some(Authorization::Basic(user, password)) => {
                let user = Reference::optional(user.as_ref(), namespace)?;
                let password = Reference::optional(password.as_ref(), namespace)?;
                let login = BASE64_STANDARD.encode([user, password].join(&b':'));
                credentials.authorization = format!("Basic {login}").into();
            }
            Some(Authorization::Token(scheme, reference)) => {
                let token = reference.value(namespace)?;
                let header = [scheme.as_bytes(), token.trim_ascii()].join(&b' ');
                if header.iter().any(u8::is_ascii_control) {
                    return Err(reference.invalid("the value has a control character"));
                }
                credentials.authorization = header;
            }
            Some(Authorization::OAuth2(oauth2)) => {
                credentials.token_request = Some(oauth2.resolve(namespace)?);
            }
        }
        Ok(credentials)
    }
}
