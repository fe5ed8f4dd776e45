//! Computes the fields that differ between two objects. Updates and server-side applies both derive
//! field ownership from them.
//!
//! Fields are named by their keys in FieldsV1, the format of `managedFields`, such as `f:spec` or
//! `k:{"name":"web"}`. A [`Scope`] limits the comparison to the fields that the write can own.
//!
//! A [`Node`] is a JSON value, and the *members* of a JSON object are its named values.
//!
//! The order of a list's items is not a field, so two objects can differ although no field has
//! changed. Upstream: `structured-merge-diff/v6/typed/compare.go`.

use std::fmt::Write;
use std::ops::Range;

use caravel_codec::tape::{Node, Tape, order};
use serde_json::Value;

use super::scope::{Scope, ScopeCursor, TYPE_META, UNOWNED_METADATA};
use super::set::FieldSet;
use crate::equality::{Pair, Quantities, differing_members, equal};
use crate::tree::{ListKind, Shape, TypeRef};

/// The tree of changed fields. Each [`Change`] refers to ranges of shared buffers, to avoid an
/// allocation for each field.
///
/// The tree is built from the leaves up. `compare` handles one field, and recurses through
/// `compare_members` or `compare_items`. Those `add` each changed child to the stack `pending`.
/// When all children are done, `adopt_pending` moves them to `fields`. If `spec.paused` and
/// `spec.replicas` have changed:
///
/// ```text
/// after comparing      pending               fields
/// the members of spec  f:paused f:replicas
/// spec                 f:spec                f:paused f:replicas
/// the root                                   f:paused f:replicas f:spec
/// ```
#[derive(Default)]
pub(super) struct Changes {
    /// The FieldsV1 keys of all fields, escaped for JSON and concatenated.
    keys: String,
    /// All fields but the root. The children of each field are adjacent, and sorted by key.
    fields: Vec<Change>,
    /// The fields whose parent is still being compared.
    pending: Vec<Change>,
    pub root: Change,
}

/// A field that changed, or that contains a changed field.
#[derive(Default)]
pub(super) struct Change {
    /// The field's key, as a range of `Changes::keys`.
    key: Range<usize>,
    /// The field's children, as a range of `Changes::fields`.
    children: Range<usize>,
    /// Whether the field was added or modified.
    pub is_written: bool,
    pub is_removed: bool,
}

/// An item of the old list or, if `is_new`, of the new list.
struct Item<'a> {
    key: Range<usize>,
    is_new: bool,
    value: Node<'a>,
}

impl Changes {
    /// Compares two objects. If `old` is `None`, as in a create, `new` is compared with the Go zero
    /// value of its type.
    pub(super) fn between(
        old: Option<Node<'_>>,
        new: Node<'_>,
        ty: TypeRef<'_>,
        scope: Scope,
    ) -> Self {
        let mut changes = Self {
            keys: String::with_capacity(1024),
            fields: Vec::with_capacity(64),
            pending: Vec::with_capacity(24),
            root: Change::default(),
        };
        let pair = (Some(old.unwrap_or(Node::empty_object())), Some(new));
        // Skip the fields in `TYPE_META` and `UNOWNED_METADATA`, because no manager can own them.
        for (name, pair) in differing_members(pair, ty, TYPE_META) {
            let Some(cursor) = scope.root().enter(name) else {
                continue;
            };
            let key = changes.push_member_key(name);
            let ty = ty.child_or_untyped(name);
            let change = if name == "metadata" {
                // `metadata` itself never counts as written or removed. Only its members do.
                let first_child = changes.pending.len();
                changes.compare_members(pair, ty, cursor, UNOWNED_METADATA);
                changes.adopt_pending(first_child)
            } else {
                changes.compare(pair, ty, cursor)
            };
            changes.add(key, change);
        }
        changes.root = changes.adopt_pending(0);
        changes
    }

    /// Like [`Self::between`], for `Value`s. Returns `None` if either is nested too deeply.
    pub(super) fn of_values(
        old: Option<&Value>,
        new: &Value,
        ty: TypeRef<'_>,
        scope: Scope,
    ) -> Option<Self> {
        let (old, new) = (old.map_or("{}".into(), Value::to_string), new.to_string());
        let (old, new) = (Tape::new(old.as_bytes())?, Tape::new(new.as_bytes())?);
        Some(Self::between(Some(old.root()), new.root(), ty, scope))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    pub(super) fn has_written(&self) -> bool {
        self.fields.iter().any(|field| field.is_written)
    }

    /// An upper bound for the size of these fields in FieldsV1.
    pub(super) fn encoded_size(&self) -> usize {
        self.keys.len() + self.fields.len() * r#","":{".":{}}"#.len()
    }

    pub(super) fn children(&self, parent: &Change) -> impl Iterator<Item = (&str, &Change)> {
        let children = self.fields[parent.children.clone()].iter();
        children.map(|child| (self.key(&child.key), child))
    }

    pub(super) fn child(&self, parent: &Change, key: &str) -> Option<&Change> {
        let children = &self.fields[parent.children.clone()];
        let found = children.binary_search_by(|child| order(self.key(&child.key), key));
        children.get(found.ok()?)
    }

    pub(super) fn written(&self) -> FieldSet {
        self.field_set(&self.root, |change| change.is_written)
    }

    pub(super) fn removed(&self) -> FieldSet {
        self.field_set(&self.root, |change| change.is_removed)
    }

    /// Returns the set of the fields at and below `change` for which `is_member` is true.
    fn field_set(&self, change: &Change, is_member: fn(&Change) -> bool) -> FieldSet {
        let mut set = FieldSet {
            is_member: is_member(change),
            ..FieldSet::default()
        };
        for (key, child) in self.children(change) {
            // Parsing the key as a JSON string removes its escapes.
            let unescaped = serde_json::from_str(&format!("\"{key}\"")).unwrap_or_default();
            set.put(unescaped, self.field_set(child, is_member));
        }
        set
    }

    fn key(&self, range: &Range<usize>) -> &str {
        &self.keys[range.clone()]
    }

    fn push_member_key(&mut self, name: &str) -> Range<usize> {
        let start = self.keys.len();
        self.keys.extend(["f:", name]);
        start..self.keys.len()
    }

    /// Adds a field to `pending`, if the field or any of its children changed.
    fn add(&mut self, key: Range<usize>, change: Change) {
        if !change.children.is_empty() || change.is_written || change.is_removed {
            self.pending.push(Change { key, ..change });
        }
    }

    /// Returns a new field whose children are the pending fields from the index `first_child`
    /// onwards.
    fn adopt_pending(&mut self, first_child: usize) -> Change {
        let start = self.fields.len();
        self.fields.extend(self.pending.drain(first_child..));
        Change {
            children: start..self.fields.len(),
            ..Change::default()
        }
    }

    /// Compares the old and the new value of one field. `None` in `pair` means that the value is
    /// absent. `cursor` tracks the field's position in the scope, to skip children outside it.
    fn compare(&mut self, pair: Pair<'_>, ty: TypeRef<'_>, cursor: ScopeCursor) -> Change {
        let (old, new) = pair;
        let values = || old.into_iter().chain(new).filter(|value| !value.is_null());
        let first_child = self.pending.len();
        // Compare an object or a list child by child if its children can have separate owners.
        match ty.shape() {
            Shape::Struct { atomic: false, .. }
            | Shape::Map { atomic: false, .. }
            | Shape::Untyped { atomic: false }
                if values().all(Node::is_object) =>
            {
                self.compare_members(pair, ty, cursor, &[]);
            }
            Shape::List {
                kind: ListKind::Set | ListKind::Map(_),
                ..
            } if values().all(Node::is_array) => self.compare_items(pair, ty, cursor),
            // The value is owned as a whole: it is a scalar, is atomic, or does not match its type.
            _ => {
                let is_same = |new| old.is_some_and(|old| equal(old, new, ty, Quantities::AsText));
                return Change {
                    is_written: new.is_some_and(|new| !is_same(new)),
                    is_removed: new.is_none(),
                    ..Change::default()
                };
            }
        }
        let parent = self.adopt_pending(first_child);
        // A change between `null` and an empty map or list changes no child, so it counts as a
        // write of the field itself.
        let is_written = match (old, new) {
            (Some(old), Some(new)) => parent.children.is_empty() && old.is_null() != new.is_null(),
            (None, Some(_)) => true,
            (_, None) => false,
        };
        Change {
            is_written,
            is_removed: old.is_some() && new.is_none(),
            ..parent
        }
    }

    fn compare_members(
        &mut self,
        pair: Pair<'_>,
        ty: TypeRef<'_>,
        cursor: ScopeCursor,
        ignored: &'static [&'static str],
    ) {
        for (name, pair) in differing_members(pair, ty, ignored) {
            if let Some(cursor) = cursor.enter(name) {
                let key = self.push_member_key(name);
                let change = self.compare(pair, ty.child_or_untyped(name), cursor);
                self.add(key, change);
            }
        }
    }

    /// Compares two lists of the type `set` or `map`. The items of both are sorted together by key,
    /// and each group with one key is then compared as one field.
    fn compare_items(&mut self, lists: Pair<'_>, ty: TypeRef<'_>, cursor: ScopeCursor) {
        let items = self.sorted_items(lists, ty);
        let mut rest = &items[..];
        while let Some(Item { key, .. }) = rest.first() {
            let count = rest
                .iter()
                .take_while(|item| self.key(&item.key) == self.key(key))
                .count();
            let group = &rest[..count];
            rest = &rest[count..];
            let old_count = group.partition_point(|item| !item.is_new);
            let (old, new) = group.split_at(old_count);
            let change = self.compare_group(old, new, ty.item(), cursor);
            self.add(key.clone(), change);
        }
    }

    /// Returns the items of both lists, sorted by key.
    fn sorted_items<'a>(&mut self, (old, new): Pair<'a>, ty: TypeRef<'_>) -> Vec<Item<'a>> {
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
        // The sort is stable, so the old items of a key stay ahead of its new ones.
        items.sort_by(|a, b| order(self.key(&a.key), self.key(&b.key)));
        items
    }

    /// Compares the old and the new items that have one key.
    fn compare_group<'a>(
        &mut self,
        old: &[Item<'a>],
        new: &[Item<'a>],
        item_type: TypeRef<'_>,
        cursor: ScopeCursor,
    ) -> Change {
        let is_same = |(old, new): (&Item<'_>, &Item<'_>)| {
            equal(old.value, new.value, item_type, Quantities::AsText)
        };
        if old.len() == new.len() && old.iter().zip(new).all(is_same) {
            return Change::default();
        }
        // Usually each list has at most one item with this key. Duplicates cannot be told apart, so
        // they count as one field without children.
        let mut change = match (single_item(old), single_item(new)) {
            (None, None) => Change::default(),
            pair => self.compare(pair, item_type, cursor),
        };
        // If the new list has duplicates, that field was written. If only the old list had them,
        // the field was removed, and a single item that remains counts as newly added.
        let (had_duplicates, has_duplicates) = (old.len() > 1, new.len() > 1);
        if has_duplicates {
            change.is_written = true;
        } else if had_duplicates {
            change.is_removed = true;
        }
        change
    }
}

fn single_item<'a>(items: &[Item<'a>]) -> Option<Node<'a>> {
    match items {
        [item] => Some(item.value),
        _ => None,
    }
}

/// Appends the escaped FieldsV1 key of a list's item: `v:VALUE` in a set, `k:{KEY FIELDS}` in a map
/// list, or `i:INDEX` if the item has none of its key fields.
fn push_item_key(out: &mut String, item: Node<'_>, index: usize, kind: &ListKind) {
    let ListKind::Map(key_fields) = kind else {
        out.push_str("v:");
        return push_escaped(out, item.text());
    };
    let start = out.len();
    let field_after = |name: &str| {
        key_fields
            .iter()
            .filter(|field| &*field.name > name)
            .min_by_key(|field| &field.name)
    };
    // Unlike sorting, a repeated search for the next name needs no allocation.
    let alphabetical = std::iter::successors(field_after(""), |field| field_after(&field.name));
    for field in alphabetical {
        let default;
        let value = match (item.get(&field.name), &field.default) {
            (Some(value), _) => value.text(),
            (None, Some(value)) => {
                default = value.to_string();
                &default
            }
            (None, None) => continue,
        };
        let separator = if out.len() == start { "k:{" } else { "," };
        out.extend([separator, "\\\"", &field.name, "\\\":"]);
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
