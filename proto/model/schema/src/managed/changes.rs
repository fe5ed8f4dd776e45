//! The fields that differ between two encoded objects: `track::difference` without trees. Values with equal text are skipped.
//!
//! The members of every object must be sorted by key, as the codec writes them, except for a top-level `apiVersion` and `kind`.

use std::cmp::Ordering;
use std::fmt::Write;
use std::ops::Range;

use caravel_codec::tape::{Node, order};

use super::Writer;
use super::track::{ALWAYS_THERE, SERVERS_OWN, is_reset};
use super::walk::child;
use crate::tree::{ListKind, Shape, TypeRef};

/// A tree of fields in one vector: each before its children, which are sorted by key. The object itself has index 0.
pub(super) struct Changes {
    /// The FieldsV1 keys, escaped for JSON.
    keys: String,
    pub fields: Vec<Change>,
}

/// A field that changed, or that leads to one.
#[derive(Default)]
pub(super) struct Change {
    key: Range<usize>,
    descendants: usize,
    /// Added or modified.
    pub is_written: bool,
    pub is_removed: bool,
}

/// The old and the new value of a field.
type Pair<'a> = (Option<Node<'a>>, Option<Node<'a>>);

struct Item<'a> {
    key: Range<usize>,
    is_new: bool,
    value: Node<'a>,
}

impl Changes {
    pub(super) fn between(
        old: Option<Node<'_>>,
        new: Node<'_>,
        ty: TypeRef<'_>,
        writer: &Writer<'_>,
    ) -> Self {
        let mut changes = Self {
            keys: String::with_capacity(1024),
            fields: Vec::with_capacity(64),
        };
        changes.open(0..0);
        let is_owned =
            |name: &str| name != "apiVersion" && name != "kind" && !is_reset(name, writer);
        for (name, pair) in differing_members((old, Some(new)), is_owned) {
            let below = child(ty, name);
            let at = changes.open_member(name);
            if name == "metadata" {
                changes.compare_members(pair, below, SERVERS_OWN);
            } else {
                changes.compare(at, pair, below);
            }
            if changes.close(at) && old.is_none() {
                changes.disown_structs(at, name, below);
            }
        }
        changes.fields[0].descendants = changes.fields.len() - 1;
        changes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fields.len() == 1
    }

    /// An upper bound for the size of these fields in FieldsV1.
    pub(super) fn encoded_size(&self) -> usize {
        self.keys.len() + self.fields.len() * r#","":{".":{}}"#.len()
    }

    /// The key and the index of each child.
    pub(super) fn children(&self, at: usize) -> impl Iterator<Item = (&str, usize)> {
        let end = self.after(at);
        let inside = move |index| (index < end).then_some(index);
        std::iter::successors(inside(at + 1), move |index| inside(self.after(*index)))
            .map(|index| (self.key(&self.fields[index].key), index))
    }

    fn key(&self, range: &Range<usize>) -> &str {
        &self.keys[range.clone()]
    }

    fn after(&self, at: usize) -> usize {
        at + 1 + self.fields[at].descendants
    }

    fn open(&mut self, key: Range<usize>) -> usize {
        self.fields.push(Change {
            key,
            ..Change::default()
        });
        self.fields.len() - 1
    }

    fn open_member(&mut self, name: &str) -> usize {
        let start = self.keys.len();
        self.keys.extend(["f:", name]);
        self.open(start..self.keys.len())
    }

    /// Keeps the field, and returns true, if anything in it changed.
    fn close(&mut self, at: usize) -> bool {
        let descendants = self.fields.len() - at - 1;
        let field = &mut self.fields[at];
        field.descendants = descendants;
        let has_changed = descendants > 0 || field.is_written || field.is_removed;
        if !has_changed {
            self.fields.pop();
        }
        has_changed
    }

    /// Records the changes between two values whose texts differ.
    fn compare(&mut self, at: usize, pair: Pair<'_>, ty: TypeRef<'_>) {
        let (old, new) = pair;
        self.fields[at].is_written = old.is_none();
        self.fields[at].is_removed = new.is_none();
        match ty.shape() {
            Shape::Struct { atomic: false, .. }
            | Shape::Map { atomic: false, .. }
            | Shape::Untyped { atomic: false }
                if old.into_iter().chain(new).all(Node::is_object) =>
            {
                self.compare_members(pair, ty, &[]);
            }
            Shape::List {
                kind: ListKind::Set | ListKind::Map(_),
                ..
            } if old.into_iter().chain(new).all(Node::is_array) => {
                self.compare_items(pair, ty);
            }
            _ => self.fields[at].is_written = new.is_some(),
        }
    }

    fn compare_members(&mut self, pair: Pair<'_>, ty: TypeRef<'_>, ignored: &[&str]) {
        for (name, pair) in differing_members(pair, |name| !ignored.contains(&name)) {
            let at = self.open_member(name);
            self.compare(at, pair, child(ty, name));
            self.close(at);
        }
    }

    fn compare_items(&mut self, (old, new): Pair<'_>, ty: TypeRef<'_>) {
        let mut items = Vec::new();
        for (is_new, list) in [(false, old), (true, new)] {
            for (index, value) in list.into_iter().flat_map(Node::children).enumerate() {
                let start = self.keys.len();
                push_item_key(&mut self.keys, value, index, ty.list_kind());
                items.push(Item {
                    key: start..self.keys.len(),
                    is_new,
                    value,
                });
            }
        }
        items.sort_by(|a, b| order(self.key(&a.key), self.key(&b.key)));
        let mut rest = &items[..];
        while let Some(Item { key, .. }) = rest.first() {
            let count = rest
                .iter()
                .take_while(|item| self.key(&item.key) == self.key(key))
                .count();
            let group = &rest[..count];
            rest = &rest[count..];
            let (old, new) = group.split_at(group.partition_point(|item| !item.is_new));
            if old
                .iter()
                .map(|item| item.value.text())
                .eq(new.iter().map(|item| item.value.text()))
            {
                continue;
            }
            // Items that share a key cannot be told apart: they are one field, without fields below it.
            let at = self.open(key.clone());
            if old.len() == 1 || new.len() == 1 {
                self.compare(at, (only(old), only(new)), ty.item());
            }
            self.fields[at].is_removed |= old.len() > 1;
            self.fields[at].is_written |= new.len() > 1;
            self.close(at);
        }
    }

    /// A create does not own the structs that every Go object has, nor their required lists, but only their content.
    fn disown_structs(&mut self, at: usize, name: &str, ty: TypeRef<'_>) {
        let is_struct = matches!(ty.shape(), Shape::Struct { .. });
        if !is_struct || !ALWAYS_THERE.contains(&name) || self.fields[at].descendants == 0 {
            return;
        }
        self.fields[at].is_written = false;
        let mut inner = at + 1;
        while inner < self.after(at) {
            if self.fields[inner].descendants > 0
                && let Some(field) = ty.field(&self.key(&self.fields[inner].key)["f:".len()..])
            {
                let below = ty.field_type(field);
                if field.required && matches!(below.shape(), Shape::List { .. }) {
                    self.fields[inner].is_written = false;
                }
                self.disown_structs(inner, &field.name, below);
            }
            inner = self.after(inner);
        }
    }
}

fn only<'a>(items: &[Item<'a>]) -> Option<Node<'a>> {
    match items {
        [item] => Some(item.value),
        _ => None,
    }
}

/// The members of an object, if there is one, with their keys.
pub(super) fn members(object: Option<Node<'_>>) -> impl Iterator<Item = (&str, Node<'_>)> {
    object
        .into_iter()
        .flat_map(Node::children)
        .map(|member| (member.key(), member))
}

fn differing_members(
    (old, new): Pair<'_>,
    is_wanted: impl Fn(&str) -> bool + Copy,
) -> impl Iterator<Item = (&str, Pair<'_>)> {
    let [old, new] = [old, new].map(|side| members(side).filter(move |(name, _)| is_wanted(name)));
    outer_join(old, new).filter(|(_, (old, new))| old.map(Node::text) != new.map(Node::text))
}

/// Pairs up two sequences that are sorted by their escaped keys.
pub(super) fn outer_join<'a, A, B>(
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
        let a = left.next_if(|_| ordering.is_le()).map(|(_, a)| a);
        let b = right.next_if(|_| ordering.is_ge()).map(|(_, b)| b);
        Some((key, (a, b)))
    })
}

/// Appends the escaped FieldsV1 key of a list's item.
fn push_item_key(out: &mut String, item: Node<'_>, index: usize, kind: &ListKind) {
    let ListKind::Map(keys) = kind else {
        out.push_str("v:");
        return push_escaped(out, item.text());
    };
    let start = out.len();
    let after = |name: &str| {
        keys.iter()
            .filter(|key| &*key.name > name)
            .min_by_key(|key| &key.name)
    };
    for key in std::iter::successors(after(""), |key| after(&key.name)) {
        let default;
        let value = match (item.get(&key.name), &key.default) {
            (Some(value), _) => value.text(),
            (None, Some(value)) => {
                default = value.to_string();
                &default
            }
            (None, None) => continue,
        };
        let separator = if out.len() == start { "k:{" } else { "," };
        out.extend([separator, "\\\"", &key.name, "\\\":"]);
        push_escaped(out, value);
    }
    if out.len() == start {
        _ = write!(out, "i:{index}");
    } else {
        out.push('}');
    }
}

/// Compact JSON has no control characters, so only quotes and backslashes need an escape.
fn push_escaped(out: &mut String, json: &str) {
    for letter in json.chars() {
        if matches!(letter, '"' | '\\') {
            out.push('\\');
        }
        out.push(letter);
    }
}
