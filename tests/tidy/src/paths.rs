//! The paths that a Rust file names, read from its tokens. Comments, literals and `#[cfg(test)]` items do not count.

/// One path, with `{…}` groups expanded.
pub struct Named<'a> {
    pub segments: Vec<&'a str>,
    /// The name that a `use` gives it.
    pub bound_as: Option<&'a str>,
    /// In a `pub use`.
    pub exported: bool,
}

fn is_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Length of the comment or literal that `text` begins with.
fn skipped(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| {
        let at = text.get(from..).and_then(|rest| rest.find(end));
        Some(at.map_or(text.len(), |at| from + at + end.len()))
    };
    if let Some(raw) = text.strip_prefix("br").or(text.strip_prefix('r')) {
        let rest = raw.trim_start_matches('#');
        if rest.starts_with('"') {
            let end = format!("\"{}", &raw[..raw.len() - rest.len()]);
            return through(text.len() - rest.len() + 1, &end);
        }
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', _, b'\'', ..] => Some(3),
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

/// Words, `::` and single signs, test code included.
pub fn tokens(mut text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    loop {
        text = text.trim_start();
        let Some(first) = text.chars().next() else {
            return found;
        };
        if let Some(length) = skipped(text) {
            text = &text[length..];
            continue;
        }
        let length = match first {
            _ if is_word(first) => text.find(|letter| !is_word(letter)).unwrap_or(text.len()),
            _ if text.starts_with("::") => 2,
            _ => first.len_utf8(),
        };
        found.push(&text[..length]);
        text = &text[length..];
    }
}

/// What follows the item or field that `tokens` begins with.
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

/// Reads one path or `use` tree off `rest`: each path with the name that it goes by.
fn tree<'a>(rest: &mut &[&'a str], mut path: Vec<&'a str>) -> Vec<(Vec<&'a str>, &'a str)> {
    while let Some(&token) = rest.split_off_first() {
        if token == "{" {
            let mut found = Vec::new();
            while !matches!(rest, [] | ["}", ..]) {
                found.extend(tree(rest, path.clone()));
                *rest = rest.strip_prefix(&[","]).unwrap_or(rest);
            }
            rest.split_off_first();
            return found;
        }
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

/// Every path of the file, in order.
pub fn named(text: &str) -> Vec<Named<'_>> {
    let tokens = tokens(text);
    let (mut rest, mut found) = (&tokens[..], Vec::new());
    loop {
        let (binds, exported);
        (rest, binds, exported) = match rest {
            [] => return found,
            ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => {
                rest = after_item(item);
                continue;
            }
            ["pub", "use", path @ ..] | ["pub", "(", _, ")", "use", path @ ..] => {
                (path, true, true)
            }
            ["use", path @ ..] => (path, true, false),
            [word, "::", ..] if word.starts_with(is_word) => (rest, false, false),
            ["pub", "(", "in", _, after @ ..] | ["." | "::", _, after @ ..] | [_, after @ ..] => {
                rest = after;
                continue;
            }
        };
        found.extend(
            tree(&mut rest, Vec::new())
                .into_iter()
                .map(|(segments, name)| Named {
                    segments,
                    bound_as: binds.then_some(name),
                    exported,
                }),
        );
    }
}
