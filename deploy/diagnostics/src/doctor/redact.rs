//! Redacts anything in a support bundle that looks like a secret.
//!
//! This is a second line of defence, since Secrets, ConfigMaps and pod specs are never put into a
//! bundle.

/// The replacement for a secret.
const REDACTED: &str = "<redacted>";
/// The prefixes that mark the following value as a secret.
const SECRET_PREFIXES: &[&str] = &[
    "authorization: bearer ",
    "token=",
    "token: ",
    "--token ",
    "password=",
    "password: ",
    "secret=",
];

/// Returns `text` without private keys, join tokens, bearer tokens, and the values after prefixes
/// such as `password=`.
pub fn redact(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut in_key = false;
    for line in text.split_inclusive('\n') {
        if line.contains("-----BEGIN") && line.contains("PRIVATE KEY") {
            // A whole key may be on one line, as in a JSON string.
            in_key = !line.contains("-----END");
            out.push_str(REDACTED);
            out.push('\n');
        } else if in_key {
            in_key = !line.contains("-----END");
        } else {
            out.push_str(&redact_line(line));
        }
    }
    out
}

/// Scans the line from left to right. At each position, the first of three cases applies.
fn redact_line(line: &str) -> String {
    // ASCII lowercasing keeps every byte offset, so `at` indexes both strings.
    let lower = line.to_ascii_lowercase();
    let mut out = String::with_capacity(line.len());
    let mut at = 0;
    while at < line.len() {
        let rest = &lower[at..];
        // Case 1: a prefix starts here. Keep it and any opening quote, and replace the value:
        // `password: "a b"` becomes `password: "<redacted>"`.
        if let Some(prefix) = SECRET_PREFIXES
            .iter()
            .find(|prefix| rest.starts_with(**prefix))
        {
            let after = &line[at + prefix.len()..];
            let (quote_len, value_len) =
                quoted_value(after).unwrap_or_else(|| (0, value_length(after)));
            out.push_str(&line[at..at + prefix.len() + quote_len]);
            at += prefix.len() + quote_len;
            if value_len > 0 {
                out.push_str(REDACTED);
            }
            at += value_len;
            continue;
        }
        // Case 2: a token starts here, without a prefix. Replace all of it.
        let is_word_start = at == 0 || !line.as_bytes()[at - 1].is_ascii_alphanumeric();
        if is_word_start && let Some(length) = token_length(&line[at..]) {
            out.push_str(REDACTED);
            at += length;
            continue;
        }
        // Case 3: no secret starts here. Copy one character.
        let Some(character) = line[at..].chars().next() else {
            break;
        };
        out.push(character);
        at += character.len_utf8();
    }
    out
}

fn value_length(text: &str) -> usize {
    let ends = |character: char| character.is_whitespace() || "\"',;)]}<".contains(character);
    text.find(ends).unwrap_or(text.len())
}

/// If `text` starts with a quoted value, returns the lengths of its opening quote and of the value.
/// Inside a JSON string, the quotes are escaped.
fn quoted_value(text: &str) -> Option<(usize, usize)> {
    ["\\\"", "\"", "'"]
        .into_iter()
        .find_map(|quote| Some((quote.len(), text.strip_prefix(quote)?.find(quote)?)))
}

/// If `text` starts with what looks like a JWT (`eyJ...`) or a join token (`K10...`), returns the
/// token's length.
fn token_length(text: &str) -> Option<usize> {
    let word = || &text[..value_length(text)];
    let is_token = (text.starts_with("eyJ") && word().matches('.').count() == 2)
        || (text.starts_with("K10") && word().contains("::"));
    is_token.then(|| word().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_taken_out_and_the_rest_stays() {
        for (text, expected) in [
            (
                "nothing to hide: 1 token of gratitude\n",
                "nothing to hide: 1 token of gratitude\n",
            ),
            ("a --token K10ab::cd:ef b", "a --token <redacted> b"),
            ("joined with K10ab12::id:secret.", "joined with <redacted>"),
            (
                "Authorization: Bearer abc.def",
                "Authorization: Bearer <redacted>",
            ),
            ("\"x\":\"eyJhbGci.eyJzdWIi.c2ln\",", "\"x\":\"<redacted>\","),
            ("PASSWORD=hunter2 next", "PASSWORD=<redacted> next"),
            ("password: \"a b\" c", "password: \"<redacted>\" c"),
            (
                "token='a' secret=\\\"b\\\"",
                "token='<redacted>' secret=\\\"<redacted>\\\"",
            ),
            ("größe token=ü x", "größe token=<redacted> x"),
            (
                "a\n-----BEGIN EC PRIVATE KEY-----\nMHcC\n-----END EC PRIVATE KEY-----\nb\n",
                "a\n<redacted>\nb\n",
            ),
            (
                "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n",
                "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n",
            ),
        ] {
            assert_eq!(redact(text), expected);
        }
    }
}
