//! Finds the URLs in a stream of HTML and replaces them. Every other byte is passed on unchanged.
//!
//! The input arrives in pieces, which may end inside a tag. [`Scanner`] holds such a tag back until
//! it is complete. In this example, `/root` is put before each URL:
//!
//! ```text
//! input            output                    held back
//! Hi <a hr         Hi                        <a hr
//! ef="/x">there    <a href="/root/x">there
//! ```
//!
//! Comments and the content of elements such as `<script>` are passed on without being searched.

use std::ops::Range;

/// The maximum length of a tag in bytes. A longer tag is passed on without being rewritten.
const TAG_MAX: usize = 8 * 1024;

/// Attributes that hold one URL.
const URL_ATTRIBUTES: &[&str] = &[
    "action",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "profile",
    "src",
    "usemap",
];
/// The end tags of elements whose content is not markup.
const RAW_TEXT_END_TAGS: &[&str] = &["</script", "</style", "</textarea", "</title"];

/// Returns the replacement for a URL, or `None` to keep it.
type Replace<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Default)]
pub(super) struct Scanner {
    /// Input that is held back, because it may be the start of a tag or of `terminator`.
    pending: Vec<u8>,
    /// Inside a comment or a raw text element, the text that ends it.
    terminator: Option<&'static str>,
}

impl Scanner {
    /// Consumes more input, and returns the output so far. An incomplete tag is held back.
    pub(super) fn push(&mut self, input: &[u8], replace: Replace<'_>) -> Vec<u8> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(input);
        let (mut rest, mut out) = (&pending[..], Vec::with_capacity(pending.len()));
        loop {
            let consumed = self.step(rest, replace, &mut out);
            if consumed == 0 {
                break;
            }
            rest = &rest[consumed..];
        }
        self.pending = rest.to_vec();
        out
    }

    /// Returns the input that is still held back at the end of the stream.
    pub(super) fn finish(self) -> Vec<u8> {
        self.pending
    }

    /// Processes the next part of `rest`, and writes the result to `out`. Returns the number of
    /// input bytes that it consumed, which is 0 if more input is needed.
    fn step(&mut self, rest: &[u8], replace: Replace<'_>, out: &mut Vec<u8>) -> usize {
        // Each arm yields the number of bytes to pass on unchanged. Only a complete start tag is
        // rewritten, and returns early.
        let unchanged = match (self.terminator, rest) {
            // Inside a comment or a raw text element, search for its end.
            (Some(end), _) => match find_ignoring_case(rest, end) {
                Some(at) => {
                    self.terminator = None;
                    at + end.len()
                }
                // Hold back the last bytes, because they may be the beginning of `end`.
                None => rest.len().saturating_sub(end.len()),
            },
            (_, [b'<', b'!', b'-', b'-', ..]) => {
                self.terminator = Some("-->");
                // Only `<!` is consumed, so that the opening dashes can be part of `-->`. `<!-->`
                // is a complete comment.
                2
            }
            // A start tag begins here.
            (_, [b'<', first, ..]) if first.is_ascii_alphabetic() => {
                match Tag::parse(&rest[..rest.len().min(TAG_MAX)]) {
                    Some(tag) => {
                        self.terminator = raw_text_end_tag(&rest[1..tag.name_end]);
                        tag.write(rest, replace, out);
                        return tag.length;
                    }
                    // The tag is too long to rewrite.
                    None if rest.len() >= TAG_MAX => TAG_MAX,
                    // The tag is still incomplete.
                    None => 0,
                }
            }
            // This may be the start of a tag or of a comment, so more input is needed.
            (_, [b'<'] | [b'<', b'!'] | [b'<', b'!', b'-']) => 0,
            // Any other `<` is passed on.
            (_, [b'<', ..]) => 1,
            // Ordinary text is passed on up to the next `<`.
            _ => rest.iter().take_while(|byte| **byte != b'<').count(),
        };
        out.extend_from_slice(&rest[..unchanged]);
        unchanged
    }
}

fn find_ignoring_case(text: &[u8], needle: &str) -> Option<usize> {
    text.windows(needle.len())
        .position(|window| window.eq_ignore_ascii_case(needle.as_bytes()))
}

/// Returns the end tag of the element `name`, if its content is raw text.
fn raw_text_end_tag(name: &[u8]) -> Option<&'static str> {
    RAW_TEXT_END_TAGS
        .iter()
        .copied()
        .find(|end_tag| name.eq_ignore_ascii_case(end_tag.trim_start_matches("</").as_bytes()))
}

/// A start tag, as offsets into its text. For `<a href="/x">`, `name_end` is 2, `urls` is
/// `[9..11]`, and `length` is 13.
struct Tag {
    name_end: usize,
    urls: Vec<Range<usize>>,
    length: usize,
}

impl Tag {
    /// Parses the start tag at the beginning of `text`. Returns `None` if the tag is incomplete.
    fn parse(text: &[u8]) -> Option<Self> {
        // Returns the offset of the first byte, at or after `from`, for which `stop` is true. Each
        // `?` on its result means that the text ends inside the tag.
        let find = |from: usize, stop: &dyn Fn(u8) -> bool| {
            Some(from + text.get(from..)?.iter().position(|byte| stop(*byte))?)
        };
        let ends_name = |byte: u8| byte.is_ascii_whitespace() || b"/>=".contains(&byte);
        let is_visible = |byte: u8| !byte.is_ascii_whitespace();
        let name_end = find(1, &ends_name)?;
        let (mut at, mut urls) = (name_end, Vec::new());
        // Each iteration reads one attribute: `name`, `name=value` or `name="value"`.
        loop {
            let start = find(at, &|byte| is_visible(byte) && byte != b'/')?;
            if text[start] == b'>' {
                return Some(Self {
                    name_end,
                    urls,
                    length: start + 1,
                });
            }
            let end = find(start + 1, &ends_name)?;
            let attribute = &text[start..end];
            at = find(end, &is_visible)?;
            if text[at] != b'=' {
                // The attribute has no value.
                continue;
            }
            at = find(at + 1, &is_visible)?;
            let value = match text[at] {
                quote @ (b'"' | b'\'') => {
                    let value_start = at + 1;
                    let closing_quote = find(value_start, &|byte| byte == quote)?;
                    at = closing_quote + 1;
                    value_start..closing_quote
                }
                _ => {
                    let value_start = at;
                    at = find(value_start, &|byte| !is_visible(byte) || byte == b'>')?;
                    value_start..at
                }
            };
            if URL_ATTRIBUTES
                .iter()
                .any(|name| attribute.eq_ignore_ascii_case(name.as_bytes()))
            {
                urls.push(value);
            }
        }
    }

    /// Copies the tag from the beginning of `text` to `out`, with its URLs replaced.
    fn write(&self, text: &[u8], replace: Replace<'_>, out: &mut Vec<u8>) {
        let mut done = 0;
        for url in &self.urls {
            if let Some(new) = str::from_utf8(&text[url.clone()]).ok().and_then(replace) {
                out.extend_from_slice(&text[done..url.start]);
                out.extend_from_slice(new.as_bytes());
                done = url.end;
            }
        }
        out.extend_from_slice(&text[done..self.length]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each case is the expected output. The input is the same text without the `@` characters.
    #[test]
    fn urls_are_replaced_however_the_input_is_split() {
        let too_long = format!("<a title='{}<a href=@/a>", "x".repeat(TAG_MAX));
        for case in [
            r#"<a href="@/a">/b</a> 1 < 2 <IMG alt='a > href=/b' SRC = @/c.png ismap><br/>"#,
            r#"<a href="relative" title="/a"><form action='@/post'><"#,
            r#"<!-- <a href="/a"> --><!--><script src="@/s.js">'<a href="/a">'</SCRIPT><link href=@/é>"#,
            r#"<a = ==href="/a" href><a href="/unfinished"#,
            &too_long,
        ] {
            for size in [1, 2, 3, 7, 100_000] {
                let (mut scanner, input) = (Scanner::default(), case.replace('@', ""));
                let replace = |url: &str| url.starts_with('/').then(|| format!("@{url}"));
                let mut out: Vec<u8> = input
                    .as_bytes()
                    .chunks(size)
                    .flat_map(|piece| scanner.push(piece, &replace))
                    .collect();
                out.extend(scanner.finish());
                assert_eq!(String::from_utf8(out).unwrap(), case);
            }
        }
    }
}
