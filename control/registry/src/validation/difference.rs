//! Formats the fields in which two objects differ, for a validation error.

use serde_json::Value;

const MAX_DIFF_LINES: usize = 20;

/// Returns a diff with a `-` line for each old value and a `+` line for each new one.
pub fn difference(path: &str, old: &Value, new: &Value) -> String {
    let mut lines = Vec::new();
    compare(path, old, new, &mut lines);
    lines.truncate(MAX_DIFF_LINES);
    lines.join("\n")
}

fn compare(path: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    match (old, new) {
        _ if lines.len() >= MAX_DIFF_LINES || old == new => {}
        (Value::Object(a), Value::Object(b)) => {
            let mut names: Vec<&String> = a.keys().chain(b.keys()).collect();
            names.sort();
            names.dedup();
            for name in names {
                compare(
                    &format!("{path}.{}", caravel_api::field::abbreviated(name)),
                    a.get(name).unwrap_or(&Value::Null),
                    b.get(name).unwrap_or(&Value::Null),
                    lines,
                );
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (index, (a, b)) in a.iter().zip(b).enumerate() {
                compare(&format!("{path}[{index}]"), a, b, lines);
            }
        }
        _ => {
            if !old.is_null() {
                lines.push(format!("- {path}: {old}"));
            }
            if !new.is_null() {
                lines.push(format!("+ {path}: {new}"));
            }
        }
    }
}
