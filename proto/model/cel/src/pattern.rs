//! Regular expressions in CRDs and policies: Go's syntax, matched in linear time.
//!
//! Compiled expressions are cached. The cache distinguishes *administrators*, who write CRDs and
//! admission policies, from *tenants*, who are ordinary users and supply patterns in their objects.
//! Tenants' patterns are evicted first.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, LazyLock};

use caravel_host::memory;
use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};

const MAX_TEXT_BYTES: usize = 32 << 10;
/// The size limit of a compiled expression. A CRD with a larger expression is rejected. The limit
/// is high because a class such as `\p{L}` takes about 50 KB for each repetition, and
/// `\p{L}{1,256}` is common.
const MAX_COMPILED_BYTES: usize = 16 << 20;
/// The size limit of all distinct expressions of one CRD.
const MAX_TOTAL_BYTES: usize = 64 << 20;
/// The cache size above which all tenants' expressions are evicted. If administrators' expressions
/// still fill three quarters of this size, they are evicted too.
const MAX_CACHED_BYTES: usize = 128 << 20;
/// The memory allowed for each expression's lazy DFA.
const SEARCH_MEMORY: usize = 64 << 10;

/// Compiled expressions by their text. Schemas hold only the text, so this cache's limit bounds the
/// memory of all compiled expressions.
static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Cache {
    by_text: BTreeMap<Box<str>, (Arc<Compiled>, Author)>,
    size: usize,
    /// The part of `size` that tenants added.
    tenant_size: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Author {
    /// The author of a CRD or an admission policy.
    Administrator,
    Tenant,
}

impl Cache {
    /// Adds an expression. If the cache is full, all tenants' expressions are evicted first. If
    /// that frees too little, the whole cache is cleared.
    fn insert(&mut self, text: &str, compiled: Arc<Compiled>, author: Author) {
        let size_of_entry =
            |text: &str, compiled: &Compiled| text.len() + compiled.size + SEARCH_MEMORY;
        // Tenants' expressions also have their own limit, a share of the process's memory.
        if self.size > MAX_CACHED_BYTES || self.tenant_size > memory::REGULAR_EXPRESSIONS.bytes() {
            self.tenant_size = 0;
            self.by_text
                .retain(|_, (_, author)| *author == Author::Administrator);
            self.size = self
                .by_text
                .iter()
                .map(|(text, (compiled, _))| size_of_entry(text, compiled))
                .sum();
            if self.size > MAX_CACHED_BYTES / 4 * 3 {
                *self = Cache::default();
            }
        }
        self.size += size_of_entry(text, &compiled);
        if author == Author::Tenant {
            self.tenant_size += size_of_entry(text, &compiled);
        }
        self.by_text.insert(text.into(), (compiled, author));
    }
}

/// A regular expression that is compiled on first use.
#[derive(Debug)]
pub struct Pattern(Box<str>);

/// Why a regular expression is invalid, in one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {0}")]
pub struct BadPattern(String);

/// The regular expressions of one object exceed their total size limit.
#[derive(Debug, thiserror::Error)]
#[error("regular expressions must compile to at most {} MiB together", MAX_TOTAL_BYTES >> 20)]
pub struct PatternsTooLarge;

impl Pattern {
    pub fn new(text: &str) -> Pattern {
        Pattern(text.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the text contains a match. An expression that cannot be compiled matches nothing.
    pub fn matches(&self, text: &str) -> bool {
        compiled(&self.0)
            .regex
            .as_ref()
            .is_ok_and(|regex| regex.is_match(text))
    }

    /// Checks that `text` is a valid regular expression within the size limits.
    pub fn check(text: &str) -> Result<(), BadPattern> {
        Patterns::default().add(text)
    }
}

/// Tracks the total compiled size of the regular expressions of one CRD or one object.
#[derive(Debug, Default)]
pub struct Patterns {
    seen: HashSet<Box<str>>,
    size: usize,
    is_deferred: bool,
}

impl Patterns {
    /// Returns a tracker that accepts every expression without compiling it. Each expression is
    /// then compiled when it is evaluated, and is charged to the evaluation's cost budget.
    pub(crate) fn deferred() -> Patterns {
        Patterns {
            is_deferred: true,
            ..Patterns::default()
        }
    }

    /// Compiles an expression, and adds its size to the total.
    pub fn add(&mut self, text: &str) -> Result<(), BadPattern> {
        if self.is_deferred {
            return Ok(());
        }
        self.check_total_size()
            .map_err(|error| BadPattern(error.to_string()))?;
        if text.len() > MAX_TEXT_BYTES {
            return Err(BadPattern(format!(
                "expression is longer than {MAX_TEXT_BYTES} bytes"
            )));
        }
        let expression = compiled(text);
        if self.seen.insert(text.into()) {
            self.size += expression.size;
        }
        if let Err(error) = &expression.regex {
            return Err(error.clone());
        }
        self.check_total_size()
            .map_err(|error| BadPattern(error.to_string()))
    }

    pub(crate) fn contains(&self, text: &str) -> bool {
        self.seen.contains(text)
    }

    /// Fails if the expressions so far exceed the limit for their total size.
    pub fn check_total_size(&self) -> Result<(), PatternsTooLarge> {
        if self.size > MAX_TOTAL_BYTES {
            return Err(PatternsTooLarge);
        }
        Ok(())
    }
}

pub(crate) struct Compiled {
    pub regex: Result<Regex, BadPattern>,
    /// The compiled size in bytes, rounded up.
    pub size: usize,
}

pub(crate) fn compiled(text: &str) -> Arc<Compiled> {
    cached(text, Author::Administrator)
}

pub(crate) fn compiled_for_tenant(text: &str) -> Arc<Compiled> {
    cached(text, Author::Tenant)
}

fn cached(text: &str, author: Author) -> Arc<Compiled> {
    if let Some((known, _)) = CACHE.lock().by_text.get(text) {
        return known.clone();
    }
    let fresh = Arc::new(caravel_host::blocking(|| compile(&translated(text))));
    CACHE.lock().insert(text, fresh.clone(), author);
    fresh
}

/// The `regex` crate does not report a compiled size, so try increasing limits until one fits.
fn compile(text: &str) -> Compiled {
    let mut size = 16 << 10;
    let regex = loop {
        match RegexBuilder::new(text)
            .octal(true)
            .size_limit(size)
            .dfa_size_limit(SEARCH_MEMORY.max(size))
            .build()
        {
            Ok(regex) => break Ok(regex),
            Err(regex::Error::CompiledTooBig(_)) if size < MAX_COMPILED_BYTES => size *= 4,
            Err(regex::Error::CompiledTooBig(_)) => {
                break Err("expression nests or repeats too much".to_owned());
            }
            Err(other) => {
                let message = other.to_string();
                // The error spans several lines, of which the last gives the cause.
                let last = message.lines().last().unwrap_or_default().trim();
                break Err(last.trim_start_matches("error: ").to_owned());
            }
        }
    };
    Compiled {
        regex: regex.map_err(BadPattern),
        size,
    }
}

/// Translates Go's syntax to that of the `regex` crate. In Go, a brace that starts no repetition
/// and a bracket inside a class are literals, and `\d`, `\w` and `\s` are ASCII.
fn translated(text: &str) -> Cow<'_, str> {
    if !text.contains(['{', '[', '\\']) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 8);
    let mut rest = text;
    // This is true inside a character class, such as `[a-z]`.
    let mut is_in_class = false;
    while let Some(character) = rest.chars().next() {
        let mut consumed = character.len_utf8();
        match (character, is_in_class) {
            // `\Q...\E` quotes literal text. The `regex` crate lacks that syntax.
            ('\\', false) if rest.starts_with(r"\Q") => {
                let quoted = rest[2..].split(r"\E").next().unwrap_or_default();
                out.push_str(&regex::escape(quoted));
                // The closing `\E` may be missing.
                consumed = rest.len().min(r"\Q\E".len() + quoted.len());
            }
            ('\\', _) => {
                consumed += rest[1..].chars().next().map_or(0, char::len_utf8);
                // `\p{Greek}` and `\x{10FFFF}` have braces of their own.
                if matches!(&rest[..consumed], "\\p" | "\\P" | "\\x")
                    && rest[consumed..].starts_with('{')
                {
                    consumed = rest.find('}').map_or(consumed, |end| end + 1);
                }
                out.push_str(translated_escape(&rest[..consumed]));
            }
            ('[', false) => {
                out.push('[');
                let negated = rest[1..].starts_with('^');
                if negated {
                    out.push('^');
                    consumed += 1;
                }
                // A `]` at the start of a class is a literal.
                if rest[consumed..].starts_with(']') {
                    out.push_str("\\]");
                    consumed += 1;
                }
                is_in_class = true;
            }
            // A named class, such as `[:alpha:]`, is copied unchanged.
            ('[', true) if rest.starts_with("[:") && rest.contains(":]") => {
                consumed = rest.find(":]").map_or(1, |end| end + 2);
                out.push_str(&rest[..consumed]);
            }
            // In a class, the crate reads `[` as a nested class, and `&&`, `~~` and `--` as set
            // operations. They are literals in Go, so escape them.
            ('[' | '&' | '~', true) => {
                out.push('\\');
                out.push(character);
            }
            ('-', true) if rest.starts_with("--") => out.push_str("\\-"),
            (']', true) => {
                out.push(']');
                is_in_class = false;
            }
            ('{', false) if !is_repetition(&rest[1..]) => out.push_str("\\{"),
            _ => out.push(character),
        }
        rest = &rest[consumed..];
    }
    Cow::Owned(out)
}

fn translated_escape(escape: &str) -> &str {
    match escape {
        r"\d" => "[0-9]",
        r"\D" => "[^0-9]",
        r"\w" => "[0-9A-Za-z_]",
        r"\W" => "[^0-9A-Za-z_]",
        r"\s" => r"[\t\n\f\r ]",
        r"\S" => r"[^\t\n\f\r ]",
        // The `regex` crate would read these two as word boundaries.
        r"\<" => "<",
        r"\>" => ">",
        other => other,
    }
}

/// Whether `rest` starts with the remainder of a repetition: `2}`, `2,}` or `2,5}`.
fn is_repetition(rest: &str) -> bool {
    let Some((inner, _)) = rest.split_once('}') else {
        return false;
    };
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    match inner.split_once(',') {
        Some((least, most)) => number(least) && (most.is_empty() || number(most)),
        None => number(inner),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_syntax_is_accepted() {
        for (pattern, matching, not_matching) in [
            ("^[a-z]{2,3}$", "abc", "abcd"),
            ("^{{.+}}$", "{{x}}", "{}"),
            ("^[[]x[]]$", "[x]", "x"),
            (r"^[\w-.]{1,253}$", "a-b.c", "é"),
            ("^[^]]+$", "abc", "a]"),
            ("^[[:alpha:]_&&]+$", "a_&", "1"),
            (r"^\p{Greek}+$", "αβ", "ab"),
            (r"^(\d+(\.\d+)?)\/x$", "1.5/x", "1./x"),
        ] {
            let pattern = Pattern::new(pattern);
            assert!(
                pattern.matches(matching) && !pattern.matches(not_matching),
                "{pattern:?}"
            );
        }
        assert_eq!(
            Pattern::check("[a").unwrap_err().to_string(),
            "error parsing regexp: unclosed character class"
        );
        assert!(Pattern::check("((((.{1000}){1000}){1000}){1000})").is_err());
    }

    #[test]
    fn tenant_regexes_do_not_evict_crd_regexes_from_the_cache() {
        let mut cache = Cache::default();
        cache.insert("crd", Arc::new(compile("a")), Author::Administrator);
        let large = Arc::new(Compiled {
            size: MAX_COMPILED_BYTES,
            ..compile("a")
        });
        for number in 0..100 {
            cache.insert(&number.to_string(), large.clone(), Author::Tenant);
            assert!(cache.size <= MAX_CACHED_BYTES + 2 * MAX_COMPILED_BYTES);
        }
        assert!(cache.by_text.contains_key("crd"));
    }

    #[test]
    fn pathological_expressions_stay_bounded() {
        let pattern = Pattern::new("^(a+)+$");
        assert!(!pattern.matches(&format!("{}!", "a".repeat(100_000))));
    }
}
