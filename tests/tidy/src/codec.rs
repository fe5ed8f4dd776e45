//! Checks that the binary contains only one JSON decoder and one set of encoders for each
//! Kubernetes type.
//!
//! serde's functions are generic, so the compiler makes a copy for each deserializer or serializer
//! that they are used with. The source does not show these copies, so the check reads the symbols
//! of an unoptimized build.

use std::collections::BTreeMap;

/// Each row has a label for messages, a part of the symbol that occurs exactly once per compiled
/// copy, and the number of copies allowed per type. Four encoders are allowed: one to bytes, one to
/// `Value`, and a second copy of both, which serde_json compiles for raw values.
const INSTANCES: [(&str, &str, usize); 2] = [
    (
        "decoders",
        "::Visitor as serde_core::de::Visitor>::visit_map::<",
        1,
    ),
    (
        "encoders",
        " as serde_core::ser::Serialize>::serialize::<",
        4,
    ),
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
    let mut found = Vec::new();
    for (label, function, allowed) in INSTANCES {
        let mut counts = BTreeMap::<&str, usize>::new();
        // Skip closures. Their symbols end with `}`, whereas a generic function's ends with `>`.
        let is_instance = |symbol: &&str| symbol.ends_with('>') && symbol.contains(function);
        for symbol in symbols.clone().filter(is_instance) {
            let ty = symbol.trim_start_matches('<').split(' ').next();
            if let Some(ty) = ty.filter(|ty| is_checked(ty)) {
                *counts.entry(ty).or_default() += 1;
            }
        }
        if counts.is_empty() {
            found.push(format!(
                "no {label} found: is the program stripped or optimized?"
            ));
        }
        let copies = counts.into_iter().filter(|(_, count)| *count > allowed);
        found.extend(copies.map(|(ty, count)| format!("{ty} has {count} {label}")));
    }
    found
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
        assert_eq!(check(&[decoder, &closure, encoder, encoder]), [""; 0]);
        assert_eq!(
            check(&[decoder, decoder, encoder]),
            ["k8s_openapi::api::Pod has 2 decoders"]
        );
        assert_eq!(check(&[]).len(), 2);
    }
}
