//! Percent-encoding of path segments, query values and the keys in header names.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::borrow::Cow;

/// Every character but the unreserved ones of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Never fails: a broken escape stays as it is, and bytes that are not UTF-8 become U+FFFD.
pub fn decode(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

/// As [`decode`], for a query's key or value, in which `+` is a space.
pub fn decode_query(text: &str) -> String {
    decode(&text.replace('+', " ")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_characters_stay() {
        let text = "a-._~/?#&=+% é";
        assert_eq!(encode(text), "a-._~%2F%3F%23%26%3D%2B%25%20%C3%A9");
        assert_eq!(decode_query(&encode(text)), text);
    }

    #[test]
    fn broken_escapes_are_kept() {
        assert_eq!(decode("%zz%+f%2+%ff%"), "%zz%+f%2+\u{fffd}%");
        assert_eq!(decode_query("a+b%2B"), "a b+");
    }
}
