//! Translates a regular expression from Go's syntax, which Prometheus uses, to the syntax of the
//! crate `regex`.
//!
//! Go differs in these ways:
//!
//! - `\d`, `\s`, `\w` and `\b` consider only ASCII.
//! - `\Q...\E` quotes text.
//! - A brace that does not begin a repetition is literal.
//! - Character classes have neither nesting nor set operations.

pub(super) fn translate(mut rest: &str) -> String {
    let (mut out, mut in_class) = (String::new(), false);
    while let Some(character) = rest.chars().next() {
        let after = &rest[character.len_utf8()..];
        // The number of bytes that are copied unchanged, beginning with `character`.
        let length = match character {
            '\\' => {
                rest = translate_escape(after, &mut out);
                continue;
            }
            '[' if !in_class => {
                in_class = true;
                class_opening_length(rest)
            }
            // A POSIX class, such as `[:digit:]`.
            '[' if after.starts_with(':') && after.contains(":]") => {
                let name_end = after.find(":]").unwrap_or_default();
                "[".len() + name_end + ":]".len()
            }
            ']' => {
                in_class = false;
                1
            }
            // In `regex`, these would begin a nested class or a set operation.
            '[' | '&' | '~' if in_class => {
                out.push('\\');
                1
            }
            '{' if !begins_repetition(after) => {
                out.push('\\');
                1
            }
            _ => character.len_utf8(),
        };
        out += &rest[..length];
        rest = &rest[length..];
    }
    out
}

/// The length of the opening of the class with which `text` begins. It includes a `]` right after
/// `[` or `[^`, because that `]` is literal and does not close the class.
fn class_opening_length(text: &str) -> usize {
    let longer_openings = ["[^]", "[^", "[]"];
    let found = longer_openings
        .into_iter()
        .find(|opening| text.starts_with(*opening));
    found.unwrap_or("[").len()
}

/// Translates the escape that follows a backslash, and returns the text after it.
fn translate_escape<'a>(text: &'a str, out: &mut String) -> &'a str {
    let (name, after) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    let replacement = match name {
        "d" => "[0-9]",
        "D" => "[^0-9]",
        "s" => r"[\t\n\f\r ]",
        "S" => r"[^\t\n\f\r ]",
        "w" => "[0-9A-Za-z_]",
        "W" => "[^0-9A-Za-z_]",
        "b" => r"(?-u:\b)",
        // These are literal in Go, but `regex` would read them as word boundaries.
        "<" | ">" => name,
        "Q" => {
            let (quoted, after) = after.split_once(r"\E").unwrap_or((after, ""));
            *out += &regex::escape(quoted);
            return after;
        }
        _ => {
            // The braces of `\p{Greek}` and `\x{e9}` belong to the escape.
            let has_braces = matches!(name, "p" | "P" | "x") && after.starts_with('{');
            let length = match text.find('}') {
                Some(closing) if has_braces => closing + 1,
                _ => name.len(),
            };
            let (sequence, after) = text.split_at(length);
            out.extend(["\\", sequence]);
            return after;
        }
    };
    out.push_str(replacement);
    after
}

/// Whether `text`, which follows a brace, begins like `2}`, `2,}` or `2,5}`.
fn begins_repetition(text: &str) -> bool {
    let Some((bounds, _)) = text.split_once('}') else {
        return false;
    };
    let (min, max) = bounds.split_once(',').unwrap_or((bounds, ""));
    let mut digits = min.bytes().chain(max.bytes());
    !min.is_empty() && digits.all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_match_as_in_go() {
        for (expression, text, expected) in [
            (r"\w+", "a_1", true),
            (r"\w+", "é", false),
            (r"\W\D\S", "é٣\u{a0}", true),
            (r"[\w-.]+", "a-b.c", true),
            (r"[^\d]", "7", false),
            (r"a\bé", "aé", true),
            (r"\Qa.b\E+", "a.bb", true),
            (r"\Qa.b", "axb", false),
            ("/users/{id}", "/users/{id}", true),
            ("a{2}b{1,}c{,2}", "aabc{,2}", true),
            ("[[a]+", "[a", true),
            ("[]a&&b]+", "]a&b", true),
            ("[[:digit:]x]+", "1x", true),
            (r"\p{Greek}\x{e9}\<\\d", r"αé<\d", true),
        ] {
            let regex = regex::Regex::new(&format!("^(?:{})$", translate(expression))).unwrap();
            assert_eq!(regex.is_match(text), expected, "{expression}");
        }
    }
}
