//! Analyses and rewrites the text of a regular expression without compiling it.

use std::fmt::Write as _;

use crate::path::leading_escape;

const SPECIAL: &[char] = &['\\', '^', '$', '.', '|', '?', '*', '+', '(', ')', '[', '{'];

pub fn is_literal(expression: &str) -> bool {
    !expression.contains(SPECIAL)
}

/// The literal prefix of every match: `/api/v` for `/api/v[0-9]`, and `/item` for `/items?`.
pub fn literal_start(expression: &str) -> &str {
    if may_be_alternation(expression) {
        return "";
    }
    let (literal, rest) = expression.split_at(expression.find(SPECIAL).unwrap_or(expression.len()));
    // These quantifiers can make the last literal character optional, so drop it.
    if rest.starts_with(['?', '*', '{']) {
        literal.strip_suffix(|_| true).unwrap_or_default()
    } else {
        literal
    }
}

/// Whether the expression has a `|` outside all groups, so that its matches need not share a
/// prefix. A parenthesis that is escaped or in a character class does not open or close a group.
fn may_be_alternation(expression: &str) -> bool {
    let (mut open_groups, mut open_classes) = (0, 0);
    let mut rest = expression.as_bytes();
    loop {
        let skipped = match rest {
            [] => return false,
            [b'|', ..] if open_groups <= 0 => return true,
            // Even an escaped `|` counts, because an empty prefix is always safe.
            [b'\\', next, ..] if *next != b'|' => 2,
            [b'[', after @ ..] => {
                open_classes += 1;
                // A `]` at the start of a class is an ordinary character.
                match after {
                    [b']', ..] => 2,
                    [b'^', b']', ..] => 3,
                    _ => 1,
                }
            }
            [byte, ..] => {
                match (byte, open_classes) {
                    (b']', 1..) => open_classes -= 1,
                    (b'(', 0) => open_groups += 1,
                    (b')', 0) => open_groups -= 1,
                    _ => {}
                }
                1
            }
        };
        rest = &rest[skipped..];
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alternation_outside_all_groups_has_no_literal_prefix() {
        for (expression, expected) in [
            ("/a|/b", ""),
            ("/a(/|$)", "/a"),
            ("/a[0-9]+(/|$)", "/a"),
            (r"/a\\(/|$)", "/a"),
            // These parentheses are ordinary characters.
            (r"/a\(|/b", ""),
            ("/a[(]|/b", ""),
            ("/a[](]|/b", ""),
            ("/a[^](]|/b", ""),
            ("/a[[:alpha:](]|/b", ""),
            (r"/a[\](]|/b", ""),
        ] {
            assert_eq!(literal_start(expression), expected, "{expression}");
        }
    }
}
