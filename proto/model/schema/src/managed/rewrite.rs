//! Rewrites the JSON of managedFields after a write: `track::update` without trees. Untouched fields are copied as text.

use std::cmp::Ordering;
use std::ops::Range;

use caravel_codec::tape::{Node, begin_member, order, separate};

use super::Writer;
use super::changes::{Changes, members, outer_join};
use super::entries::{MAX_UPDATE_MANAGERS, seconds};
use crate::tree::TypeRef;

/// Each entry costs a pass over the changes.
const MAX_ENTRIES: usize = 32;
/// Marks a field that is owned itself, besides fields in it.
const ITSELF: &str = r#"".":{}"#;

/// One manager's entry. Its strings are escaped.
#[derive(Default)]
struct Entry<'a> {
    operation: &'a str,
    time: &'a str,
    manager: &'a str,
    api_version: &'a str,
    subresource: &'a str,
    old_fields: Option<Node<'a>>,
    /// A range of the buffer that all entries share.
    new_fields: Range<usize>,
    is_writer: bool,
}

/// See [`super::track_encoded`].
pub(super) fn update(
    old: Option<Node<'_>>,
    new: Node<'_>,
    live: Option<Node<'_>>,
    ty: TypeRef<'_>,
    writer: &Writer<'_>,
) -> Option<String> {
    let sent = new
        .get("metadata")
        .and_then(|metadata| metadata.get("managedFields"));
    let list = sent.filter(|_| writer.subresource.is_empty()).or(live);
    let mut entries = match list {
        Some(list) => read_entries(list)?,
        // An update does not begin to track an object.
        None if old.is_some() => return Some("[]".to_owned()),
        None => Vec::new(),
    };
    let list = list.map_or("", Node::text);
    let changes = Changes::between(old, new, ty, writer);
    if changes.is_empty() && live.is_some_and(|live| live.text() == list) {
        return Some(list.to_owned());
    }

    let now = seconds(writer.now);
    let quoted_manager = serde_json::to_string(writer.manager).ok()?;
    if changes.fields.iter().any(|field| field.is_written) {
        let mut own = Entry {
            operation: "Update",
            time: &now,
            manager: &quoted_manager[1..quoted_manager.len() - 1],
            api_version: writer.api_version,
            subresource: writer.subresource,
            is_writer: true,
            ..Entry::default()
        };
        let identity = own.identity();
        for earlier in entries.extract_if(.., |entry| entry.identity() == identity) {
            if own.old_fields.is_some() {
                return None;
            }
            own.old_fields = earlier.old_fields;
        }
        entries.push(own);
    }

    let mut fields = String::with_capacity(list.len() + changes.encoded_size());
    entries.retain_mut(|entry| {
        let start = fields.len();
        let owns_any = write_fields(&mut fields, entry.old_fields, &changes, 0, entry.is_writer);
        entry.new_fields = start..fields.len();
        owns_any
    });
    if entries
        .iter()
        .filter(|entry| entry.operation == "Update")
        .count()
        > MAX_UPDATE_MANAGERS
    {
        return None;
    }
    entries.sort_by(Entry::order);

    let mut out = String::with_capacity(fields.len() + 256 * entries.len());
    out.push('[');
    for entry in &entries {
        entry.write(&fields, &mut out);
    }
    out.push(']');
    Some(out)
}

fn read_entries(list: Node<'_>) -> Option<Vec<Entry<'_>>> {
    if !(1..=MAX_ENTRIES).contains(&list.children().count()) {
        return None;
    }
    list.children().map(Entry::read).collect()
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
        // A negative year is written in a form that cannot be read back, and must not be stored.
        let is_usual = matches!(entry.operation, "Apply" | "Update")
            && string("fieldsType") == "FieldsV1"
            && !entry.time.starts_with('-')
            && !is_owned(fields)
            && is_normal(fields);
        is_usual.then_some(entry)
    }

    fn identity(&self) -> [&'a str; 4] {
        [
            self.operation,
            self.manager,
            self.api_version,
            self.subresource,
        ]
    }

    fn order(&self, other: &Self) -> Ordering {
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

/// Whether decoding and encoding this FieldsV1 would give the same text, with `.` as the first key wherever it occurs.
fn is_normal(fields: Node<'_>) -> bool {
    fields.is_object()
        && fields.children().all(|field| match field.key().as_bytes() {
            b"." => field.text() == "{}" && fields.children().nth(1).is_some(),
            [b'a'..=b'z', ..] => is_normal(field),
            _ => false,
        })
}

fn is_owned(field: Node<'_>) -> bool {
    field
        .children()
        .next()
        .is_none_or(|first| first.key() == ".")
}

/// Appends what a manager owns of the field at index `at` after the changes. Returns false if that is nothing.
fn write_fields(
    out: &mut String,
    owned: Option<Node<'_>>,
    changes: &Changes,
    at: usize,
    is_writer: bool,
) -> bool {
    let change = &changes.fields[at];
    let owns_itself = if change.is_written {
        is_writer
    } else {
        !change.is_removed && owned.is_some_and(is_owned)
    };
    out.push('{');
    let start = out.len();
    if owns_itself {
        out.push_str(ITSELF);
    }
    let children_start = out.len();
    let children = members(owned).filter(|(key, _)| *key != ".");
    for (key, pair) in outer_join(children, changes.children(at)) {
        match pair {
            (Some(untouched), None) => untouched.copy_member(out),
            (owned, Some(inner)) if is_writer || owned.is_some() => {
                let before = out.len();
                begin_member(out, key);
                if !write_fields(out, owned, changes, inner, is_writer) {
                    out.truncate(before);
                }
            }
            _ => {}
        }
    }
    let owns_children = out.len() > children_start;
    if !owns_children {
        out.truncate(start);
    }
    out.push('}');
    owns_itself || owns_children
}
