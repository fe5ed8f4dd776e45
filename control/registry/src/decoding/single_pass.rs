//! Checks a body against the schema while it is decoded, and drops its empty lists and maps.
//!
//! It stops at anything that the general decoder would report, limit or rewrite: an unknown or duplicate field, a null in a list
//! or a map, a float, or too many items. So it has no messages of its own, and what it accepts has no warnings.

use std::borrow::Cow;

use caravel_codec::source::{Peeked, Source, Token};
use caravel_schema::tree::{Shape, TypeRef};
use serde_json::{Error, Result};

use super::{footprint, lenient};

/// This limit and the next are well below the API server's limits for a body.
const MAX_DEPTH: usize = 64;
const MAX_CONTAINERS: usize = 10_000;

pub(crate) struct SchemaChecked<'s, 'a> {
    source: &'s mut dyn Source<'a>,
    open: Vec<Container>,
    next: Position,
    /// The hashes of the keys in the open maps, to detect duplicates. A collision only causes a
    /// fallback to the general decoder.
    key_hashes: Vec<u64>,
    containers: usize,
    items: usize,
}

/// The rules for one value.
#[derive(Clone, Copy)]
struct Position {
    ty: TypeRef<'static>,
    is_field: bool,
    may_be_null: bool,
    drops_empties: bool,
}

struct Container {
    position: Position,
    seen_fields: u128,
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

    fn close_object(&mut self) -> Result<()> {
        let closed = self.open.pop().ok_or_else(unusual)?;
        let ty = closed.position.ty;
        if let Shape::Struct { fields, .. } = ty.shape() {
            let mut missing = fields
                .iter()
                .enumerate()
                .filter(|(index, field)| field.required && closed.seen_fields & (1 << index) == 0);
            return ensure(
                !missing.any(|(_, field)| lenient::has_no_default(ty.field_type(field))),
            );
        }
        let hashes = &mut self.key_hashes[closed.first_key_hash..];
        hashes.sort_unstable();
        ensure(hashes.is_sorted_by(|left, right| left < right))?;
        self.key_hashes.truncate(closed.first_key_hash);
        Ok(())
    }
}

#[cold]
fn unusual() -> Error {
    serde::de::Error::custom("the body needs the general decoder")
}

fn ensure(holds: bool) -> Result<()> {
    if holds { Ok(()) } else { Err(unusual()) }
}

/// FNV-1a.
fn hash(key: &str) -> u64 {
    key.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

impl<'a> Source<'a> for SchemaChecked<'_, 'a> {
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
            (Token::Object | Token::List | Token::Float(_), _) => return Err(unusual()),
            (Token::Null, _) => ensure(self.next.may_be_null)?,
            _ => {}
        }
        Ok(token)
    }

    fn skip(&mut self) -> Result<()> {
        ensure(self.next.may_be_null && self.peek() == Peeked::Null)?;
        self.source.skip()
    }

    fn key(&mut self) -> Result<Option<Cow<'a, str>>> {
        let Some(key) = self.source.key()? else {
            return self.close_object().map(|()| None);
        };
        let container = self.open.last_mut().ok_or_else(unusual)?;
        let Position {
            ty, drops_empties, ..
        } = container.position;
        self.next = if let Shape::Struct { fields, .. } = ty.shape() {
            // Few names have the same length, so this compares less than a binary search. No type has more than 128 fields.
            let index = fields
                .iter()
                .position(|field| *field.name == *key)
                .ok_or_else(unusual)?;
            ensure(container.seen_fields & (1 << index) == 0)?;
            container.seen_fields |= 1 << index;
            let field = &fields[index];
            ensure(&*key != "managedFields" || !matches!(self.source.peek(), Peeked::EmptyList))?;
            let ty = ty.field_type(field);
            let may_be_null = !field.required || !matches!(ty.shape(), Shape::Scalar(_));
            Position {
                ty,
                is_field: true,
                may_be_null,
                drops_empties,
            }
        } else {
            self.key_hashes.push(hash(&key));
            Position {
                ty: ty.child(&key).ok_or_else(unusual)?,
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
        ensure(self.items <= footprint::FEW_ITEMS)?;
        let list = self.open.last().ok_or_else(unusual)?.position;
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
