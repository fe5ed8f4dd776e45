//! Finds the paths, such as `std::io::Error`, that occur in a Rust source file. Comments, literals
//! and `#[cfg(test)]` items are skipped.
//!
//! `paths_in` splits the text with `tokens`, and calls `read_tree` wherever a path starts:
//!
//! ```text
//! pub use a::{b, c::d as e};   a::b (bound as b) and a::c::d (bound as e), both exported
//! x::f(y)                      x::f
//! ```

/// One path in the source. A group such as `a::{b, c}` is expanded to one path per member.
pub struct SourcePath<'a> {
    pub segments: Vec<&'a str>,
    /// The name under which a `use` imports the path, or `None` outside a `use`.
    pub bound_as: Option<&'a str>,
    /// Whether the path is in a `pub use`.
    pub exported: bool,
}

fn is_word_character(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Returns the length of the comment or literal that `text` begins with, if it begins with one.
fn comment_or_literal_length(text: &str) -> Option<usize> {
    // The offset just after the first `end` at or after `from`, or else the length of the text.
    let offset_after = |from: usize, end: &str| {
        let at = text.get(from..).and_then(|rest| rest.find(end));
        Some(at.map_or(text.len(), |at| from + at + end.len()))
    };
    // A raw string ends with a quote and as many `#` as it began with.
    if let Some(raw) = text.strip_prefix("br").or(text.strip_prefix('r')) {
        let rest = raw.trim_start_matches('#');
        if rest.starts_with('"') {
            let end = format!("\"{}", &raw[..raw.len() - rest.len()]);
            return offset_after(text.len() - rest.len() + 1, &end);
        }
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => offset_after(2, "\n"),
        [b'/', b'*', ..] => offset_after(2, "*/"),
        // These two arms match a character literal, with and without an escape, but not a lifetime.
        [b'\'', b'\\', ..] => offset_after(3, "'"),
        [b'\'', _, b'\'', ..] => Some(3),
        // In a string, a backslash hides the byte after it.
        [b'"', rest @ ..] => {
            let mut at = 0;
            while *rest.get(at)? != b'"' {
                at += if rest[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 2)
        }
        _ => None,
    }
}

/// Splits `text` into words, `::` and single punctuation characters. Comments and literals are left
/// out, but test code is not.
pub fn tokens(mut text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    loop {
        text = text.trim_start();
        let Some(first) = text.chars().next() else {
            return found;
        };
        if let Some(length) = comment_or_literal_length(text) {
            text = &text[length..];
            continue;
        }
        let length = match first {
            _ if is_word_character(first) => text
                .find(|letter| !is_word_character(letter))
                .unwrap_or(text.len()),
            _ if text.starts_with("::") => 2,
            _ => first.len_utf8(),
        };
        found.push(&text[..length]);
        text = &text[length..];
    }
}

/// Skips the item that `tokens` begins with, and returns the remaining tokens. A comma does not end
/// the skipping, so a field is skipped together with the rest of its struct.
fn after_item<'t, 'a>(tokens: &'t [&'a str]) -> &'t [&'a str] {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        match *token {
            "{" | "(" | "[" => depth += 1,
            "}" | ")" | "]" => depth -= 1,
            _ => {}
        }
        depth <= 0 && matches!(*token, ";" | "}")
    });
    end.map_or(&[], |end| &tokens[end + 1..])
}

/// Consumes one path or `use` tree from the start of `rest`. `path` is the prefix read so far.
/// Returns each full path with its name, which is its `as` alias or else its last segment.
fn read_tree<'a>(rest: &mut &[&'a str], mut path: Vec<&'a str>) -> Vec<(Vec<&'a str>, &'a str)> {
    while let Some(&token) = rest.split_off_first() {
        // A group: read each member with the same prefix, and then consume the closing brace.
        if token == "{" {
            let mut found = Vec::new();
            while !matches!(rest, [] | ["}", ..]) {
                found.extend(read_tree(rest, path.clone()));
                *rest = rest.strip_prefix(&[","]).unwrap_or(rest);
            }
            *rest = rest.strip_prefix(&["}"]).unwrap_or(rest);
            return found;
        }
        // `self` adds no segment, so `a::{self}` is the path `a`.
        if token != "self" {
            path.push(token);
        }
        match *rest {
            ["::", after @ ..] => *rest = after,
            ["as", name, after @ ..] => {
                *rest = after;
                return vec![(path, name)];
            }
            _ => break,
        }
    }
    let name = path.last().copied().unwrap_or_default();
    vec![(path, name)]
}

/// Where a path occurs.
#[derive(PartialEq)]
enum Place {
    Use,
    PubUse,
    ExpressionOrType,
}

/// Returns every path in the source file `text`, in order.
pub fn paths_in(text: &str) -> Vec<SourcePath<'_>> {
    let tokens = tokens(text);
    let (mut rest, mut found) = (&tokens[..], Vec::new());
    loop {
        let (start, place) = match rest {
            [] => return found,
            ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => {
                rest = after_item(item);
                continue;
            }
            ["pub", "use", path @ ..] | ["pub", "(", _, ")", "use", path @ ..] => {
                (path, Place::PubUse)
            }
            ["use", path @ ..] => (path, Place::Use),
            [word, "::", ..] if word.starts_with(is_word_character) => {
                (rest, Place::ExpressionOrType)
            }
            // No path starts here. After `pub(in`, `.` or `::`, skip the next token too.
            ["pub", "(", "in", _, after @ ..] | ["." | "::", _, after @ ..] | [_, after @ ..] => {
                rest = after;
                continue;
            }
        };
        rest = start;
        for (segments, name) in read_tree(&mut rest, Vec::new()) {
            let is_imported = place != Place::ExpressionOrType;
            found.push(SourcePath {
                segments,
                bound_as: is_imported.then_some(name),
                exported: place == Place::PubUse,
            });
        }
    }
}
