//! Rules out a rare feature of a pod by a search of its stored JSON, which is about a hundred times cheaper than decoding it.
//!
//! Stored JSON never escapes a letter. A match proves nothing, since the word may be a label's: the caller then decodes the pod.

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
