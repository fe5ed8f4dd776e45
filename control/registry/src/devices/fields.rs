//! Fields that classes, claims and slices share: names, CEL selectors, driver configuration, binding conditions.

use caravel_api::names::c_identifier;
use caravel_cel::Program;
use k8s_openapi::api::resource::v1::{DeviceSelector, OpaqueDeviceConfiguration};
use serde_json::Value;

use crate::found::{At, Found};
use crate::{labels, names};

/// The limit of most lists: requests, selectors, constraints, configurations.
pub const LIST_MAX: usize = 32;
/// The limit of an expression and of a driver's JSON.
const TEXT_MAX: usize = 10 * 1024;

pub fn pool_name(found: &mut Found, name: &str, at: &At) {
    found.at_most_bytes(at, name, 253);
    found.required_name(at, name, |name| {
        name.split('/')
            .flat_map(names::dns_subdomain)
            .take(1)
            .collect()
    });
}

/// The name of an attribute or a capacity: `name` or `domain/name`.
pub fn attribute_name(found: &mut Found, name: &str, at: &At) {
    let id = match name.split_once('/') {
        Some((domain, id)) => {
            found.driver_name(at, domain);
            id
        }
        None => name,
    };
    found.at_most_bytes(at, id, 32);
    found.faults(at, id, c_identifier(id));
}

/// Checks syntax only, as earlier releases did. The scheduler reports a type error.
pub fn selectors(found: &mut Found, selectors: &Option<Vec<DeviceSelector>>, at: &At) {
    found.bounded(
        &at.child("selectors"),
        selectors,
        LIST_MAX,
        |found, selector, at| {
            let at = at.child("cel");
            let Some(cel) = &selector.cel else {
                return found.required(&at, "");
            };
            let at = at.child("expression");
            if cel.expression.len() > TEXT_MAX {
                found.too_long(&at, TEXT_MAX);
            } else if let Err(error) = Program::parse(&cel.expression) {
                found.invalid(
                    &at,
                    cel.expression.as_str(),
                    format!("compilation failed: {error}"),
                );
            }
        },
    );
}

pub fn opaque(found: &mut Found, config: Option<&OpaqueDeviceConfiguration>, at: &At) {
    let at = at.child("opaque");
    let Some(config) = config else {
        return found.required(&at, "");
    };
    found.driver_name(&at.child("driver"), &config.driver);
    driver_data(found, &config.parameters.0, &at.child("parameters"));
}

/// JSON that only a driver understands.
pub fn driver_data(found: &mut Found, data: &Value, at: &At) {
    match data {
        Value::Null => found.required(at, ""),
        Value::Object(_) => found.at_most_bytes(at, &data.to_string(), TEXT_MAX),
        _ => found.invalid(at, "<value omitted>", "must be a valid JSON object"),
    }
}

pub fn binding_conditions(
    found: &mut Found,
    ready: &Option<Vec<String>>,
    failed: &Option<Vec<String>>,
    at: &At,
) {
    let lists = [
        ("bindingConditions", ready),
        ("bindingFailureConditions", failed),
    ];
    for [(field, list), (other_field, other)] in [lists, [lists[1], lists[0]]] {
        let at = at.child(field);
        found.no_duplicates(&at, list.iter().flatten());
        found.bounded(&at, list, 4, |found, name, at| {
            labels::validate_key(found, name, at)
        });
        if list.is_none() && other.is_some() {
            found.wrong(&at, format!("{field} are required to use {other_field}"));
        }
    }
    let mut failures = failed.iter().flatten().take(4);
    if let Some(both) = failures.find(|name| ready.iter().flatten().any(|other| other == *name)) {
        found.invalid(
            &at.child("bindingFailureConditions"),
            both.as_str(),
            "bindingFailureConditions must not overlap with bindingConditions",
        );
    }
}
