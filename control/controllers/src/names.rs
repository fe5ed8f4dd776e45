//! Shortens the names that controllers derive from other objects' names. The original name may
//! already have the maximum length.

use sha2::{Digest as _, Sha256};

/// The longest DNS label or label value.
pub const MAX_LABEL: usize = 63;
/// The longest name of most kinds.
pub const MAX_NAME: usize = 253;

/// Cuts a DNS subdomain to at most `max` bytes. The result may end in `-`, but never in a dot. It
/// is a valid name again once a suffix such as `x` or `-x` is appended.
pub fn prefix(name: &str, max: usize) -> &str {
    name[..name.floor_char_boundary(max)].trim_end_matches('.')
}

/// Returns `name` if it has at most `max` bytes. A longer name is cut, and a digest of the whole
/// name is appended so that different names stay different.
pub fn shortened(name: &str, max: usize) -> String {
    if name.len() <= max {
        return name.to_owned();
    }
    let digest = Sha256::digest(name);
    let suffix: String = digest[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("{}-{suffix}", prefix(name, max - suffix.len() - 1))
}

#[cfg(test)]
mod tests {
    use caravel_api::names::dns_subdomain;

    use super::*;

    #[test]
    fn a_shortened_name_is_valid_wherever_its_dot_is() {
        for dot in 1..MAX_NAME - 1 {
            // The name has 253 bytes: a dot at the index `dot`, `last` at the end, and otherwise
            // `a`.
            let name = |last: char| format!("{:a<252}{last}", "a".repeat(dot) + ".");
            assert_eq!(shortened(&name('a'), MAX_NAME), name('a'));
            let [one, other] = ['a', 'b'].map(|last| shortened(&name(last), MAX_LABEL));
            assert!(one != other && one.len() <= MAX_LABEL && dns_subdomain(&one).is_empty());
        }
    }
}
