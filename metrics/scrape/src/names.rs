//! Validates and escapes metric and label names. Only names in Prometheus' classic syntax, which
//! needs no quotes, are stored, so a name can never inject syntax into a query.

use std::borrow::Cow;

/// `[a-zA-Z_:][a-zA-Z0-9_:]*`
pub fn is_metric_name(name: &str) -> bool {
    is_name(name, true)
}

/// `[a-zA-Z_][a-zA-Z0-9_]*`
pub fn is_label_name(name: &str) -> bool {
    is_name(name, false)
}

fn is_name(name: &str, allow_colons: bool) -> bool {
    let mut characters = name.chars().enumerate();
    !name.is_empty()
        && characters.all(|(index, character)| is_allowed_at(index, character, allow_colons))
}

fn is_allowed_at(index: usize, character: char, allow_colons: bool) -> bool {
    character.is_ascii_alphabetic()
        || character == '_'
        || (character == ':' && allow_colons)
        || (character.is_ascii_digit() && index > 0)
}

/// Replaces each invalid character with `_`, like Prometheus' default escaping: `http.requests`
/// becomes `http_requests`.
pub(crate) fn escaped(name: &str, allow_colons: bool) -> Cow<'_, str> {
    if is_name(name, allow_colons) {
        return name.into();
    }
    let keep = |(index, character)| {
        if is_allowed_at(index, character, allow_colons) {
            character
        } else {
            '_'
        }
    };
    name.chars().enumerate().map(keep).collect()
}
