//! Selects the manifest for this machine from an OCI image index, as containerd does
//! (core/images/image.go, `Manifest`). A *document* is an index, a manifest or an image
//! configuration.
//!
//! The platform is checked only for the entries of an index. A lone manifest is used whatever its
//! configuration says, since it may be mislabelled, hold only data, or run under binfmt_misc.

use crate::formats::json;
use crate::formats::manifest::{Descriptor, Document, Platform};

/// The most documents that are read for one image. A limit is needed because indexes may nest.
const MAX_DOCUMENTS: usize = 32;
/// Digests from an index are truncated to this length, which bounds their memory. Every valid
/// digest is shorter.
const MAX_DIGEST_LENGTH: usize = 200;

/// A source of verified documents by digest, such as a registry or an archive.
pub(crate) trait Documents: Sync {
    type Error: From<SelectError>;

    fn manifest(&self, digest: &str) -> impl Future<Output = Result<Vec<u8>, Self::Error>> + Send;
    fn config(
        &self,
        blob: &Descriptor,
    ) -> impl Future<Output = Result<Vec<u8>, Self::Error>> + Send;
}

#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("no match for platform in manifest: not found")]
    NoMatch,
    #[error("it has a manifest of Docker's schema 1, which is not supported: push the image again")]
    SchemaOne,
    #[error("manifest {digest} cannot be read: {source}")]
    Unreadable {
        digest: String,
        source: serde_json::Error,
    },
}

/// Follows the index or manifest with the digest `top` to the manifest for this machine, and
/// returns its digest and content. The search is depth-first, and tries the best entry of each
/// index first.
pub(crate) async fn select<D: Documents>(
    documents: &D,
    top: &str,
) -> Result<(String, Document), D::Error> {
    // Each item of this stack is a digest, and whether its platform must be read from its
    // configuration.
    let mut pending = vec![(top.to_owned(), false)];
    for _ in 0..MAX_DOCUMENTS {
        let Some((digest, must_check_config)) = pending.pop() else {
            break;
        };
        let document: Document = match json::from_slice(&documents.manifest(&digest).await?) {
            Ok(document) => document,
            Err(source) => return Err(SelectError::Unreadable { digest, source }.into()),
        };
        let Some(config) = &document.config else {
            // A document without a configuration is an index, unless it is an obsolete manifest.
            if document.schema_version == 1 {
                return Err(SelectError::SchemaOne.into());
            }
            let is_only_entry = document.manifests.len() == 1;
            // Push the best entry last, so that it is popped first.
            for entry in candidates(&document.manifests)
                .into_iter()
                .take(MAX_DOCUMENTS)
                .rev()
            {
                let digest = entry.digest.chars().take(MAX_DIGEST_LENGTH).collect();
                // An entry that declares no platform may be for any machine. It is accepted
                // unchecked only if the index offers no alternative.
                let is_platform_unknown = declared_platform(entry).is_none();
                pending.push((digest, is_platform_unknown && !is_only_entry));
            }
            continue;
        };
        if must_check_config {
            let platform = json::from_slice(&documents.config(config).await?);
            if rank(&platform.unwrap_or_default()).is_none() {
                continue;
            }
        }
        return Ok((digest, document));
    }
    Err(SelectError::NoMatch.into())
}

/// Returns the entries that may suit this machine, best first. Those without a platform come last.
pub(crate) fn candidates(entries: &[Descriptor]) -> Vec<&Descriptor> {
    const LAST: u8 = u8::MAX;
    let order = |entry| match declared_platform(entry) {
        Some(platform) => rank(platform),
        None => Some(LAST),
    };
    let mut suitable: Vec<_> = entries
        .iter()
        .filter(|entry| order(entry).is_some())
        .collect();
    suitable.sort_by_key(|entry| order(entry));
    suitable
}

fn declared_platform(entry: &Descriptor) -> Option<&Platform> {
    entry
        .platform
        .as_ref()
        .filter(|platform| !platform.architecture.is_empty())
}

/// This machine's architecture, by Go's name for it.
pub(crate) fn architecture() -> &'static str {
    normalized(std::env::consts::ARCH)
}

fn normalized(architecture: &str) -> &str {
    match architecture {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "i386" => "386",
        "armhf" | "armel" => "arm",
        other => other,
    }
}

/// Whether the platform can run on this machine. An unspecified platform can.
pub(crate) fn runs_here(platform: &Platform) -> bool {
    platform.architecture.is_empty() || rank(platform).is_some()
}

fn rank(platform: &Platform) -> Option<u8> {
    rank_on(architecture(), platform)
}

/// How well a platform suits a machine, 0 being best; `None` if it cannot run there.
fn rank_on(machine: &str, platform: &Platform) -> Option<u8> {
    if !platform.os.is_empty() && !platform.os.eq_ignore_ascii_case("linux") {
        return None;
    }
    let architecture = platform.architecture.to_ascii_lowercase();
    match (
        machine,
        normalized(&architecture),
        platform.variant.trim_start_matches(['v', 'V']),
    ) {
        // These are the baseline variants: amd64 v1 and arm64 v8.
        (host, other, "" | "1" | "8" | "8.0") if host == other => Some(0),
        // A higher variant, such as amd64 v3, may need instructions that this CPU lacks.
        (host, other, _) if host == other => Some(1),
        // A 64-bit machine also runs 32-bit images. On arm64, older variants such as v6 come last.
        ("amd64", "386", _) | ("arm64", "arm", "" | "7" | "8") => Some(2),
        ("arm64", "arm", _) => Some(3),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platforms_are_normalized_and_ranked() {
        for (machine, platform, expected) in [
            ("amd64", "linux/amd64/", Some(0)),
            ("amd64", "Linux/X86_64/v1", Some(0)),
            ("amd64", "/amd64/", Some(0)),
            ("amd64", "linux/amd64/v3", Some(1)),
            ("amd64", "linux/i386/", Some(2)),
            ("amd64", "windows/amd64/", None),
            ("amd64", "unknown/unknown/", None),
            ("arm64", "linux/aarch64/8", Some(0)),
            ("arm64", "linux/arm/v7", Some(2)),
            ("arm64", "linux/arm/v6", Some(3)),
            ("arm64", "linux/amd64/", None),
        ] {
            let parts: Vec<_> = platform.split('/').map(String::from).collect();
            let [os, architecture, variant] = parts.try_into().unwrap();
            assert_eq!(
                rank_on(
                    machine,
                    &Platform {
                        architecture,
                        os,
                        variant
                    }
                ),
                expected,
                "{platform}"
            );
        }
    }
}
