//! Field metadata that the Rust types lack: patch strategies, list types and map types.
//!
//! A *definition* is a type's name in the OpenAPI schema. The metadata comes from
//! `data/field-facts.tsv`, which is derived from the published Kubernetes v1.37 API schema. The few
//! schema defaults that list keys rely on are in `DEFAULTS` (upstream: the `+default` markers in
//! `k8s.io/api/core/v1/types.go`).

use std::collections::HashMap;

const TABLE: &str = include_str!("data/field-facts.tsv");

/// The defaults of fields that are keys of a `map` list, as (definition, field, default). Without
/// the default, a list item that omits the field could not be identified.
const DEFAULTS: &[(&str, &str, &str)] = &[
    ("io.k8s.api.core.v1.ContainerPort", "protocol", "TCP"),
    ("io.k8s.api.core.v1.ServicePort", "protocol", "TCP"),
];

/// The metadata of one field. The field name `.` stands for the whole type.
#[derive(Clone, Copy, Default)]
pub(crate) struct Fact {
    pub patch_strategy: &'static str,
    pub patch_merge_key: &'static str,
    pub list_type: &'static str,
    pub list_map_keys: &'static str,
    pub map_type: &'static str,
    pub default: &'static str,
}

/// The whole table, by definition and field.
pub(crate) struct Facts(HashMap<(&'static str, &'static str), Fact>);

impl Facts {
    pub(crate) fn read() -> Facts {
        let mut facts: HashMap<(&str, &str), Fact> = HashMap::new();
        for line in TABLE
            .lines()
            .filter(|line| !line.starts_with('#') && !line.starts_with("definition\t"))
        {
            let mut column = line.split('\t');
            let mut next = || column.next().unwrap_or("");
            let (definition, field) = (next(), next());
            let fact = Fact {
                patch_strategy: next(),
                patch_merge_key: next(),
                list_type: next(),
                list_map_keys: next(),
                map_type: next(),
                default: next(),
            };
            facts.insert((definition, field), fact);
        }
        for (definition, field, default) in DEFAULTS {
            facts.entry((definition, field)).or_default().default = default;
        }
        // A type of an older API version inherits the metadata of `base`, the current type from
        // which it is derived.
        for older in crate::older::lines() {
            let inherited: Vec<_> = facts
                .iter()
                .filter(|((definition, _), _)| *definition == older.base)
                .map(|((_, field), fact)| (*field, *fact))
                .collect();
            facts.extend(
                inherited
                    .into_iter()
                    .map(|(field, fact)| ((older.name, field), fact)),
            );
        }
        Facts(facts)
    }

    pub(crate) fn of<'a>(&'a self, definition: &'a str, field: &'a str) -> Fact {
        self.0
            .get(&(definition, field))
            .copied()
            .unwrap_or_default()
    }
}
