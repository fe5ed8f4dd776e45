//! One Ingress's or Gateway's request for certificates.

use std::collections::BTreeMap;

use caravel_api::field::abbreviated;
use caravel_ingress_rules::acme::{ANNOTATION, Frontend, RETRY};
use k8s_openapi::api::core::v1::ObjectReference;

/// Of one object.
const MAX_PROBLEMS: usize = 8;
/// Either makes cert-manager write the object's Secrets.
const CERT_MANAGER: [&str; 2] = ["cert-manager.io/issuer", "cert-manager.io/cluster-issuer"];

#[derive(Clone, Debug)]
pub struct Requester {
    pub object: ObjectReference,
    /// Why it gets no certificate at all.
    pub refusal: Option<String>,
    /// The value of [`RETRY`].
    pub retry: String,
    /// By the built-in proxy.
    pub is_served: bool,
    /// Where its challenges are answered, or why nowhere yet.
    pub frontend: Result<Frontend, &'static str>,
    /// Secrets of its namespace, each with hosts. Neither has been validated.
    pub secrets: Vec<(String, Vec<String>)>,
    /// Of the parts that are not in `secrets`.
    pub problems: Vec<String>,
}

impl Requester {
    /// `None` unless the annotations ask for certificates, or try to.
    pub fn new(object: ObjectReference, annotations: &BTreeMap<String, String>) -> Option<Self> {
        let issuer = CERT_MANAGER
            .iter()
            .find(|it| annotations.contains_key(**it));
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
            frontend: Err(""),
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
