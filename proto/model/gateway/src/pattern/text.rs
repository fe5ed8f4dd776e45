//! Analyses and rewrites the text of a regular expression without compiling it.

use std::fmt::Write as _;

use crate::path::leading_escape;

const SPECIAL: &[char] = &['\\', '^', '$', '.', '|', '?', '*', '+', '(', ')', '[', '{'];

pub fn is_literal(expression: &str) -> bool {
    !expression.contains(SPECIAL)
}

/// The literal prefix of every match: `/api/v` for `/api/v[0-9]`, and `/item` for `/items?`.
pub fn literal_start(expression: &str) -> &str {
    // With an alternation outside all parentheses, matches need not share a prefix.
    let mut depth = 0;
    for byte in expression.bytes() {
        match byte {
            b'(' => depth += 1,
            b')' => depth -= 1,
            b'|' if depth <= 0 => return "",
            _ => {}
        }
    }
    let (literal, rest) = expression.split_at(expression.find(SPECIAL).unwrap_or(expression.len()));
    // These quantifiers can make the last literal character optional, so drop it.
    if rest.starts_with(['?', '*', '{']) {
        literal.strip_suffix(|_| true).unwrap_or_default()
    } else {
        literal
    }
}

/// Rewrites an expression for paths in another encoding. For example, if `spell` percent-decodes,
/// `/a%20+` becomes `/a(?:\x20)+`.
///
/// `spell` returns the new bytes of each percent escape and non-ASCII character outside character
/// classes. The bytes are put in a group, so that a quantifier applies to all of them.
pub fn respelled(expression: &str, spell: fn(&str) -> Vec<u8>) -> String {
    let mut result = String::new();
    let mut rest = expression;
    let mut is_in_class = false;
    while let Some(first) = rest.chars().next() {
        let is_escape = leading_escape(rest.as_bytes()).is_some();
        // The next piece is a backslash with its character, a percent escape, or one character.
        let length = match first {
            '\\' => rest.chars().take(2).map(char::len_utf8).sum(),
            _ if is_escape => 3,
            _ => first.len_utf8(),
        };
        let (piece, after) = rest.split_at(length);
        is_in_class = first == '[' || (is_in_class && first != ']');
        if !is_in_class && (is_escape || !first.is_ascii()) {
            result.push_str("(?:");
            for byte in spell(piece) {
                _ = write!(result, "\\x{byte:02x}");
            }
            result.push(')');
        } else {
            result.push_str(piece);
        }
        rest = after;
    }
    result
}
