//! The text or regular expression of a log search. Matching never backtracks, and the compiled
//! expression has a size limit, so the cost of matching one byte is bounded.

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

const MAX_LENGTH: usize = 1024;
const MAX_COMPILED: usize = 256 << 10;
/// The limit on Unicode character classes that must be matched case-insensitively. Each takes up to
/// 13 ms to compile, and `MAX_COMPILED` does not limit that time.
const MAX_FOLDED_CLASSES: usize = 16;

/// The empty pattern matches every line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pattern {
    pub text: String,
    pub is_regex: bool,
    pub ignore_case: bool,
}

/// Matches the visible text of a line, which is the line without terminal escape sequences.
pub struct Matcher {
    regex: Regex,
    /// Whether the pattern may be looking for an escape sequence, such as `[31m`. If so, the raw
    /// line is tried too.
    tries_raw: bool,
}

/// Why a pattern is refused. Each message is shown after the name of the query parameter.
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    #[error("must be no more than {MAX_LENGTH} bytes")]
    TooLong,
    #[error("is too complex: it ignores case in more than {MAX_FOLDED_CLASSES} Unicode classes")]
    TooManyClasses,
    #[error("is too complex: use fewer or shorter repetitions")]
    TooLarge(#[source] regex::Error),
    #[error("is not a regular expression: {}", last_line(.0))]
    Syntax(regex::Error),
}

/// Returns the last line of the error's message. The earlier lines only repeat the pattern.
fn last_line(error: &regex::Error) -> String {
    let message = error.to_string();
    let line = message.lines().last().unwrap_or_default();
    line.trim_start_matches("error: ").to_owned()
}

impl Pattern {
    /// Compiling can take a fraction of a second, so do not call this on an async worker.
    pub fn compile(&self) -> Result<Matcher, PatternError> {
        if self.text.len() > MAX_LENGTH {
            return Err(PatternError::TooLong);
        }
        let source = if self.is_regex {
            self.text.clone()
        } else {
            regex::escape(&self.text)
        };
        let flags = if self.ignore_case { "(?i)" } else { "" };
        // Count the large Unicode classes that must ignore case, including `\w` and `[^...]`.
        let folded = caravel_cel::folded_classes(&format!("{flags}{source}"), &[r"\w", "[^"]);
        if self.is_regex && folded > MAX_FOLDED_CLASSES {
            return Err(PatternError::TooManyClasses);
        }
        let build = |unicode: bool| {
            RegexBuilder::new(&source)
                .unicode(unicode)
                .case_insensitive(self.ignore_case)
                .size_limit(MAX_COMPILED)
                .build()
        };
        let escape_hints = ["\x1b", r"\x", r"\u", r"\["];
        let tries_raw = escape_hints.iter().any(|hint| source.contains(hint));
        let matcher = |regex| Matcher { regex, tries_raw };
        match build(true) {
            Ok(regex) => Ok(matcher(regex)),
            // One Unicode `\w` takes a fifth of the size limit, so even `\w{32}` is too big. Try
            // again with ASCII-only classes. In Go, `\w` is always ASCII-only.
            Err(regex::Error::CompiledTooBig(_)) => {
                build(false).map(matcher).map_err(PatternError::TooLarge)
            }
            Err(error) => Err(PatternError::Syntax(error)),
        }
    }
}

impl Matcher {
    #[must_use]
    pub fn matches(&self, line: &[u8]) -> bool {
        let visible = crate::escapes::visible(line);
        self.regex.is_match(&visible)
            || (self.tries_raw && visible.len() < line.len() && self.regex.is_match(line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile(text: &str, is_regex: bool, ignore_case: bool) -> Result<Matcher, PatternError> {
        let text = text.to_owned();
        Pattern {
            text,
            is_regex,
            ignore_case,
        }
        .compile()
    }

    #[test]
    fn text_and_regular_expressions() {
        let hash = "a1".repeat(16);
        for (pattern, is_regex, ignore_case, line, expected) in [
            ("", false, false, &b"\xff"[..], true),
            ("a.c", false, false, b"abc", false),
            ("a.c", true, false, b"\xff abc", true),
            ("\u{c9}RROR", false, true, "an \u{e9}rror".as_bytes(), true),
            ("ERROR", false, false, b"error", false),
            // Escape sequences in the line are skipped.
            ("E t", false, false, b"\x1b[1;31mE\x1b[m\x1b[K t", true),
            ("^E$", true, false, b"\x1b[38:5:9mE\x1b[0m", true),
            ("a b", false, false, b"a \x1b]8;;\xff\x1b\\b", true),
            ("31", false, false, b"\x1b[31mE", false),
            // A pattern that looks like an escape sequence is also tried on the raw line.
            ("[31m", false, false, b"\x1b[31mE", true),
            (r"\x1b", true, false, b"\x1b[31mE", true),
            // This one fits the size limit only with ASCII classes.
            (r"^\w{32}$", true, false, hash.as_bytes(), true),
        ] {
            let matcher = compile(pattern, is_regex, ignore_case).unwrap();
            assert_eq!(matcher.matches(line), expected, "{pattern}");
        }
    }

    #[test]
    fn overlong_or_too_complex_log_search_regexes_are_rejected() {
        for (pattern, expected) in [
            ("a".repeat(1025).as_str(), "no more than 1024 bytes"),
            ("((a?){100}){100}", "too complex"),
            (r"\pL{500}", "too complex"),
            (&format!("(?i){}", r"[\Wa]".repeat(17)), "ignores case"),
            ("(a", "is not a regular expression: unclosed group"),
            (r"(a)\1", "backreferences are not supported"),
        ] {
            let error = compile(pattern, true, false).err().unwrap().to_string();
            assert!(error.contains(expected), "{pattern}: {error}");
        }
    }
}
