//! Generates object names and UIDs.
//!
//! Follows `k8s.io/apiserver/pkg/storage/names` and `k8s.io/apimachinery/pkg/util/rand`. The
//! alphabet has no vowels, so that a random suffix cannot spell a word.

use rand::RngExt;

use crate::metadata::key::Uid;

const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
/// The longest prefix of a generated name: 63 characters, minus the suffix of five.
const MAX_PREFIX_LENGTH: usize = 58;

/// `generateName` plus five random characters; a base that is too long is cut.
pub fn name(base: &str) -> String {
    let mut end = base.len().min(MAX_PREFIX_LENGTH);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{}", &base[..end], suffix(5))
}

/// The name of an Event about `object`: `<object>.<nonce>`, or a UUID if that would not be a valid
/// name.
pub fn event_name(object: &str, nonce: impl std::fmt::LowerHex) -> String {
    let name = format!("{object}.{nonce:x}");
    let problems = crate::values::names::dns_subdomain(&name);
    if problems.is_empty() { name } else { uuid() }
}

/// Random characters that are safe in any name.
pub fn suffix(length: usize) -> String {
    let mut random = caravel_host::random::rng();
    (0..length)
        .map(|_| ALPHABET[random.random_range(0..ALPHABET.len())] as char)
        .collect()
}

/// A new `metadata.uid`: a random UUID.
pub fn uid() -> Uid {
    Uid::from(uuid())
}

/// A random UUID. It comes from the thread's random number generator, which avoids a system call.
pub fn uuid() -> String {
    caravel_host::random::uuid().to_string()
}

/// Maps each byte to the alphabet without vowels, as Kubernetes does for the `pod-template-hash`
/// label.
pub fn safe_encode(text: &str) -> String {
    text.bytes()
        .map(|byte| ALPHABET[usize::from(byte) % ALPHABET.len()] as char)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_name_is_valid_for_any_object_name() {
        assert_eq!(event_name("web", 255), "web.ff");
        for object in ["", "system:node", &"x".repeat(253)] {
            let problems = crate::values::names::dns_subdomain(&event_name(object, 255));
            assert!(problems.is_empty(), "{object}: {problems:?}");
        }
    }

    #[test]
    fn generated_names_fit_in_63_characters_and_have_no_vowels() {
        assert!(name("web-").starts_with("web-") && name("web-").len() == 9);
        assert_eq!(name(&"x".repeat(80)).len(), 63);
        // `é` takes two bytes, so 29 of them fit in the prefix.
        assert_eq!(name(&"é".repeat(40)).chars().count(), 29 + 5);
        assert!(!suffix(200).contains(['a', 'e', 'i', 'o', 'u', '0', '1', '3']));
        assert_eq!(uid().len(), 36);
        assert_eq!(safe_encode("0123456789"), "456789bcdf");
    }
}
