//! Cheap tests of whether a pod may use a rare feature. They search the pod's stored JSON for a
//! word, which is about a hundred times cheaper than decoding it.
//!
//! If the word is absent, the pod does not use the feature, because stored JSON never writes a
//! letter as an escape sequence. If the word is present, it may be only part of a label or another
//! string, so the caller must decode the pod to be sure.

use caravel_store::Entry;

pub fn word(entry: &Entry, word: &str) -> bool {
    memchr::memmem::find(&entry.json, word.as_bytes()).is_some()
}

pub fn ephemeral_volume(pod: &Entry) -> bool {
    word(pod, r#""ephemeral""#)
}

pub fn volume_claim(pod: &Entry) -> bool {
    word(pod, "persistentVolumeClaim") || ephemeral_volume(pod)
}

/// Matches `resourceClaims`, `resourceClaimStatuses` and `extendedResourceClaimStatus`.
pub fn resource_claim(pod: &Entry) -> bool {
    word(pod, "esourceClaim")
}

pub fn terminal_phase(pod: &Entry) -> bool {
    word(pod, r#""Succeeded""#) || word(pod, r#""Failed""#)
}
