//! Prometheus' classic metric and label names. Only such names are stored, so a name can never
//! inject syntax into a query.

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

/// Replaces each invalid character with `_`, like Prometheus' default escaping: `http.requests`
/// becomes `http_requests`.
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
