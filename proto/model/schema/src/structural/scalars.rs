//! Compares and formats numbers and strings as upstream's validation does.

use serde_json::{Number, Value};

pub(super) fn length(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}

/// Whether two values are equal. Numbers are compared by value, so `1` equals `1.0`.
pub(super) fn same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a == b || a.as_f64() == b.as_f64(),
        _ => a == b,
    }
}

pub(super) fn plain_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(super) fn fits_int32(number: &Number) -> bool {
    match number.as_i64() {
        Some(number) => i32::try_from(number).is_ok(),
        None => number
            .as_f64()
            .is_some_and(|number| number >= f64::from(i32::MIN) && number <= f64::from(i32::MAX)),
    }
}

/// Whether a number counts as an integer. It must be in the range in which a float represents every
/// integer, and equal an integer within upstream's tolerance.
pub(super) fn is_whole(number: f64) -> bool {
    // This is 2^53 - 1. Beyond it, a float cannot represent every integer.
    const LARGEST: f64 = 9_007_199_254_740_991.0;
    if !number.is_finite() || number.abs() > LARGEST {
        return false;
    }
    let difference = (number - number.round()).abs();
    difference == 0.0 || difference / (number.abs() + number.round().abs()) < 1e-9
}

/// Formats a number as Go does.
pub(super) fn go_format(number: f64) -> String {
    let size = number.abs();
    if size != 0.0 && !(1e-4..1e6).contains(&size) {
        let text = format!("{number:e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        let (sign, exponent) = match exponent.strip_prefix('-') {
            Some(exponent) => ('-', exponent),
            None => ('+', exponent),
        };
        return format!("{digits}e{sign}{exponent:0>2}");
    }
    number.to_string()
}
