//! Splits nginx configuration from an Ingress's annotation into directives, with nginx's rules for
//! quotes, escapes and comments.

use std::iter::Peekable;
use std::str::Chars;

use super::{MAX_SNIPPET_BYTES, Parsed};

const MAX_DEPTH: usize = 2;
const INVALID: &str = "is not in nginx's syntax";

pub(super) struct Directive {
    /// The directive's name, then its arguments.
    pub words: Vec<String>,
    pub block: Option<Vec<Directive>>,
}

pub(super) fn parse(text: &str) -> Parsed<Vec<Directive>> {
    if text.len() > MAX_SNIPPET_BYTES {
        return Err("has more than 16 KiB");
    }
    block(&mut text.chars().peekable(), 0)
}

fn block(text: &mut Peekable<Chars<'_>>, depth: usize) -> Parsed<Vec<Directive>> {
    let mut directives = Vec::new();
    let mut words = Vec::new();
    loop {
        match text.next() {
            None if depth == 0 && words.is_empty() => return Ok(directives),
            Some('}') if depth > 0 && words.is_empty() => return Ok(directives),
            Some('{') if depth == MAX_DEPTH => return Err("has blocks that are nested too deeply"),
            Some(end @ (';' | '{')) if !words.is_empty() => directives.push(Directive {
                words: std::mem::take(&mut words),
                block: (end == '{').then(|| block(text, depth + 1)).transpose()?,
            }),
            None | Some(';' | '{' | '}') => return Err(INVALID),
            // Skip a comment, up to the end of its line.
            Some('#') => _ = text.find(|next| *next == '\n'),
            Some(space) if space.is_ascii_whitespace() => {}
            Some(quote @ ('"' | '\'')) => words.push(quoted(quote, text).ok_or(INVALID)?),
            Some(first) => words.push(bare(first, text)),
        }
    }
}

fn quoted(quote: char, text: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut word = String::new();
    while let Some(next) = text.next_if(|next| *next != quote) {
        push(&mut word, next, text);
    }
    text.next().map(|_| word)
}

/// Reads an unquoted word. A `{` ends the word, except in a variable such as `${name}`.
fn bare(first: char, text: &mut Peekable<Chars<'_>>) -> String {
    let mut word = String::new();
    push(&mut word, first, text);
    let ends = |word: &str, next: char| {
        next.is_ascii_whitespace() || next == ';' || (next == '{' && !word.ends_with('$'))
    };
    while let Some(next) = text.next_if(|next| !ends(&word, *next)) {
        push(&mut word, next, text);
    }
    word
}

/// Appends a character to `word`. A backslash is combined with the next character of `text`.
fn push(word: &mut String, character: char, text: &mut Peekable<Chars<'_>>) {
    let escaped = if character == '\\' { text.next() } else { None };
    match escaped {
        None => word.push(character),
        Some(literal @ ('"' | '\'' | '\\')) => word.push(literal),
        Some('n') => word.push('\n'),
        Some('r') => word.push('\r'),
        Some('t') => word.push('\t'),
        Some(other) => word.extend(['\\', other]),
    }
}
