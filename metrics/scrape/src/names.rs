//! Prometheus' classic metric and label names. Only these are kept, so a name can never be read as part of a query.

use std::borrow::Cow;

/// `[a-zA-Z_:][a-zA-Z0-9_:]*`
pub fn is_metric_name(name: &str) -> bool {
    is_name(name, true)
}

/// `[a-zA-Z_][a-zA-Z0-9_]*`
pub fn is_label_name(name: &str) -> bool {
    is_name(name, false)
}

fn is_name(name: &str, colons: bool) -> bool {
    let mut characters = name.chars().enumerate();
    !name.is_empty() && characters.all(|(at, character)| fits(at, character, colons))
}

fn fits(at: usize, character: char, colons: bool) -> bool {
    character.is_ascii_alphabetic()
        || character == '_'
        || (character == ':' && colons)
        || (character.is_ascii_digit() && at > 0)
}

/// Replaces every other character by `_`, as Prometheus' default escaping does: `http.requests` is `http_requests`.
pub(crate) fn escaped(name: &str, colons: bool) -> Cow<'_, str> {
    if is_name(name, colons) {
        return name.into();
    }
    let keep = |(at, character)| {
        if fits(at, character, colons) {
            character
        } else {
            '_'
        }
    };
    name.chars().enumerate().map(keep).collect()
}
