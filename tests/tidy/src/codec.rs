//! Checks that the binary contains only one JSON decoder and one set of encoders for each
//! Kubernetes type.
//!
//! serde's functions are generic, so the compiler makes a copy for each deserializer or serializer
//! that they are used with. The source does not show these copies, so the check reads the symbols
//! of an unoptimized build.

use std::collections::BTreeMap;

/// A generic function of serde, and how often it may be compiled for one type.
struct Rule {
    /// The name of the copies in messages.
    label: &'static str,
    /// A part of the symbol of each copy.
    symbol_part: &'static str,
    max_copies: usize,
}

const RULES: [Rule; 2] = [
    Rule {
        label: "decoders",
        symbol_part: "::Visitor as serde_core::de::Visitor>::visit_map::<",
        max_copies: 1,
    },
    Rule {
        label: "encoders",
        symbol_part: " as serde_core::ser::Serialize>::serialize::<",
        // One encodes to bytes and one to `Value`. serde_json compiles both again for raw values.
        max_copies: 4,
    },
];

/// Small types that the scheduler's configuration file embeds. They are exempt from the check.
const IN_CONFIGURATION: [&str; 4] = [
    "::node_affinity::",
    "::node_selector",
    "::preferred_scheduling_term::",
    "::topology_spread_constraint::",
];

/// Returns a message for each type that has too many copies among the demangled `symbols`. Also
/// returns a message if no decoder or no encoder is found at all.
pub fn surplus<'a>(symbols: impl Iterator<Item = &'a str> + Clone) -> Vec<String> {
    let mut messages = Vec::new();
    for Rule {
        label,
        symbol_part,
        max_copies,
    } in RULES
    {
        let mut counts = BTreeMap::<&str, usize>::new();
        // Skip closures. Their symbols end with `}`, whereas a generic function's ends with `>`.
        let is_copy = |symbol: &&str| symbol.ends_with('>') && symbol.contains(symbol_part);
        for symbol in symbols.clone().filter(is_copy) {
            // A symbol begins with the type, as in `<TYPE as Trait>::function`.
            let ty = symbol.trim_start_matches('<').split(' ').next();
            if let Some(ty) = ty.filter(|ty| is_checked(ty)) {
                *counts.entry(ty).or_default() += 1;
            }
        }
        if counts.is_empty() {
            messages.push(format!(
                "no {label} found: is the program stripped or optimized?"
            ));
        }
        let excessive = counts.into_iter().filter(|(_, count)| *count > max_copies);
        messages.extend(excessive.map(|(ty, count)| format!("{ty} has {count} {label}")));
    }
    messages
}

fn is_checked(ty: &str) -> bool {
    ty.starts_with("k8s_openapi::")
        && ty.contains("::api::")
        && !ty.contains("::apimachinery::")
        && !IN_CONFIGURATION.iter().any(|part| ty.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_decoder_is_reported() {
        let decoder = "<<k8s_openapi::api::Pod as serde_core::de::Deserialize>::deserialize::Visitor as serde_core::de::Visitor>::visit_map::<A>";
        let encoder = "<k8s_openapi::api::Pod as serde_core::ser::Serialize>::serialize::<S>";
        let check = |symbols: &[&str]| surplus(symbols.iter().copied());
        let closure = format!("{decoder}::{{closure#0}}");
        assert!(check(&[decoder, &closure, encoder, encoder]).is_empty());
        assert_eq!(
            check(&[decoder, decoder, encoder]),
            ["k8s_openapi::api::Pod has 2 decoders"]
        );
        // Without symbols, both the decoders and the encoders are reported as missing.
        assert_eq!(check(&[]).len(), 2);
    }
}
