//! The stream of JSON tokens that Kubernetes types are decoded from. To add an input format, or a
//! check on the input, implement [`Source`] and not a new serde `Deserializer`. Each `Deserializer`
//! would make the compiler generate the decoding code of every type again.

use std::borrow::Cow;

use serde_json::Result;

/// A scalar, or the start of a container.
pub enum Token<'a> {
    Null,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    String(Cow<'a, str>),
    List,
    Object,
}

/// A preview of the next value, which only tells whether it is null or empty.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Peeked {
    Null,
    EmptyList,
    EmptyObject,
    Other,
}

/// One document in JSON's data model. After an error, the caller reads no further.
pub trait Source<'a> {
    fn peek(&mut self) -> Peeked;
    fn value(&mut self) -> Result<Token<'a>>;
    /// Consumes the next value with all that it contains.
    fn skip(&mut self) -> Result<()>;
    /// Reads the next key of the current object. At the object's end, it consumes the end and
    /// returns `None`.
    fn key(&mut self) -> Result<Option<Cow<'a, str>>>;
    /// Whether the current list has another item. At the list's end, it consumes the end and
    /// returns `false`.
    fn item(&mut self) -> Result<bool>;
    /// Fails if anything follows the document.
    fn end(&mut self) -> Result<()>;
}
