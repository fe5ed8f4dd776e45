//! Updates `managedFields` for a create, an update or a patch. The manager that changes a field
//! becomes its only owner. If the manager `two` changes `data.a`, the owned fields become:
//!
//! ```text
//! one: {"f:data":{"f:a":{},"f:b":{}}}  ->  one: {"f:data":{"f:b":{}}}
//!                                          two: {"f:data":{"f:a":{}}}
//! ```
//!
//! This runs for every write, so it avoids decoding the `managedFields` list. It walks the JSON
//! text through a [`Tape`], an index in which each value is a [`Node`], and copies untouched fields
//! as text. That requires the list to be *normalised*: in the form that `entries::encode` writes.
//! Any other list is first decoded and encoded again.
//!
//! Upstream: `structured-merge-diff/v6/merge/update.go` (`Update`).

use std::cmp::Ordering;
use std::ops::Range;

use caravel_codec::tape::{Node, Tape, begin_member, order, outer_join, separate};
use serde_json::Value;

use super::Writer;
use super::changes::{Change, Changes};
use super::entries::{self, MAX_UPDATE_MANAGERS, format_time};

/// The FieldsV1 marker which says that a field with children is itself owned too.
const SELF_MARKER: &str = r#"".":{}"#;

/// One manager's entry. Its strings still have their JSON escapes.
#[derive(Default)]
struct Entry<'a> {
    operation: &'a str,
    time: &'a str,
    manager: &'a str,
    api_version: &'a str,
    subresource: &'a str,
    old_fields: Option<Node<'a>>,
    /// The entry's FieldsV1 after the write, as a range of the buffer `fields` in [`rewrite`].
    new_fields: Range<usize>,
    /// Whether this is the entry of the manager that makes the write.
    is_writer: bool,
}

/// Returns the list that the client sent, in normalised form, if that list is valid and differs
/// from the stored one. `None` means that the update starts from the stored list.
pub(super) fn replacement_list(sent: Option<&[u8]>, stored: &[u8]) -> Option<String> {
    let sent = sent?;
    if sent == stored {
        return None;
    }
    let parsed = serde_json::from_slice(sent).ok()?;
    entries::decode_sent(&parsed).map(normalised_text)
}

/// Returns `list` updated for a write. `changes` is the tree of the fields that the write changed,
/// and `writer` identifies the manager that made it.
pub(super) fn update(list: &[u8], changes: &Changes, writer: &Writer<'_>) -> String {
    let try_rewrite = |text: &[u8]| rewrite(Tape::new(text)?.root(), changes, writer);
    if let Some(updated) = try_rewrite(list) {
        return updated;
    }
    try_rewrite(normalised(list).as_bytes()).unwrap_or_else(|| "[]".to_owned())
}

/// Decodes and encodes a list, which also merges the oldest updates if there are too many. A list
/// that cannot be decoded becomes `[]`.
fn normalised(list: &[u8]) -> String {
    let list = serde_json::from_slice(list).ok();
    normalised_text(entries::decode(list.as_ref()).unwrap_or_default())
}

fn normalised_text(entries: Vec<entries::Entry>) -> String {
    Value::from(entries::encode(entries)).to_string()
}

/// Updates the list as text. Returns `None` if the list must first be normalised.
///
/// 1. The writer gets a new entry, which takes over the fields of its earlier entry.
/// 2. [`write_fields`] writes each entry's new FieldsV1. Entries that own nothing are dropped.
/// 3. The entries are sorted and written out.
fn rewrite(list: Node<'_>, changes: &Changes, writer: &Writer<'_>) -> Option<String> {
    let mut entries = list
        .children()
        .map(Entry::read)
        .collect::<Option<Vec<_>>>()?;
    let old_text = list.text();
    if changes.is_empty() {
        return Some(old_text.to_owned());
    }

    let now = format_time(writer.now);
    let quoted_manager = serde_json::to_string(writer.manager).ok()?;
    let escaped_manager = &quoted_manager[1..quoted_manager.len() - 1];
    // The writer needs a new entry only if it added or modified a field, not if it only removed
    // some.
    if changes.has_written() {
        let mut writer_entry = Entry {
            operation: "Update",
            time: &now,
            manager: escaped_manager,
            api_version: writer.api_version,
            subresource: writer.subresource,
            is_writer: true,
            ..Entry::default()
        };
        let identity = writer_entry.identity();
        for earlier in entries.extract_if(.., |entry| entry.identity() == identity) {
            writer_entry.old_fields = earlier.old_fields;
        }
        entries.push(writer_entry);
    }

    let mut fields = String::with_capacity(old_text.len() + changes.encoded_size());
    entries.retain_mut(|entry| {
        let start = fields.len();
        let owns_any = write_fields(
            &mut fields,
            entry.old_fields,
            changes,
            &changes.root,
            entry.is_writer,
        );
        entry.new_fields = start..fields.len();
        owns_any
    });
    entries.sort_by(Entry::compare);

    let mut out = String::with_capacity(fields.len() + 256 * entries.len());
    out.push('[');
    for entry in &entries {
        entry.write(&fields, &mut out);
    }
    out.push(']');
    let updates = entries.iter().filter(|entry| entry.operation == "Update");
    // Merging the oldest entries is rare, and is left to the code that decodes the list.
    if updates.count() > MAX_UPDATE_MANAGERS {
        return Some(normalised(out.as_bytes()));
    }
    Some(out)
}

impl<'a> Entry<'a> {
    fn read(entry: Node<'a>) -> Option<Self> {
        let string = |name| entry.get(name).and_then(Node::string).unwrap_or("");
        let fields = entry.get("fieldsV1")?;
        let entry = Self {
            operation: string("operation"),
            time: string("time"),
            manager: string("manager"),
            api_version: string("apiVersion"),
            subresource: string("subresource"),
            old_fields: Some(fields),
            ..Self::default()
        };
        let is_normalised = matches!(entry.operation, "Apply" | "Update")
            && string("fieldsType") == "FieldsV1"
            // Normalising drops a time with a negative year.
            && !entry.time.starts_with('-')
            // The root is the object itself, which no manager owns.
            && !is_owned(fields)
            && are_fields_normalised(fields);
        is_normalised.then_some(entry)
    }

    fn identity(&self) -> [&'a str; 4] {
        [
            self.operation,
            self.manager,
            self.api_version,
            self.subresource,
        ]
    }

    fn compare(&self, other: &Self) -> Ordering {
        (self.operation, self.time)
            .cmp(&(other.operation, other.time))
            .then_with(|| order(self.manager, other.manager))
            .then_with(|| order(self.api_version, other.api_version))
            .then_with(|| order(self.subresource, other.subresource))
    }

    fn write(&self, fields: &str, out: &mut String) {
        separate(out);
        out.push('{');
        for (name, quote, value) in [
            ("apiVersion", "\"", self.api_version),
            ("fieldsType", "\"", "FieldsV1"),
            ("fieldsV1", "", &fields[self.new_fields.clone()]),
            ("manager", "\"", self.manager),
            ("operation", "\"", self.operation),
            ("subresource", "\"", self.subresource),
            ("time", "\"", self.time),
        ] {
            if !value.is_empty() {
                begin_member(out, name);
                out.extend([quote, value, quote]);
            }
        }
        out.push('}');
    }
}

/// Whether decoding and encoding this FieldsV1 would give the same text. Every key other than `.`
/// must start with a lowercase letter, so that `.` always sorts first.
fn are_fields_normalised(fields: Node<'_>) -> bool {
    fields.is_object()
        && fields.children().all(|field| match field.key().as_bytes() {
            // The marker appears only beside other keys.
            b"." => field.text() == "{}" && fields.children().nth(1).is_some(),
            [b'a'..=b'z', ..] => are_fields_normalised(field),
            _ => false,
        })
}

/// Whether a FieldsV1 node marks its field itself as owned: it is a leaf, or has the key `.`.
fn is_owned(field: Node<'_>) -> bool {
    field
        .children()
        .next()
        .is_none_or(|first| first.key() == ".")
}

/// Appends the FieldsV1 of what a manager owns within one field after the write. `owned` is what
/// the manager owned in that field before. `change` is that field's node in the tree `changes`.
/// Returns false if the manager owns nothing there any more.
fn write_fields(
    out: &mut String,
    owned: Option<Node<'_>>,
    changes: &Changes,
    change: &Change,
    is_writer: bool,
) -> bool {
    // A field that the write set belongs only to the writer. Any other field keeps its owner,
    // unless the write removed the field.
    let owns_itself = if change.is_written {
        is_writer
    } else {
        !change.is_removed && owned.is_some_and(is_owned)
    };
    out.push('{');
    let marker_start = out.len();
    if owns_itself {
        out.push_str(SELF_MARKER);
    }
    let children_start = out.len();
    let children = owned.into_iter().flat_map(Node::members);
    let children = children.filter(|(key, _)| *key != ".");
    // Visit the children that the manager owned. Only the writer can gain fields, so only the
    // writer also visits every changed child. That keeps a large change cheap with many managers.
    let written = is_writer.then(|| changes.children(change));
    for (key, (owned_child, child_change)) in outer_join(children, written.into_iter().flatten()) {
        if let Some(child_change) = child_change.or_else(|| changes.child(change, key)) {
            // The write changed this child. Write it, and undo that if nothing in it is owned.
            let member_start = out.len();
            begin_member(out, key);
            if !write_fields(out, owned_child, changes, child_change, is_writer) {
                out.truncate(member_start);
            }
        } else if let Some(untouched) = owned_child {
            untouched.copy_member(out);
        }
    }
    let owns_children = out.len() > children_start;
    if !owns_children {
        // An owned leaf is written as `{}`, without the marker.
        out.truncate(marker_start);
    }
    out.push('}');
    owns_itself || owns_children
}
