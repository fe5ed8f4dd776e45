//! The CEL library for named formats, as in `format.dns1123Label().validate(text)`.

use caravel_api::names;

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::formats::holds;
use crate::value::Value;

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    budget: &mut Budget,
) -> Result<Option<Value>, Failure> {
    use Value::*;
    Ok(match (name, arguments) {
        // Validating the empty string shows whether the format exists.
        ("format.named", [Text(format)]) => Some(Value::optional(
            problems(format, "").map(|_| Format(format.as_str().into())),
        )),
        (_, []) => name
            .strip_prefix("format.")
            .map(|format| Format(format.into())),
        (".validate", [Format(format), Text(text)]) => {
            budget.spend(30 * COST_UNIT)?;
            problems(format, text).map(|found| {
                let found = Some(found).filter(|found| !found.is_empty());
                Value::optional(found.map(|found| Value::list(found.into_iter().map(Value::text))))
            })
        }
        _ => None,
    })
}

/// The validation errors of `text`, or `None` if there is no such format.
fn problems(format: &str, text: &str) -> Option<Vec<String>> {
    let problem_unless =
        |is_valid: bool, problem: &str| Vec::from_iter((!is_valid).then(|| problem.to_owned()));
    // A prefix may end in a dash, since a suffix is appended to it.
    let with_suffix = || match text.strip_suffix('-') {
        Some(start) if !start.is_empty() => format!("{start}a"),
        _ => text.to_owned(),
    };
    Some(match format {
        "dns1123Label" => names::dns_label(text),
        "dns1123Subdomain" => names::dns_subdomain(text),
        "dns1035Label" => names::dns_1035_label(text),
        "dns1123LabelPrefix" => names::dns_label(&with_suffix()),
        "dns1123SubdomainPrefix" => names::dns_subdomain(&with_suffix()),
        "dns1035LabelPrefix" => names::dns_1035_label(&with_suffix()),
        "qualifiedName" => names::qualified_name(text),
        "labelValue" => names::label_value(text),
        // The remaining formats are OpenAPI string formats, which `holds` checks.
        "uri" => problem_unless(holds(format, text), "invalid URI for request"),
        "uuid" => problem_unless(holds(format, text), "does not match the UUID format"),
        "byte" => problem_unless(holds(format, text), "invalid base64"),
        "date" => problem_unless(holds(format, text), "invalid date"),
        "datetime" => problem_unless(holds(format, text), "invalid datetime"),
        _ => return None,
    })
}
