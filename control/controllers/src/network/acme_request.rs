//! One Ingress's or Gateway's request for ACME certificates, which it makes with the annotation
//! `caravel.io/acme`.

use std::collections::BTreeMap;

use caravel_api::field::abbreviated;
use caravel_ingress_rules::acme::{ANNOTATION, Frontend, RETRY};
use k8s_openapi::api::core::v1::ObjectReference;

/// The maximum number of problems that are reported for one object.
const MAX_PROBLEMS: usize = 8;
/// Either of these annotations makes cert-manager write the object's Secrets.
const CERT_MANAGER: [&str; 2] = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];

/// Why no proxy responds to the ACME challenges of an object yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub &'static str);

/// An Ingress or a Gateway that requests certificates.
#[derive(Clone, Debug)]
pub struct Requester {
    pub object: ObjectReference,
    /// The reason why the object gets no certificate at all, if any.
    pub refusal: Option<String>,
    /// The value of the annotation [`RETRY`], which a user changes to retry a failed order at once.
    pub retry: String,
    /// Whether the built-in proxy serves the object.
    pub is_served: bool,
    /// The listeners that serve the object's ACME challenges: those of the Ingresses, or those of
    /// one Gateway. The error says why no listener does so yet.
    pub frontend: Result<Frontend, Unreachable>,
    /// The names of the Secrets in the object's namespace that are to hold the certificates, each
    /// with its hosts. Neither the names nor the hosts have been validated.
    pub secrets: Vec<(String, Vec<String>)>,
    /// The problems of the TLS entries that were left out of `secrets`.
    pub problems: Vec<String>,
}

impl Requester {
    /// Returns `None` if the annotation is missing or `false`. An invalid value gives a requester
    /// with a `refusal`. The caller then fills in `is_served`, `frontend` and `secrets`.
    pub fn new(object: ObjectReference, annotations: &BTreeMap<String, String>) -> Option<Self> {
        let issuer = CERT_MANAGER
            .iter()
            .find(|key| annotations.contains_key(**key));
        let refusal = match annotations.get(ANNOTATION)?.as_str() {
            "false" => return None,
            "true" => issuer.map(|issuer| {
                format!("its Secrets are left to cert-manager: remove {issuer} or {ANNOTATION}")
            }),
            other => Some(format!(
                "{ANNOTATION}: {:?}: must be true or false",
                abbreviated(other)
            )),
        };
        Some(Self {
            object,
            refusal,
            retry: annotations.get(RETRY).cloned().unwrap_or_default(),
            is_served: false,
            frontend: Err(Unreachable("")),
            secrets: Vec::new(),
            problems: Vec::new(),
        })
    }

    pub(super) fn report(&mut self, problem: String) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(problem);
        }
    }
}
