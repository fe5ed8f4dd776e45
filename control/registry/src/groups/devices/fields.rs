//! Validates the fields that DeviceClasses, ResourceClaims and ResourceSlices share: names, CEL
//! selectors, driver configuration and binding conditions.

use caravel_api::names::c_identifier;
use caravel_cel::Program;
use k8s_openapi::api::resource::v1::{DeviceSelector, OpaqueDeviceConfiguration};
use serde_json::Value;

use crate::validation::error_list::{ErrorList, FieldPath};
use crate::{validation::labels, validation::names};

/// The maximum length of most lists: requests, selectors, constraints and configurations.
pub const LIST_MAX: usize = 32;
/// The maximum size of a CEL expression and of a driver's JSON, in bytes.
const MAX_TEXT_BYTES: usize = 10 * 1024;

pub fn pool_name(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    errors.at_most_bytes(at, name, 253);
    errors.required_name(at, name, |name| {
        name.split('/')
            .flat_map(names::dns_subdomain)
            .take(1)
            .collect()
    });
}

/// Validates the name of an attribute or a capacity: `name` or `domain/name`.
pub fn attribute_name(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    let id = match name.split_once('/') {
        Some((domain, id)) => {
            errors.driver_name(at, domain);
            id
        }
        None => name,
    };
    errors.at_most_bytes(at, id, 32);
    let problems = c_identifier(id);
    errors.report_problems(at, id, problems);
}

/// Validates a list of at most `LIST_MAX` CEL selectors. Only their syntax is checked, because
/// earlier releases accepted expressions with type errors. The scheduler reports type errors.
pub fn selectors(errors: &mut ErrorList, selectors: &Option<Vec<DeviceSelector>>, at: &FieldPath) {
    errors.validate_bounded_list(
        &at.child("selectors"),
        selectors,
        LIST_MAX,
        |errors, selector, at| {
            let at = at.child("cel");
            let Some(cel) = &selector.cel else {
                return errors.required(&at, "");
            };
            let at = at.child("expression");
            if cel.expression.len() > MAX_TEXT_BYTES {
                errors.too_long(&at, MAX_TEXT_BYTES);
            } else if let Err(error) = Program::parse(&cel.expression) {
                errors.invalid(
                    &at,
                    cel.expression.as_str(),
                    format!("compilation failed: {error}"),
                );
            }
        },
    );
}

pub fn opaque(errors: &mut ErrorList, config: Option<&OpaqueDeviceConfiguration>, at: &FieldPath) {
    let at = at.child("opaque");
    let Some(config) = config else {
        return errors.required(&at, "");
    };
    errors.driver_name(&at.child("driver"), &config.driver);
    driver_data(errors, &config.parameters.0, &at.child("parameters"));
}

/// Validates a driver's opaque JSON, which must be an object of limited size.
pub fn driver_data(errors: &mut ErrorList, data: &Value, at: &FieldPath) {
    match data {
        Value::Null => errors.required(at, ""),
        Value::Object(_) => errors.at_most_bytes(at, &data.to_string(), MAX_TEXT_BYTES),
        _ => errors.invalid(at, "<value omitted>", "must be a valid JSON object"),
    }
}

/// Validates `bindingConditions` (`ready`) and `bindingFailureConditions` (`failed`). Each list
/// needs the other and has at most four items, and no condition may be in both.
pub fn binding_conditions(
    errors: &mut ErrorList,
    ready: &Option<Vec<String>>,
    failed: &Option<Vec<String>>,
    at: &FieldPath,
) {
    const MAX_CONDITIONS: usize = 4;
    let ready_field = ("bindingConditions", ready);
    let failed_field = ("bindingFailureConditions", failed);
    for ((field, list), (other_field, other)) in
        [(ready_field, failed_field), (failed_field, ready_field)]
    {
        let at = at.child(field);
        errors.no_duplicates(&at, list.iter().flatten());
        errors.validate_bounded_list(&at, list, MAX_CONDITIONS, |errors, name, at| {
            labels::validate_key(errors, name, at)
        });
        if list.is_none() && other.is_some() {
            errors.invalid_without_value(&at, format!("{field} are required to use {other_field}"));
        }
    }
    let mut failures = failed.iter().flatten().take(MAX_CONDITIONS);
    if let Some(both) = failures.find(|name| ready.iter().flatten().any(|other| other == *name)) {
        errors.invalid(
            &at.child("bindingFailureConditions"),
            both.as_str(),
            "bindingFailureConditions must not overlap with bindingConditions",
        );
    }
}
