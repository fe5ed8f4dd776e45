//! Extracts the caller's identity from a verified client certificate, and its bearer token from the
//! request's headers.

use std::collections::BTreeMap;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use x509_parser::prelude::{FromDer, X509Certificate};

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

impl Caller {
    /// Reads the user from a certificate's common name, and its groups from the organizations.
    /// Returns `None` without a name.
    pub(crate) fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let (name, groups) = caravel_tls::user_of(certificate.subject())?;
        Some(Self {
            name,
            groups,
            ..Self::default()
        })
    }

    /// Whether the caller needs no authorization. That holds for the API server, which has already
    /// authorized its own client, and for members of `system:masters`.
    pub(crate) fn skips_authorization(&self) -> bool {
        self.name == "system:kube-apiserver"
            || self.groups.iter().any(|group| group == "system:masters")
    }
}

pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && !token.trim().is_empty()).then(|| token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_server_and_masters_need_no_authorization() {
        let caller = |name: &str, groups: &[&str]| Caller {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).into()).collect(),
            ..Caller::default()
        };
        for (caller, expected) in [
            (
                caller("kube-apiserver-kubelet-client", &["system:masters"]),
                true,
            ),
            (caller("system:kube-apiserver", &[]), true),
            (caller("system:node:a", &["system:nodes"]), false),
            (caller("kube-apiserver-kubelet-client", &[]), false),
        ] {
            assert_eq!(caller.skips_authorization(), expected, "{caller:?}");
        }
    }

    #[test]
    fn tokens() {
        for (value, token) in [
            ("Bearer abc", Some("abc")),
            ("bearer  x ", Some("x")),
            ("Basic abc", None),
            ("Bearer ", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, value.parse().unwrap());
            assert_eq!(bearer(&headers), token);
        }
    }
}
