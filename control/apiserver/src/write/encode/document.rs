//! Assembles stored JSON from an object's top-level members and its managedFields. A *member* is a
//! key with its value, and a `Node` points to one in existing JSON text.
//!
//! Kubernetes' Go types write some keys even when they are unset, such as
//! `"creationTimestamp":null`. A document that has all those keys is *complete*, and can be served
//! unchanged (`docs/adr/037-*`). The first key shows which form a stored document has:
//!
//! ```text
//! complete     {"kind":"Role","apiVersion":"...","metadata":{...},"rules":null}
//! incomplete   {"apiVersion":"...","kind":"Role","metadata":{...}}
//! ```

use caravel_api::{Encoded, Meta};
use caravel_codec::tape::{Node, begin_member};
use caravel_protobuf::NullWriter;
use std::ops::Range;
use std::sync::Arc;

/// Spare capacity for top-level keys and added nulls.
const SPARE_BYTES: usize = 256;

pub(super) struct Document<'a> {
    /// Sorted by key.
    members: Vec<Node<'a>>,
    api_version: Node<'a>,
    kind: Node<'a>,
    metadata: Node<'a>,
    /// The managedFields to write, instead of any in `metadata`.
    managed_fields: Option<&'a str>,
    /// Adds the nulls that Go writes for this kind's unset fields.
    nulls: NullWriter,
}

pub(super) struct Json {
    text: String,
    /// The byte range of the resourceVersion's value, where the store inserts the revision.
    slot: Range<usize>,
}

impl Json {
    pub(super) fn with(self, meta: Arc<Meta>) -> Encoded {
        Encoded {
            json: self.text.into(),
            slot: self.slot,
            meta,
        }
    }
}

/// Whether this member of `metadata` is rewritten by every write.
fn is_bookkeeping(key: &str) -> bool {
    matches!(key, "managedFields" | "resourceVersion")
}

fn is_type_meta(member: Node<'_>) -> bool {
    matches!(member.key(), "apiVersion" | "kind")
}

fn find<'a>(members: &[Node<'a>], key: &str) -> Option<Node<'a>> {
    members.iter().copied().find(|member| member.key() == key)
}

impl<'a> Document<'a> {
    /// Returns `None` for a kind without a protobuf descriptor. The Rust type of such a kind is not
    /// generated, so its members may be unsorted.
    pub(super) fn new(
        members: impl Iterator<Item = Node<'a>>,
        managed_fields: Option<&'a str>,
    ) -> Option<Self> {
        let mut members: Vec<_> = members.collect();
        members.sort_unstable_by_key(|member| member.key());
        let api_version = find(&members, "apiVersion")?;
        let kind = find(&members, "kind")?;
        Some(Self {
            nulls: NullWriter::of(api_version.string()?, kind.string()?)?,
            metadata: find(&members, "metadata")?,
            members,
            api_version,
            kind,
            managed_fields,
        })
    }

    /// Parses the metadata that the store keeps beside the JSON, including `spec.nodeName`.
    pub(super) fn meta(&self) -> Option<Meta> {
        let node_name = find(&self.members, "spec").and_then(|spec| spec.get("nodeName"));
        let node_name = node_name.and_then(|name| serde_json::from_str(name.text()).ok());
        Meta::from_metadata(self.metadata.text(), node_name).ok()
    }

    /// The complete form, which begins with `kind` and has Go's nulls. Returns `None` if a missing
    /// key would need a value other than null, such as an empty struct.
    pub(super) fn complete(&self) -> Option<Json> {
        let mut json = self.begin(&[self.kind, self.api_version]);
        for &member in &self.members {
            if member.key() == "metadata" {
                json.slot = self.write_metadata(&mut json.text);
            } else if !is_type_meta(member) {
                self.nulls.copy_member(member, &mut json.text)?;
            }
        }
        self.nulls
            .add_missing(&|key| find(&self.members, key).is_some(), &mut json.text)?;
        json.text.push('}');
        Some(json)
    }

    /// The incomplete form, which has no added keys. It begins with `apiVersion`, which is how
    /// readers tell the two forms apart.
    pub(super) fn incomplete(&self) -> Json {
        let mut json = self.begin(&[self.api_version, self.kind]);
        for &member in &self.members {
            if member.key() == "metadata" {
                json.slot = self.write_metadata(&mut json.text);
            } else if !is_type_meta(member) {
                member.copy_member(&mut json.text);
            }
        }
        json.text.push('}');
        json
    }

    /// Allocates the text for the whole document, and writes the opening brace and `first`.
    fn begin(&self, first: &[Node<'_>]) -> Json {
        let size: usize = self.members.iter().map(|member| member.text().len()).sum();
        let replaced = self
            .metadata
            .get("managedFields")
            .map_or(0, |old| old.text().len());
        let added = self.managed_fields.map_or(0, str::len);
        let mut text = String::with_capacity(size - replaced + added + SPARE_BYTES);
        text.push('{');
        for member in first {
            member.copy_member(&mut text);
        }
        Json { text, slot: 0..0 }
    }

    /// Writes `metadata` with its keys in sorted order, and returns the range of the
    /// resourceVersion's value. An object without a resourceVersion gets an empty one at the start:
    ///
    /// ```text
    /// with a version   labels, managedFields, name, resourceVersion, uid
    /// without          resourceVersion, labels, managedFields, name, uid
    /// ```
    fn write_metadata(&self, out: &mut String) -> Range<usize> {
        let mut members = self
            .metadata
            .children()
            .filter(|member| !is_bookkeeping(member.key()))
            .peekable();
        // Copies the remaining members that sort before `key`.
        let mut copy_until = |key: &str, out: &mut String| {
            while let Some(member) = members.next_if(|member| member.key() < key) {
                member.copy_member(out);
            }
        };
        begin_member(out, "metadata");
        out.push('{');
        let version = self.metadata.get("resourceVersion").and_then(Node::string);
        let mut slot = 0..0;
        if version.is_none() {
            slot = write_version("", out);
        }
        if let Some(managed_fields) = self.managed_fields {
            copy_until("managedFields", out);
            begin_member(out, "managedFields");
            out.push_str(managed_fields);
        }
        if let Some(version) = version {
            copy_until("resourceVersion", out);
            slot = write_version(version, out);
        }
        members.for_each(|member| member.copy_member(out));
        out.push('}');
        slot
    }
}

/// Writes the resourceVersion, and returns the range of its value without the quotes.
fn write_version(version: &str, out: &mut String) -> Range<usize> {
    begin_member(out, "resourceVersion");
    let start = out.len() + 1;
    out.extend(["\"", version, "\""]);
    start..start + version.len()
}
