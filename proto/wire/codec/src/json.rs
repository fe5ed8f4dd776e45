//! The public functions that decode and encode Kubernetes types. Each of them only forwards to a
//! function that this crate has already compiled for the type, so that callers do not compile
//! serde's code again.
//!
//! `passes::count` lets tests count how often an operation traverses a whole object.

use serde_json::{Error, Value};

use crate::json_source::JsonSource;
use crate::passes::{self, Pass};
use crate::source::Source;

/// A type whose codec is compiled in this crate; `kinds.rs` lists these types. Callers use the
/// functions below.
pub trait Codec: Sized {
    #[doc(hidden)]
    const COMPILED: Compiled<Self>;
}

/// The compiled functions of one type.
#[doc(hidden)]
pub struct Compiled<T> {
    pub(crate) decode: fn(&mut dyn Source<'_>) -> Result<T, Error>,
    pub(crate) to_vec: fn(&T) -> Result<Vec<u8>, Error>,
    pub(crate) to_value: fn(&T) -> Result<Value, Error>,
    pub(crate) clone: fn(&T) -> T,
}

const ENCODABLE: &str = "Kubernetes types have string keys, and their times are in range";

/// Decodes JSON bytes.
pub fn from_slice<T: Codec>(json: &[u8]) -> Result<T, Error> {
    let mut source = JsonSource::new(json);
    from_source(&mut source).map_err(|error| source.locate(error))
}

/// Decodes a whole document. Unlike with [`from_slice`], an error has no line and column.
pub fn from_source<T: Codec>(source: &mut dyn Source<'_>) -> Result<T, Error> {
    passes::count(Pass::Parse);
    (T::COMPILED.decode)(source)
}

/// Decodes a `Value` by serializing it first, which costs a little time but avoids compiling a
/// second decoder.
pub fn from_value<T: Codec>(value: &Value) -> Result<T, Error> {
    from_slice(&bytes_of(value)?).map_err(without_position)
}

fn bytes_of(value: &Value) -> Result<Vec<u8>, Error> {
    passes::count(Pass::Encode);
    serde_json::to_vec(value)
}

/// Strips the position from an error, since offsets in the temporary bytes mean nothing to the
/// caller.
fn without_position(error: Error) -> Error {
    let text = error.to_string();
    let text = text
        .rsplit_once(" at line ")
        .map_or(&*text, |(text, _)| text);
    Error::io(std::io::Error::other(text))
}

/// Encodes as compact JSON. A top-level API object begins with its `apiVersion` and `kind`.
pub fn to_vec<T: Codec>(object: &T) -> Vec<u8> {
    passes::count(Pass::Encode);
    (T::COMPILED.to_vec)(object).expect(ENCODABLE)
}

/// Encodes as a value.
pub fn to_value<T: Codec>(object: &T) -> Value {
    passes::count(Pass::Tree);
    (T::COMPILED.to_value)(object).expect(ENCODABLE)
}

/// Clones an object with code that is compiled only once. A derived `clone` is inlined, so generic
/// code that called it directly would compile it again in each crate.
pub fn clone<T: Codec>(object: &T) -> T {
    passes::count(Pass::Clone);
    (T::COMPILED.clone)(object)
}
