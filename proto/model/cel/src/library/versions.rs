//! The CEL functions for semantic versions, such as `semver("1.2.3").major()`.

use semver::Version;

use crate::budget::{Budget, Failure};
use crate::value::Value;

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    _: &mut Budget,
) -> Result<Option<Value>, Failure> {
    use Value::*;
    let number = |number: u64| i64::try_from(number).map(Int).map_err(Failure::of);
    Ok(Some(match (name, arguments) {
        ("semver" | "isSemver", [Text(text), rest @ ..]) => {
            // An optional second argument requests normalization.
            let version = match rest {
                [] | [Bool(false)] => Version::parse(text),
                [Bool(true)] => Version::parse(&normalized(text)),
                _ => return Ok(None),
            };
            match name {
                "semver" => Semver(version.map_err(Failure::of)?.into()),
                _ => Bool(version.is_ok()),
            }
        }
        (".major", [Semver(parsed)]) => number(parsed.major)?,
        (".minor", [Semver(parsed)]) => number(parsed.minor)?,
        (".patch", [Semver(parsed)]) => number(parsed.patch)?,
        (".isGreaterThan", [Semver(a), Semver(b)]) => Bool(a.cmp_precedence(b).is_gt()),
        (".isLessThan", [Semver(a), Semver(b)]) => Bool(a.cmp_precedence(b).is_lt()),
        (".compareTo", [Semver(a), Semver(b)]) => Int(a.cmp_precedence(b) as i64),
        _ => return Ok(None),
    }))
}

/// Removes a `v` prefix and leading zeros, and pads to three numbers: `v01.2` becomes `1.2.0`.
fn normalized(text: &str) -> String {
    let parts = text.strip_prefix('v').unwrap_or(text).splitn(3, '.');
    let mut parts: Vec<&str> = parts.map(without_zeros).collect();
    parts.resize(3, "0");
    parts.join(".")
}

fn without_zeros(mut part: &str) -> &str {
    while let [b'0', b'0'..=b'9', ..] = part.as_bytes() {
        part = &part[1..];
    }
    part
}
