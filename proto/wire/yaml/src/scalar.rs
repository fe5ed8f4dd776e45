//! The type of an unquoted scalar, by go-yaml v2's rules (`resolve.go`), which are YAML 1.1 without base 60.

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Scalar<'a> {
    Null,
    Bool(bool),
    Int(i128),
    Float(f64),
    String(&'a str),
}

/// A YAML 1.1 boolean: `true`, `yes`, `on`, `y` and their opposites.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            Some(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Some(false)
        }
        _ => None,
    }
}

pub(crate) fn resolve(text: &str) -> Scalar<'_> {
    let non_string = match text {
        "" | "~" | "null" | "Null" | "NULL" => Some(Scalar::Null),
        ".nan" | ".NaN" | ".NAN" => Some(Scalar::Float(f64::NAN)),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            Some(Scalar::Float(f64::INFINITY))
        }
        "-.inf" | "-.Inf" | "-.INF" => Some(Scalar::Float(f64::NEG_INFINITY)),
        _ if text.starts_with('.') => float(text),
        _ if text.starts_with(|c: char| c.is_ascii_digit() || c == '+' || c == '-') => {
            let digits = text.replace('_', "");
            integer(&digits).or_else(|| float(&digits))
        }
        _ => boolean(text).map(Scalar::Bool),
    };
    non_string.unwrap_or(Scalar::String(text))
}

/// Whether YAML 1.2 reads this scalar as a string although YAML 1.1 does not, such as `no`, `0123`,
/// `1_000` or `0XF`. Caravel's releases up to 0.2.0 parsed YAML 1.2, so such a scalar stays a
/// string in a field that expects a string.
pub(crate) fn is_ambiguous(text: &str) -> bool {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    match resolve(text) {
        Scalar::Bool(_) => {
            !text.eq_ignore_ascii_case("true") && !text.eq_ignore_ascii_case("false")
        }
        Scalar::Int(_) | Scalar::Float(_) => {
            text.contains(['_', 'X', 'O'])
                || digits.starts_with("0B")
                || (digits.len() > 1
                    && digits.starts_with('0')
                    && digits.bytes().all(|byte| byte.is_ascii_digit()))
        }
        Scalar::Null | Scalar::String(_) => false,
    }
}

/// Parses an integer that fits an `int64` or a `uint64`, in base 2, 8, 10 or 16.
fn integer(text: &str) -> Option<Scalar<'static>> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, unsigned),
    };
    if digits.starts_with('+') {
        return None;
    }
    let magnitude = i128::from(u64::from_str_radix(digits, radix).ok()?);
    let value = if text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    (value >= i128::from(i64::MIN)).then_some(Scalar::Int(value))
}

fn float(text: &str) -> Option<Scalar<'static>> {
    // Rust also parses `inf` and `nan`, and rounds a number that is too large to infinity. go-yaml
    // treats all of these as strings.
    let value = text.parse::<f64>().ok().filter(|value| value.is_finite());
    value.map(Scalar::Float)
}
