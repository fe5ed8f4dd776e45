//! Finds or removes a member of a JSON object without decoding it.
//!
//! It is meant for JSON that this program wrote, so keys are compared without unescaping them.
//! Malformed input never causes a panic: it is returned unchanged, or the result fails to parse
//! later.
//!
//! Each public function relies on `locate`, which calls `member` once for each key of the path.
//! For the path `["a", "b"]`:
//!
//! ```text
//! {"a":{"x":1,"b":[2],"y":3}}
//!                 ^^^           find
//!            ^^^^^^^^           span, which `without` removes
//! ```

use std::borrow::Cow;
use std::ops::Range;

/// The object without `metadata.managedFields`, which often makes up half of an object's size, and
/// which only field management reads.
pub fn without_managed_fields(json: &[u8]) -> Cow<'_, [u8]> {
    without(json, &["metadata", "managedFields"])
}

/// The object without the member at `path`.
pub fn without<'a>(json: &'a [u8], path: &[&str]) -> Cow<'a, [u8]> {
    match span(json, path) {
        Some(span) => [&json[..span.start], &json[span.end..]].concat().into(),
        None => json.into(),
    }
}

/// The JSON of the member at `path`.
pub fn find<'a>(json: &'a [u8], path: &[&str]) -> Option<&'a [u8]> {
    let (_, value) = locate(json, path)?;
    Some(json[value].trim_ascii_end())
}

/// Returns the offset of the `{` or `,` before the member at `path`, and the range of its value.
fn locate(json: &[u8], path: &[&str]) -> Option<(usize, Range<usize>)> {
    let (mut before, mut value) = (0, after_space(json, 0));
    for key in path {
        (before, value) = member(json, value, key.as_bytes())?;
    }
    Some((before, value..value_end(json, value)?))
}

/// The bytes to remove: the member at `path` and one adjacent comma, if there is any.
pub fn span(json: &[u8], path: &[&str]) -> Option<Range<usize>> {
    let (before, Range { end, .. }) = locate(json, path)?;
    Some(match (json.get(before)?, json.get(end)?) {
        // The member is not the first, so remove the comma before it.
        (b',', _) => before..end,
        // It is the first of several, so keep the `{` and remove the comma after the member.
        (_, b',') => before + 1..end + 1,
        // It is the only member.
        _ => before + 1..end,
    })
}

/// Finds `key` in the object at `start`. Returns the offset of the `{` or `,` before the member,
/// and the offset of its value.
fn member(json: &[u8], start: usize, key: &[u8]) -> Option<(usize, usize)> {
    // Each iteration reads one member. The first follows a `{`, and the others follow a comma.
    let (mut before, mut expected) = (start, b'{');
    while *json.get(before)? == expected {
        let name = after_space(json, before + 1);
        if *json.get(name)? != b'"' {
            return None;
        }
        let name_end = string_end(json, name)?;
        let colon = after_space(json, name_end);
        let value = after_space(json, colon + 1);
        if &json[name + 1..name_end - 1] == key {
            return Some((before, value));
        }
        (before, expected) = (after_space(json, value_end(json, value)?), b',');
    }
    None
}

fn after_space(json: &[u8], mut at: usize) -> usize {
    while json.get(at).is_some_and(u8::is_ascii_whitespace) {
        at += 1;
    }
    at
}

/// Returns the offset after the closing quote of the string that opens at `quote`.
fn string_end(json: &[u8], quote: usize) -> Option<usize> {
    let mut at = quote + 1;
    loop {
        match json.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// The offset of the `,`, `}` or `]` that follows the value at `at`.
fn value_end(json: &[u8], mut at: usize) -> Option<usize> {
    let mut depth = 0usize;
    loop {
        match json.get(at)? {
            // Jump to the closing quote, because brackets and commas in a string do not count.
            b'"' => at = string_end(json, at)? - 1,
            b',' | b'}' | b']' if depth == 0 => return Some(at),
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_at_its_own_depth() {
        let json = br#"{"z":{"kind":"no"},"kind": "Pod" ,"a":{"b":[1]}}"#;
        assert_eq!(find(json, &["kind"]), Some(&br#""Pod""#[..]));
        assert_eq!(find(json, &["a", "b"]), Some(&b"[1]"[..]));
        assert_eq!(find(json, &["b"]), None);
    }

    #[test]
    fn only_the_named_member_is_removed() {
        // Each case removes `a.b`. An empty `expected` means that the JSON is unchanged.
        for (json, expected) in [
            (r#"{"a":{"b":[1,{"c":"]"}],"d":2}}"#, r#"{"a":{"d":2}}"#),
            (r#"{"a":{"d":2,"b":"\"}"},"b":1}"#, r#"{"a":{"d":2},"b":1}"#),
            (
                r#"{"z":{"a":{"b":1}},"a":{"b":null}}"#,
                r#"{"z":{"a":{"b":1}},"a":{}}"#,
            ),
            (
                r#"{ "a" : { "x" : 1 , "b" : 2 , "y" : 3 } }"#,
                r#"{ "a" : { "x" : 1 , "y" : 3 } }"#,
            ),
            (r#"{"a":{"c":{"b":1},"d":"b"}}"#, ""),
            (r#"{"a":"{\"b\":1}"}"#, ""),
            (r#"{"a":{}}"#, ""),
            (r#"{"a":["b",1]}"#, ""),
        ] {
            let expected = if expected.is_empty() { json } else { expected };
            let cut = without(json.as_bytes(), &["a", "b"]);
            assert_eq!(String::from_utf8_lossy(&cut), expected);
            // Truncated input must not cause a panic.
            for end in 0..json.len() {
                assert!(without(&json.as_bytes()[..end], &["a", "b"]).len() <= end);
            }
        }
    }
}
