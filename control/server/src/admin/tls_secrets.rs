//! Reports when the certificates of TLS Secrets expire. The report has only names and times, and no Secret's data.

use caravel_api::ObjectName;
use caravel_store::{Entry, Snapshot, View};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const MAX_REPORTED: usize = 500;
/// The most certificates of one namespace in a cluster-wide report, so that one tenant cannot crowd
/// the others out of the report.
const MAX_PER_NAMESPACE: usize = 50;
/// How much of `tls.crt` is parsed. The leaf certificate comes first, and has a few KiB.
const MAX_PEM_BYTES: usize = 32 << 10;

/// The validity of one Secret's certificate, in seconds since 1970.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Certificate {
    pub namespace: String,
    pub name: String,
    pub not_before: i64,
    pub not_after: i64,
    /// Whether the type is `kubernetes.io/tls`. The Ingress proxies also use certificates from
    /// Secrets of other types.
    #[serde(skip)]
    has_tls_type: bool,
}

/// The certificates, by the Secret's namespace and name. A Secret is parsed once for each revision,
/// and is left out if it has no readable certificate. This is a [`View`]: the store keeps it up to
/// date as Secrets change.
#[derive(Clone, Default)]
struct Certificates(imbl::OrdMap<(String, String), Certificate>);

impl View for Certificates {
    type Kind = Secret;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Some(certificate) = parse(entry) {
            self.insert(certificate);
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        self.0
            .remove(&(entry.meta.namespace.clone(), entry.meta.name.clone()));
    }
}

impl Certificates {
    fn insert(&mut self, certificate: Certificate) {
        self.0.insert(
            (certificate.namespace.clone(), certificate.name.clone()),
            certificate,
        );
    }

    /// Returns the certificates of `kubernetes.io/tls` Secrets that expire first. `None` means all
    /// namespaces.
    fn first_to_expire(&self, namespace: Option<&str>) -> Vec<Certificate> {
        // The map is sorted by namespace, so the certificates of one namespace are adjacent.
        let start = (namespace.unwrap_or_default().to_owned(), String::new());
        let from_start = self.0.range(start..).map(|(_, certificate)| certificate);
        let mut all =
            Vec::from_iter(from_start.take_while(|certificate| {
                namespace.is_none_or(|name| certificate.namespace == name)
            }));
        all.retain(|certificate| certificate.has_tls_type);
        // Keep the earliest expiries of each namespace, and then the earliest of those overall.
        let per_namespace = match namespace {
            Some(_) => MAX_REPORTED,
            None => MAX_PER_NAMESPACE,
        };
        let mut reported = Vec::new();
        for in_namespace in all.chunk_by_mut(|a, b| a.namespace == b.namespace) {
            in_namespace.sort_by_key(|certificate| certificate.not_after);
            reported.extend(in_namespace.iter().take(per_namespace).copied());
        }
        reported.sort_by_key(|certificate| certificate.not_after);
        reported.into_iter().take(MAX_REPORTED).cloned().collect()
    }
}

/// The certificates that expire first, in one namespace or in the whole cluster.
pub(crate) fn report(snapshot: &Snapshot, namespace: Option<&str>) -> Vec<Certificate> {
    snapshot.view::<Certificates>().first_to_expire(namespace)
}

/// The certificates of the given Secrets, whatever their type.
pub(crate) fn named<'a>(
    snapshot: &Snapshot,
    secrets: impl Iterator<Item = &'a ObjectName>,
) -> Vec<Certificate> {
    let all = snapshot.view::<Certificates>();
    let keys = secrets.map(|secret| (secret.namespace.clone(), secret.name.clone()));
    keys.filter_map(|key| all.0.get(&key).cloned()).collect()
}

/// Parses a Secret's certificate. It decodes only two fields from the JSON, so that whole Secrets
/// do not enter the store's cache of decoded objects.
fn parse(secret: &Entry) -> Option<Certificate> {
    #[derive(Deserialize)]
    struct Fields {
        r#type: String,
        data: Data,
    }
    #[derive(Deserialize)]
    struct Data {
        #[serde(rename = "tls.crt")]
        chain: ByteString,
    }
    let fields = serde_json::from_slice::<Fields>(&secret.json).ok()?;
    let chain = fields.data.chain.0;
    let blocks =
        x509_parser::pem::Pem::iter_from_buffer(chain.get(..MAX_PEM_BYTES).unwrap_or(&chain));
    let leaf = (blocks.map_while(Result::ok)).find(|block| block.label == "CERTIFICATE")?;
    let certificate = leaf.parse_x509().ok()?;
    let validity = certificate.validity();
    Some(Certificate {
        namespace: secret.meta.namespace.clone(),
        name: secret.meta.name.clone(),
        not_before: validity.not_before.timestamp(),
        not_after: validity.not_after.timestamp(),
        has_tls_type: fields.r#type == "kubernetes.io/tls",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_hide_the_certificates_of_others() {
        let mut all = Certificates::default();
        for (namespace, count, first_expiry) in
            [("loud", 1000, 0), ("quiet", 2, 5000), ("quieter", 1, 4000)]
        {
            for index in 0..count {
                all.insert(Certificate {
                    namespace: namespace.to_owned(),
                    name: index.to_string(),
                    not_before: 0,
                    not_after: first_expiry + index,
                    has_tls_type: true,
                });
            }
        }
        let expiries = |namespace| {
            Vec::from_iter(
                all.first_to_expire(namespace)
                    .iter()
                    .map(|certificate| certificate.not_after),
            )
        };
        assert_eq!(
            expiries(None),
            Vec::from_iter((0..50).chain([4000, 5000, 5001]))
        );
        assert_eq!(expiries(Some("loud")), Vec::from_iter(0..500));
        assert_eq!(expiries(Some("quiet")), [5000, 5001]);
        assert!(expiries(Some("absent")).is_empty());
    }
}
