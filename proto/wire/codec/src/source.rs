//! The stream of JSON tokens that Kubernetes types are decoded from. To add an input format or a
//! check, implement [`Source`]. A new serde deserializer would compile the decoder of every type
//! again.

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

/// One document in JSON's data model. It is not read any further after an error.
pub trait Source<'a> {
    fn peek(&mut self) -> Peeked;
    fn value(&mut self) -> Result<Token<'a>>;
    /// Consumes the next value with all that it contains.
    fn skip(&mut self) -> Result<()>;
    /// The next key of the open object. `None` closes the object.
    fn key(&mut self) -> Result<Option<Cow<'a, str>>>;
    /// Whether the open list has another item. `false` closes the list.
    fn item(&mut self) -> Result<bool>;
    /// Fails if anything follows the document.
    fn end(&mut self) -> Result<()>;
}
