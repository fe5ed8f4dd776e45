//! One codec: the program holds one JSON decoder for each Kubernetes type, and one set of encoders.
//!
//! Source text does not show which types a call to serde is compiled for, so this reads the symbols of an unoptimized build.

use std::collections::BTreeMap;

/// The function that each instance of a decoder or an encoder has exactly once, and how many instances are allowed.
/// There are encoders to bytes and to values, and serde_json compiles a second one of each for raw values.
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

/// Small types that the scheduler's configuration file embeds.
const IN_CONFIGURATION: [&str; 4] = [
    "::node_affinity::",
    "::node_selector",
    "::preferred_scheduling_term::",
    "::topology_spread_constraint::",
];

/// Every type with surplus copies, from demangled symbol names. Also complains when it recognizes no symbol at all.
pub fn surplus<'a>(symbols: impl Iterator<Item = &'a str> + Clone) -> Vec<String> {
    let mut found = Vec::new();
    for (what, function, allowed) in INSTANCES {
        let mut counts = BTreeMap::<&str, usize>::new();
        // A function's symbol ends with its type arguments, and that of its closure with a brace.
        let is_instance = |symbol: &&str| symbol.ends_with('>') && symbol.contains(function);
        for symbol in symbols.clone().filter(is_instance) {
            let ty = symbol.trim_start_matches('<').split(' ').next();
            if let Some(ty) = ty.filter(|ty| is_checked(ty)) {
                *counts.entry(ty).or_default() += 1;
            }
        }
        if counts.is_empty() {
            found.push(format!(
                "no {what} found: is the program stripped or optimized?"
            ));
        }
        let copies = counts.into_iter().filter(|(_, count)| *count > allowed);
        found.extend(copies.map(|(ty, count)| format!("{ty} has {count} {what}")));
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
        let of = |symbols: &[&str]| surplus(symbols.iter().copied());
        let closure = format!("{decoder}::{{closure#0}}");
        assert_eq!(of(&[decoder, &closure, encoder, encoder]), [""; 0]);
        assert_eq!(
            of(&[decoder, decoder, encoder]),
            ["k8s_openapi::api::Pod has 2 decoders"]
        );
        assert_eq!(of(&[]).len(), 2);
    }
}
