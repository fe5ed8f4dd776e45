//! Resolves the references of Gateways, routes and policies to Secrets, ConfigMaps and Services. A
//! reference to another namespace needs a ReferenceGrant in that namespace. Without a grant, the
//! reported `Problem` (a reason and a message for a status condition) does not reveal whether the
//! target exists.

use std::cell::Cell;

use caravel_api::ObjectName;
use caravel_ingress_rules::certificate;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServicePort};

use super::condition::{Problem, problem};
use super::object::{GROUP, Kind, Object};
use super::spec::{self, Reference};
use super::wakes;
use crate::cluster::Cluster;

/// The maximum size of one ConfigMap's CA bundle.
const MAX_CA_BYTES: usize = 256 << 10;
/// The maximum bytes of certificates and keys that one reconcile parses and copies. Each reference
/// counts as at least `MIN_READ_BYTES` bytes.
const MAX_READ_BYTES: usize = 16 << 20;
const MIN_READ_BYTES: usize = 16 << 10;
const TOO_MANY: &str = "the object refers to too many certificates";

/// The object whose references are being resolved.
#[derive(Clone, Copy)]
pub struct Referrer<'a> {
    pub cluster: &'a Cluster,
    pub kind: Kind,
    pub namespace: &'a str,
    /// The bytes that this reconcile has used of `MAX_READ_BYTES`.
    pub bytes_read: &'a Cell<usize>,
}

impl Referrer<'_> {
    /// Counts `bytes` against `MAX_READ_BYTES`, and returns whether the total is still within it.
    fn charge_read(&self, bytes: usize) -> bool {
        self.bytes_read
            .update(|read| read + bytes.max(MIN_READ_BYTES));
        self.bytes_read.get() <= MAX_READ_BYTES
    }

    /// Returns the target's name if the reference is permitted. The target must be a `kind` of the
    /// core API group. Otherwise the problem has the reason `wrong_kind`.
    fn permitted(
        &self,
        reference: &Reference,
        kind: &str,
        wrong_kind: &'static str,
    ) -> Result<ObjectName, Problem> {
        let target = reference.target(self.namespace);
        if !reference.is("", kind) {
            return Err(problem(wrong_kind, format!("{target} is not a {kind}")));
        }
        // Use an index to find the ReferenceGrants that may allow this reference.
        let index_key = wakes::grant_term(&target.namespace, self.kind.name(), self.namespace);
        let grants = wakes::search(self.cluster, Kind::ReferenceGrant, &index_key);
        let mut grants = grants
            .iter()
            .filter_map(|entry| Object::<spec::Grant>::parse(entry));
        let is_from = |from: &Reference| {
            from.is(GROUP, self.kind.name()) && from.namespace.as_deref() == Some(self.namespace)
        };
        let is_to =
            |to: &Reference| to.is("", kind) && (to.name.is_empty() || to.name == target.name);
        if target.namespace == self.namespace
            || grants
                .any(|grant| grant.spec.from.iter().any(is_from) && grant.spec.to.iter().any(is_to))
        {
            return Ok(target);
        }
        let why = format!("no ReferenceGrant in its namespace allows the use of {kind} {target}");
        Err(problem("RefNotPermitted", why))
    }

    /// Resolves a reference to a Secret with a valid certificate and key. If the Secret is missing
    /// or unusable, the problem has the reason `invalid`.
    pub fn certificate(
        &self,
        reference: &Reference,
        invalid: &'static str,
    ) -> Result<ObjectName, Problem> {
        let name = self.permitted(reference, "Secret", invalid)?;
        let is_within_limit = self.charge_read(MIN_READ_BYTES);
        if !is_within_limit {
            return Err(problem(invalid, TOO_MANY));
        }
        let secret = self.cluster.get::<Secret>(&name).ok().flatten();
        let loaded = secret
            .ok_or_else(|| "it does not exist".to_owned())
            .and_then(|secret| {
                certificate::pem(&secret)
                    .and_then(|[chain, key]| certificate::from_pem(chain, key))
                    .map_err(|error| error.to_string())
            });
        match loaded {
            Ok(_) => Ok(name),
            Err(why) => Err(problem(invalid, format!("Secret {name}: {why}"))),
        }
    }

    /// Resolves references to ConfigMaps with CA certificates. Returns the certificates of all
    /// valid references as one PEM bundle, and the problem of the first invalid reference.
    pub fn ca_bundle(
        &self,
        references: &[Reference],
        wrong_kind: &'static str,
    ) -> (Option<String>, Option<Problem>) {
        let (mut bundle, mut first_problem) = (None::<String>, None);
        for reference in references {
            match self.ca(reference, wrong_kind) {
                Ok(pem) => bundle.get_or_insert_default().extend([&pem, "\n"]),
                Err(problem) => first_problem = first_problem.or(Some(problem)),
            }
        }
        (bundle, first_problem)
    }

    fn ca(&self, reference: &Reference, wrong_kind: &'static str) -> Result<String, Problem> {
        let name = self.permitted(reference, "ConfigMap", wrong_kind)?;
        if self.bytes_read.get() > MAX_READ_BYTES {
            return Err(problem("InvalidCACertificateRef", TOO_MANY));
        }
        let invalid = |why: &str| {
            problem(
                "InvalidCACertificateRef",
                format!("ConfigMap {name}: {why}"),
            )
        };
        let Ok(Some(config_map)) = self.cluster.get::<ConfigMap>(&name) else {
            return Err(invalid("it does not exist"));
        };
        let Some(pem) = config_map.data.as_ref().and_then(|data| data.get("ca.crt")) else {
            return Err(invalid("it has no ca.crt"));
        };
        let is_within_limit = self.charge_read(pem.len());
        if !is_within_limit {
            return Err(invalid(TOO_MANY));
        }
        if pem.len() > MAX_CA_BYTES {
            return Err(invalid("ca.crt is larger than 256 KiB"));
        }
        if certificate::roots(pem).is_empty() {
            return Err(invalid("ca.crt has no PEM certificate"));
        }
        Ok(pem.clone())
    }

    pub fn service(&self, reference: &Reference) -> Result<(ObjectName, ServicePort), Problem> {
        let name = self.permitted(reference, "Service", "InvalidKind")?;
        let not_found = |why: String| problem("BackendNotFound", format!("Service {name} {why}"));
        let service = self.cluster.get::<Service>(&name).ok().flatten();
        let spec = service.as_ref().and_then(|service| service.spec.as_ref());
        let spec = spec.ok_or_else(|| not_found("does not exist".to_owned()))?;
        if spec.type_.as_deref() == Some("ExternalName") {
            return Err(not_found(
                "is of type ExternalName, which is not supported".to_owned(),
            ));
        }
        let number = reference.port.unwrap_or(0);
        let is_wanted = |port: &&ServicePort| {
            port.port == i32::from(number)
                && port
                    .protocol
                    .as_deref()
                    .is_none_or(|protocol| protocol == "TCP")
        };
        let port = spec.ports.iter().flatten().find(is_wanted).cloned();
        let port = port.ok_or_else(|| not_found(format!("has no TCP port {number}")))?;
        Ok((name, port))
    }
}
