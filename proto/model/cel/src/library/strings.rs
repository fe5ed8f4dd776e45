//! String functions: regular expressions, `contains`, Go durations and JSON patch keys.
//!
//! The budget is charged in *ticks*, of which [`COST_UNIT`] make one unit of CEL cost.

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::pattern;
use crate::signatures::takes_pattern;
use crate::value::{COMPARED_BYTES_PER_TICK, Evaluated, Value};

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    budget: &mut Budget,
) -> Result<Option<Value>, Failure> {
    use Value::*;
    Ok(Some(match (name, arguments) {
        (".contains", [Text(text), Text(part)]) => Bool(text.contains(&**part)),
        (".findAll", [Text(text), Text(pattern), Int(limit)]) => search(
            name,
            text,
            pattern,
            usize::try_from(*limit).unwrap_or(usize::MAX),
            budget,
        )?,
        (_, [Text(text), Text(pattern)]) if takes_pattern(name) => {
            search(name, text, pattern, usize::MAX, budget)?
        }
        // Only the units of Go's durations are accepted, so the callback for other units returns
        // `None`.
        ("duration", [Text(text)]) => Value::duration(text, |_| None).ok_or_else(|| {
            Failure::of("type conversion error from 'string' to 'google.protobuf.Duration'")
        })?,
        ("jsonpatch.escapeKey", [Text(key)]) => {
            Value::text(key.replace('~', "~0").replace('/', "~1"))
        }
        ("string", [Bool(truth)]) => Value::text(truth.to_string()),
        _ => return Ok(None),
    }))
}

fn search(name: &str, text: &str, pattern: &str, limit: usize, budget: &mut Budget) -> Evaluated {
    // Count the pattern against the limit on the total size of compiled patterns.
    budget.patterns.add(pattern).map_err(Failure::of)?;
    let compiled = pattern::compiled(pattern);
    let regex = compiled.regex.as_ref().map_err(Failure::of)?;
    // The cost per byte of text grows with the pattern's length, or with its compiled size in units
    // of 4 KiB if that is larger.
    let per_byte = pattern.len().max(compiled.size >> 12).div_ceil(4);
    budget.spend((text.len() + 1).saturating_mul(per_byte))?;
    Ok(match name {
        ".find" => Value::text(regex.find(text).map_or("", |found| found.as_str())),
        ".findAll" => {
            let mut all = Vec::new();
            for found in regex.find_iter(text).take(limit) {
                // The search for each match may scan the whole rest of the text, so charge for
                // that.
                budget.spend(
                    2 * COST_UNIT + (text.len() - found.end()) * per_byte / COMPARED_BYTES_PER_TICK,
                )?;
                all.push(Value::text(found.as_str()));
            }
            Value::list(all)
        }
        _ => Value::Bool(regex.is_match(text)),
    })
}
