//! The fast path for decoding a request body. It wraps the source of JSON tokens, checks each token
//! against the schema while the body is decoded, and drops empty lists and maps.
//!
//! The fast path fails at anything that must be reported, limited or rewritten: an unknown or
//! duplicate field, a null in a list or a map, a float, or too many items. The caller then decodes
//! the body again with the slower *general decoder*, which handles every case. So this module needs
//! no error messages, and a body that it accepts causes no warnings.

use std::borrow::Cow;

use caravel_codec::source::{Peeked, Source, Token};
use caravel_schema::tree::{Shape, TypeRef};
use serde_json::{Error, Result};

use super::{footprint, lenient};

/// The maximum nesting depth. This limit and `MAX_CONTAINERS` are well below the API server's own
/// limits for a body, so the fast path never accepts a body that the API server would refuse.
const MAX_DEPTH: usize = 64;
/// The maximum number of JSON objects and lists in a body.
const MAX_CONTAINERS: usize = 10_000;

/// A [`Source`] that follows the schema while the decoder pulls tokens from it. `key` and `item`
/// set the rules for the next value, and `value` checks them. For a container `{"args":["x"]}`:
///
/// ```text
/// value() = Object   pushes the struct onto `open`
/// key()   = "args"   sets `next` to a list of strings
/// value() = List     pushes the list
/// item()  = true     sets `next` to a string
/// value() = "x"
/// item()  = false    pops the list
/// key()   = None     pops the struct, in `close_object`
/// ```
pub(crate) struct SchemaChecked<'s, 'a> {
    source: &'s mut dyn Source<'a>,
    /// The objects and lists that have begun and not yet ended, outermost first.
    open: Vec<Container>,
    /// The rules for the next value.
    next: Position,
    /// The hashes of the keys in the open maps, to detect duplicates. A collision only causes a
    /// fallback to the general decoder.
    key_hashes: Vec<u64>,
    /// The number of objects and lists so far.
    containers: usize,
    /// The number of list items so far.
    items: usize,
}

/// The rules for one value, which follow from its position in the schema.
#[derive(Clone, Copy)]
struct Position {
    ty: TypeRef<'static>,
    /// Whether the value is a field of a struct, and not an item of a list or map.
    is_field: bool,
    may_be_null: bool,
    /// Whether a field whose value is an empty list or map is dropped.
    drops_empties: bool,
}

/// A JSON object or list that is being read.
struct Container {
    position: Position,
    /// For a struct, one bit for each field that has occurred, by the field's index in the schema.
    seen_fields: u128,
    /// For a map, the index in `key_hashes` at which its keys begin.
    first_key_hash: usize,
}

impl<'s, 'a> SchemaChecked<'s, 'a> {
    pub(crate) fn new(
        source: &'s mut dyn Source<'a>,
        ty: TypeRef<'static>,
        drops_empties: bool,
    ) -> Self {
        Self {
            source,
            open: Vec::with_capacity(12),
            next: Position {
                ty,
                is_field: false,
                may_be_null: false,
                drops_empties,
            },
            key_hashes: Vec::new(),
            containers: 0,
            items: 0,
        }
    }

    /// Makes the checks that need all keys of an object: a struct's required fields, and duplicate
    /// keys in a map.
    fn close_object(&mut self) -> Result<()> {
        let closed = self.open.pop().ok_or_else(needs_general_decoder)?;
        let ty = closed.position.ty;
        if let Shape::Struct { fields, .. } = ty.shape() {
            let mut missing = fields
                .iter()
                .enumerate()
                .filter(|(index, field)| field.required && closed.seen_fields & (1 << index) == 0);
            // A missing required field is acceptable only if it can get a zero value.
            return ensure(
                !missing.any(|(_, field)| lenient::has_no_default(ty.field_type(field))),
            );
        }
        let hashes = &mut self.key_hashes[closed.first_key_hash..];
        hashes.sort_unstable();
        // A strictly ascending list has no duplicates.
        ensure(hashes.is_sorted_by(|left, right| left < right))?;
        self.key_hashes.truncate(closed.first_key_hash);
        Ok(())
    }
}

#[cold]
fn needs_general_decoder() -> Error {
    serde::de::Error::custom("the body needs the general decoder")
}

fn ensure(holds: bool) -> Result<()> {
    if holds {
        Ok(())
    } else {
        Err(needs_general_decoder())
    }
}

/// Hashes a key with FNV-1a.
fn hash(key: &str) -> u64 {
    key.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

impl<'a> Source<'a> for SchemaChecked<'_, 'a> {
    /// Reports an empty list or map as null, so that the decoder skips it and leaves its field
    /// unset.
    fn peek(&mut self) -> Peeked {
        match (self.source.peek(), self.next.ty.shape()) {
            (Peeked::EmptyList, Shape::List { .. }) | (Peeked::EmptyObject, Shape::Map { .. })
                if self.next.is_field && self.next.drops_empties =>
            {
                Peeked::Null
            }
            (peeked, _) => peeked,
        }
    }

    fn value(&mut self) -> Result<Token<'a>> {
        let token = self.source.value()?;
        match (&token, self.next.ty.shape()) {
            (Token::Object, Shape::Struct { .. } | Shape::Map { .. } | Shape::Untyped { .. })
            | (Token::List, Shape::List { .. } | Shape::Untyped { .. }) => {
                self.containers += 1;
                ensure(self.open.len() < MAX_DEPTH && self.containers <= MAX_CONTAINERS)?;
                self.open.push(Container {
                    position: self.next,
                    seen_fields: 0,
                    first_key_hash: self.key_hashes.len(),
                });
            }
            // This is a float, or an object or list where the schema has another type.
            (Token::Object | Token::List | Token::Float(_), _) => {
                return Err(needs_general_decoder());
            }
            (Token::Null, _) => ensure(self.next.may_be_null)?,
            _ => {}
        }
        Ok(token)
    }

    /// Skips only a null, or an empty list or map that `peek` reports as null. Any other value
    /// would escape the checks.
    fn skip(&mut self) -> Result<()> {
        ensure(self.next.may_be_null && self.peek() == Peeked::Null)?;
        self.source.skip()
    }

    fn key(&mut self) -> Result<Option<Cow<'a, str>>> {
        let Some(key) = self.source.key()? else {
            return self.close_object().map(|()| None);
        };
        let container = self.open.last_mut().ok_or_else(needs_general_decoder)?;
        let Position {
            ty, drops_empties, ..
        } = container.position;
        self.next = if let Shape::Struct { fields, .. } = ty.shape() {
            // A linear search is faster than a binary search here, because most names differ in
            // length and so need no comparison of bytes. No type has more than 128 fields, so the
            // index fits `seen_fields`.
            let index = fields
                .iter()
                .position(|field| *field.name == *key)
                .ok_or_else(needs_general_decoder)?;
            let is_duplicate = container.seen_fields & (1 << index) != 0;
            ensure(!is_duplicate)?;
            container.seen_fields |= 1 << index;
            let field = &fields[index];
            // An empty `managedFields` list is a request to reset the field ownership, so it must
            // not be dropped like other empty lists.
            let resets_ownership =
                &*key == "managedFields" && matches!(self.source.peek(), Peeked::EmptyList);
            ensure(!resets_ownership)?;
            let ty = ty.field_type(field);
            let is_required_scalar = field.required && matches!(ty.shape(), Shape::Scalar(_));
            Position {
                ty,
                is_field: true,
                may_be_null: !is_required_scalar,
                drops_empties,
            }
        } else {
            // The object is a map, or has no type. The general decoder drops nothing inside those.
            self.key_hashes.push(hash(&key));
            Position {
                ty: ty.child(&key).ok_or_else(needs_general_decoder)?,
                is_field: false,
                may_be_null: matches!(ty.shape(), Shape::Untyped { .. }),
                drops_empties: false,
            }
        };
        Ok(Some(key))
    }

    fn item(&mut self) -> Result<bool> {
        if !self.source.item()? {
            self.open.pop();
            return Ok(false);
        }
        self.items += 1;
        // With at most this many items, the decoded object cannot exceed the memory limit.
        ensure(self.items <= footprint::MAX_UNCHECKED_ITEMS)?;
        let list = self.open.last().ok_or_else(needs_general_decoder)?.position;
        self.next = Position {
            ty: list.ty.item(),
            is_field: false,
            may_be_null: matches!(list.ty.shape(), Shape::Untyped { .. }),
            drops_empties: list.drops_empties,
        };
        Ok(true)
    }

    fn end(&mut self) -> Result<()> {
        self.source.end()
    }
}
