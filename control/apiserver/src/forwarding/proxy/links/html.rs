//! Finds the URLs in a stream of HTML and replaces them. Every other byte is passed on unchanged.

use std::ops::Range;

/// The maximum length of a tag in bytes. A longer tag is passed on without being rewritten.
const TAG_MAX: usize = 8 * 1024;

/// Attributes that hold one URL.
const URLS: &[&str] = &[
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
const RAW_TEXT: &[&str] = &["</script", "</style", "</textarea", "</title"];

/// Returns the replacement for a URL, or `None` to keep it.
type Replace<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Default)]
pub(super) struct Scanner {
    /// Input that is held back, because it may be the start of a tag or of `until`.
    pending: Vec<u8>,
    /// Inside a comment or a raw text element, the text that ends it.
    until: Option<&'static str>,
}

impl Scanner {
    /// Consumes more input, and returns the output so far. An incomplete tag is held back.
    pub(super) fn push(&mut self, input: &[u8], replace: Replace<'_>) -> Vec<u8> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(input);
        let (mut rest, mut out) = (&pending[..], Vec::with_capacity(pending.len()));
        while let used @ 1.. = self.step(rest, replace, &mut out) {
            rest = &rest[used..];
        }
        self.pending = rest.to_vec();
        out
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.pending
    }

    /// Processes the next part of `rest`, and writes the result to `out`. Returns the number of
    /// input bytes that it consumed, which is 0 if more input is needed.
    fn step(&mut self, rest: &[u8], replace: Replace<'_>, out: &mut Vec<u8>) -> usize {
        let unchanged = match (self.until, rest) {
            (Some(end), _) => match rest
                .windows(end.len())
                .position(|window| window.eq_ignore_ascii_case(end.as_bytes()))
            {
                Some(at) => {
                    self.until = None;
                    at + end.len()
                }
                None => rest.len().saturating_sub(end.len()),
            },
            (_, [b'<', b'!', b'-', b'-', ..]) => {
                self.until = Some("-->");
                // Only `<!` is consumed, so that the opening dashes can be part of `-->`. `<!-->`
                // is a complete comment.
                2
            }
            (_, [b'<', first, ..]) if first.is_ascii_alphabetic() => {
                match Tag::parse(&rest[..rest.len().min(TAG_MAX)]) {
                    Some(tag) => {
                        let name = &rest[1..tag.name_end];
                        self.until = RAW_TEXT
                            .iter()
                            .copied()
                            .find(|end| name.eq_ignore_ascii_case(&end.as_bytes()[2..]));
                        tag.write(rest, replace, out);
                        return tag.length;
                    }
                    None if rest.len() >= TAG_MAX => TAG_MAX,
                    None => 0,
                }
            }
            // Wait for more input if this may be the start of `<!--`. Otherwise pass the `<` on.
            (_, [b'<', ..]) => usize::from(!b"<!--".starts_with(rest)),
            _ => rest.iter().take_while(|byte| **byte != b'<').count(),
        };
        out.extend_from_slice(&rest[..unchanged]);
        unchanged
    }
}

/// A start tag, as offsets into its text.
struct Tag {
    name_end: usize,
    urls: Vec<Range<usize>>,
    length: usize,
}

impl Tag {
    /// Parses the start tag at the beginning of `text`. Returns `None` if the tag is incomplete.
    fn parse(text: &[u8]) -> Option<Self> {
        let find = |from: usize, stop: &dyn Fn(u8) -> bool| {
            Some(from + text.get(from..)?.iter().position(|byte| stop(*byte))?)
        };
        let ends_name = |byte: u8| byte.is_ascii_whitespace() || b"/>=".contains(&byte);
        let is_visible = |byte: u8| !byte.is_ascii_whitespace();
        let name_end = find(1, &ends_name)?;
        let (mut at, mut urls) = (name_end, Vec::new());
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
            at = find(end, &is_visible)?;
            if text[at] != b'=' {
                continue;
            }
            at = find(at + 1, &is_visible)?;
            let quoted = matches!(text[at], b'"' | b'\'');
            let value = match text[at] {
                quote if quoted => at + 1..find(at + 1, &|byte| byte == quote)?,
                _ => at..find(at, &|byte| !is_visible(byte) || byte == b'>')?,
            };
            at = value.end + usize::from(quoted);
            if URLS
                .iter()
                .any(|name| text[start..end].eq_ignore_ascii_case(name.as_bytes()))
            {
                urls.push(value);
            }
        }
    }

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
