//! When the certificates of TLS Secrets expire. The report has names and times, and nothing else of a Secret.

use caravel_store::{Index, Snapshot};
use k8s_openapi::api::core::v1::Secret;
use serde::Serialize;

const MAX_READ: usize = 20_000;
const MAX_REPORTED: usize = 500;
/// The leaf certificate comes first, and has a few KiB.
const MAX_PEM_BYTES: usize = 32 << 10;

static TLS: Index<Secret> = Index::new(|secret| {
    Vec::from_iter((secret.type_.as_deref() == Some("kubernetes.io/tls")).then(String::new))
});

/// Times are seconds since 1970.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Certificate {
    namespace: String,
    name: String,
    not_before: i64,
    not_after: i64,
}

/// Those that expire first, of one namespace or all. A Secret without a readable certificate is left out.
pub(super) fn report(snapshot: &Snapshot, namespace: Option<&str>) -> Vec<Certificate> {
    let entries = snapshot.lookup(&TLS, namespace, "").take(MAX_READ);
    let mut certificates = Vec::from_iter(entries.filter_map(|entry| {
        let secret = entry.decode::<Secret>().ok()?;
        let (not_before, not_after) = validity(&secret.data.as_ref()?.get("tls.crt")?.0)?;
        Some(Certificate {
            namespace: entry.meta.namespace.clone(),
            name: entry.meta.name.clone(),
            not_before,
            not_after,
        })
    }));
    certificates.sort_by_key(|certificate| certificate.not_after);
    certificates.truncate(MAX_REPORTED);
    certificates
}

fn validity(chain: &[u8]) -> Option<(i64, i64)> {
    let chain = chain.get(..MAX_PEM_BYTES).unwrap_or(chain);
    let blocks = x509_parser::pem::Pem::iter_from_buffer(chain);
    let leaf = (blocks.map_while(Result::ok)).find(|block| block.label == "CERTIFICATE")?;
    let certificate = leaf.parse_x509().ok()?;
    let validity = certificate.validity();
    Some((
        validity.not_before.timestamp(),
        validity.not_after.timestamp(),
    ))
}
