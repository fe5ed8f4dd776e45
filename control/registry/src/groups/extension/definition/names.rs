//! Validates the names of a CRD: plural, singular, kind, list kind, short names and categories.

use caravel_api::names::Problems;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinitionNames;

use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

/// Validates the names that are set. The caller checks that the required ones are present. `at` is
/// the field path of `given`, for errors.
pub(super) fn validate(
    errors: &mut ErrorList,
    given: &CustomResourceDefinitionNames,
    at: &FieldPath,
) {
    let joined = |problems: Problems| problems.join(",");
    let mut validate_label = |at: &FieldPath, name: &str, allows_mixed_case: bool| {
        let problems = if allows_mixed_case {
            names::dns_1035_label(&name.to_lowercase())
        } else {
            names::dns_1035_label(name)
        };
        if name.is_empty() || problems.is_empty() {
            return;
        }
        let mut detail = joined(problems);
        if allows_mixed_case {
            detail = format!("may have mixed case, but should otherwise match: {detail}");
        }
        errors.invalid(at, name, detail);
    };
    let list_kind = non_empty(&given.list_kind).unwrap_or_default();
    validate_label(&at.child("plural"), &given.plural, false);
    let singular = non_empty(&given.singular).unwrap_or_default();
    validate_label(&at.child("singular"), singular, false);
    validate_label(&at.child("kind"), &given.kind, true);
    validate_label(&at.child("listKind"), list_kind, true);
    for (field, list) in [
        ("shortNames", &given.short_names),
        ("categories", &given.categories),
    ] {
        for (index, value) in list.iter().flatten().enumerate() {
            let at = at.child(field);
            let problems = names::dns_1035_label(value);
            if !problems.is_empty() {
                errors.invalid(&at.index(index), value.as_str(), joined(problems));
            }
        }
    }
    if !given.kind.is_empty() && given.kind == list_kind {
        let detail = "kind and listKind may not be the same";
        errors.invalid(&at.child("listKind"), list_kind, detail);
    }
}
