//! A *tape* is a flat index over compact JSON, for walking and comparing values without building a
//! tree. It has one token for each value, in document order. Each token has the index of the `next`
//! token after its descendants. These are the tokens of `{"a":[1,2],"b":3}`:
//!
//! ```text
//! index  value      next
//! 0      {...}      5
//! 1      "a":[...]  4
//! 2      1          3
//! 3      2          4
//! 4      "b":3      5
//! ```
//!
//! The parser is meant for JSON that this program wrote. It accepts some invalid JSON, but never
//! panics.

use std::cmp::Ordering;
use std::sync::LazyLock;

/// The nesting limit, the same as serde_json's.
const MAX_DEPTH: usize = 128;
/// An estimate, from which the tokens of a document are preallocated.
const BYTES_PER_TOKEN: usize = 12;
const MAX_PREALLOCATED_TOKENS: usize = 1024;

/// The values of a document, each before its children.
pub struct Tape<'a> {
    json: &'a str,
    tokens: Vec<Token>,
}

#[derive(Clone, Copy)]
struct Token {
    /// The offset of the key's opening quote, or `start` for a value without a key.
    key: u32,
    start: u32,
    end: u32,
    /// The index of the first token that is not a descendant.
    next: u32,
}

impl<'a> Tape<'a> {
    /// Indexes `json`. Returns `None` if it has white space between tokens, or is nested too
    /// deeply.
    pub fn new(json: &'a [u8]) -> Option<Self> {
        // A token stores its offsets as `u32`.
        if u32::try_from(json.len()).is_err() {
            return None;
        }
        let capacity = (json.len() / BYTES_PER_TOKEN).min(MAX_PREALLOCATED_TOKENS);
        let mut tape = Self {
            json: std::str::from_utf8(json).ok()?,
            tokens: Vec::with_capacity(capacity),
        };
        let (start, depth) = (0, 0);
        let end = tape.index_value(start, start, depth)?;
        (end == json.len()).then_some(tape)
    }

    pub fn root(&self) -> Node<'_> {
        Node {
            tape: self,
            index: 0,
        }
    }

    /// Indexes the value at the offset `start`, and returns the offset of its end. `key` is as in
    /// [`Token`].
    fn index_value(&mut self, key: usize, start: usize, depth: usize) -> Option<usize> {
        let json = self.json.as_bytes();
        let index = self.tokens.len();
        // The token must precede its descendants, so its `end` and `next` are filled in afterwards.
        self.tokens.push(Token {
            key: key as u32,
            start: start as u32,
            end: 0,
            next: 0,
        });
        let end = match json.get(start..)? {
            [b'"', ..] => string_end(json, start)?,
            [b'{', b'}', ..] | [b'[', b']', ..] => start + 2,
            [b'{', ..] if depth < MAX_DEPTH => self.index_children(start + 1, b'}', depth + 1)?,
            [b'[', ..] if depth < MAX_DEPTH => self.index_children(start + 1, b']', depth + 1)?,
            [b'-' | b'0'..=b'9', rest @ ..] => {
                let is_part =
                    |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                start + 1 + rest.iter().take_while(is_part).count()
            }
            rest if rest.starts_with(b"true") || rest.starts_with(b"null") => start + 4,
            rest if rest.starts_with(b"false") => start + 5,
            _ => return None,
        };
        self.tokens[index].end = end as u32;
        self.tokens[index].next = self.tokens.len() as u32;
        Some(end)
    }

    /// Indexes the members or items from the offset `at`, and returns the offset after the closing
    /// bracket `close`.
    fn index_children(&mut self, mut at: usize, close: u8, depth: usize) -> Option<usize> {
        let json = self.json.as_bytes();
        loop {
            let key = at;
            // In an object, skip the `"key":` before the value.
            if close == b'}' {
                let colon = string_end(json, key)?;
                if json[key] != b'"' || *json.get(colon)? != b':' {
                    return None;
                }
                at = colon + 1;
            }
            at = self.index_value(key, at, depth)?;
            match *json.get(at)? {
                b',' => at += 1,
                byte => return (byte == close).then_some(at + 1),
            }
        }
    }
}

/// Returns the offset after the closing quote of the string that opens at `quote`.
fn string_end(json: &[u8], quote: usize) -> Option<usize> {
    let mut at = quote + 1;
    loop {
        at += memchr::memchr2(b'"', b'\\', json.get(at..)?)?;
        if json[at] == b'"' {
            return Some(at + 1);
        }
        // Skip the backslash and the character that it escapes.
        at += 2;
    }
}

/// One value of a [`Tape`]. Keys and strings are returned as they are spelled, with their escapes.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    tape: &'a Tape<'a>,
    index: u32,
}

impl<'a> Node<'a> {
    /// The value `{}`.
    pub fn empty_object() -> Self {
        static EMPTY: LazyLock<Tape<'static>> =
            LazyLock::new(|| Tape::new(b"{}").expect("this is valid JSON"));
        EMPTY.root()
    }

    #[inline]
    fn token(self) -> Token {
        self.tape.tokens[self.index as usize]
    }

    /// The value's JSON.
    #[inline]
    pub fn text(self) -> &'a str {
        let Token { start, end, .. } = self.token();
        &self.tape.json[start as usize..end as usize]
    }

    /// The member's key. It is empty for the root and for the items of an array.
    #[inline]
    pub fn key(self) -> &'a str {
        let Token { key, start, .. } = self.token();
        if key == start {
            return "";
        }
        // Leave out the opening quote, and the `":` before the value.
        &self.tape.json[key as usize + 1..start as usize - 2]
    }

    /// The text between the quotes of a string.
    #[inline]
    pub fn string(self) -> Option<&'a str> {
        self.text().strip_prefix('"')?.strip_suffix('"')
    }

    #[inline]
    pub fn is_object(self) -> bool {
        self.text().starts_with('{')
    }

    #[inline]
    pub fn is_array(self) -> bool {
        self.text().starts_with('[')
    }

    #[inline]
    pub fn is_null(self) -> bool {
        self.text() == "null"
    }

    /// The members of an object, with their keys.
    #[inline]
    pub fn members(self) -> impl Iterator<Item = (&'a str, Node<'a>)> {
        self.children().map(|member| (member.key(), member))
    }

    /// The members of an object, or the items of an array.
    #[inline]
    pub fn children(self) -> impl Iterator<Item = Node<'a>> {
        let end = self.token().next;
        // The first child directly follows its parent, and a child's `next` is its next sibling.
        let child_at = move |index| (index < end).then_some(Node { index, ..self });
        let first = child_at(self.index + 1);
        std::iter::successors(first, move |child| child_at(child.token().next))
    }

    /// Finds a member by a linear search.
    pub fn get(self, key: &str) -> Option<Node<'a>> {
        self.children().find(|child| child.key() == key)
    }

    /// Appends this member, with its key, to the unfinished JSON object at the end of `out`.
    #[inline]
    pub fn copy_member(self, out: &mut String) {
        let Token { key, end, .. } = self.token();
        separate(out);
        out.push_str(&self.tape.json[key as usize..end as usize]);
    }
}

/// Appends a comma, unless an object or an array was just opened.
#[inline]
pub fn separate(out: &mut String) {
    if !matches!(out.as_bytes().last(), Some(b'{' | b'[')) {
        out.push(',');
    }
}

/// Begins a member of the unfinished JSON object at the end of `out`. The key is already escaped.
#[inline]
pub fn begin_member(out: &mut String, key: &str) {
    separate(out);
    out.push('"');
    out.push_str(key);
    out.push_str("\":");
}

/// Pairs up two sequences whose keys are sorted by [`order`].
///
/// ```text
/// left     a: 1             b: 2
/// right                     b: 3             c: 4
/// result   a: (1, None)     b: (2, 3)        c: (None, 4)
/// ```
pub fn outer_join<'a, A, B>(
    left: impl Iterator<Item = (&'a str, A)>,
    right: impl Iterator<Item = (&'a str, B)>,
) -> impl Iterator<Item = (&'a str, (Option<A>, Option<B>))> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    std::iter::from_fn(move || {
        let (key, ordering) = match (left.peek(), right.peek()) {
            (Some((a, _)), Some((b, _))) => match order(a, b) {
                Ordering::Greater => (*b, Ordering::Greater),
                ordering => (*a, ordering),
            },
            (Some((a, _)), None) => (*a, Ordering::Less),
            (None, Some((b, _))) => (*b, Ordering::Greater),
            (None, None) => return None,
        };
        // Advance the side with the smaller key, or both sides if the keys are equal.
        let a = left.next_if(|_| ordering.is_le()).map(|(_, a)| a);
        let b = right.next_if(|_| ordering.is_ge()).map(|(_, b)| b);
        Some((key, (a, b)))
    })
}

/// Compares two strings that serde_json escaped, as a `BTreeMap` would compare the originals.
pub fn order(a: &str, b: &str) -> Ordering {
    if a == b {
        return Ordering::Equal;
    }
    // Most keys differ in their first letter.
    match (a.bytes().next(), b.bytes().next()) {
        (Some(x), Some(y)) if x != y && x != b'\\' && y != b'\\' => x.cmp(&y),
        _ => unescaped(a).cmp(unescaped(b)),
    }
}

/// Yields the bytes of `text` with JSON's escapes resolved. A `\u` escape yields its code, which is
/// a single byte in serde_json's output, because it uses that escape only for control characters.
fn unescaped(text: &str) -> impl Iterator<Item = u32> {
    let mut bytes = text.bytes();
    std::iter::from_fn(move || {
        let byte = bytes.next()?;
        if byte != b'\\' {
            return Some(byte.into());
        }
        Some(match bytes.next()? {
            b'b' => u32::from(b'\x08'),
            b't' => u32::from(b'\t'),
            b'n' => u32::from(b'\n'),
            b'f' => u32::from(b'\x0c'),
            b'r' => u32::from(b'\r'),
            b'u' => bytes.by_ref().take(4).try_fold(0, |code, digit| {
                Some(code * 16 + char::from(digit).to_digit(16)?)
            })?,
            literal => literal.into(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_and_truncated_documents_are_refused() {
        let json = r#"{"a\"":[-1.5e+21,{},"]é\\"],"":null,"b":{"c":false}}"#.as_bytes();
        let tape = Tape::new(json).unwrap();
        let keys: Vec<_> = tape.root().children().map(Node::key).collect();
        assert_eq!(keys, [r#"a\""#, "", "b"]);
        let items: Vec<_> = tape
            .root()
            .get(keys[0])
            .unwrap()
            .children()
            .map(Node::text)
            .collect();
        assert_eq!(items, ["-1.5e+21", "{}", r#""]é\\""#]);
        assert!(tape.root().get("c").is_none());
        for end in 0..json.len() {
            assert!(Tape::new(&json[..end]).is_none(), "{end}");
        }
    }

    #[test]
    fn invalid_json_and_deep_nesting_are_refused() {
        let deep = "[".repeat(130) + &"]".repeat(130);
        // The first case has white space, and the fourth has a key without its opening quote.
        for json in ["[1, 2]", "[1}", "{}{}", r#"{é":1}"#, &deep] {
            assert!(Tape::new(json.as_bytes()).is_none(), "{json}");
        }
    }

    #[test]
    fn escaping_does_not_change_the_order() {
        let texts: Vec<String> = ('\0'..='é').map(|letter| format!("a{letter}b")).collect();
        for pair in texts.windows(2) {
            let [a, b] = [0, 1].map(|side| serde_json::to_string(&pair[side]).unwrap());
            assert_eq!(order(&a, &b), Ordering::Less, "{a} {b}");
        }
    }
}
