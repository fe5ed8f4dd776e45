//! Copies JSON, and adds the nulls that Go writes for unset fields without `omitempty`. It is a
//! faster `complete_for_storage` for JSON that is already parsed into [`Node`]s.

use caravel_codec::tape::{Node, begin_member, separate};

use crate::complete;
use crate::descriptor::{Descriptor, Form, JsonIfUnset, Type};

/// Writes the members of one message type, whose fields the [`Descriptor`] lists. A method returns
/// `None` if a missing field needs a zero value such as `{}` instead of null. The caller must then
/// discard `out`.
#[derive(Clone, Copy)]
pub struct NullWriter(Descriptor);

impl NullWriter {
    /// `None` for a kind without a descriptor.
    pub fn of(api_version: &str, kind: &str) -> Option<Self> {
        Descriptor::of(api_version, kind).map(Self)
    }

    /// Appends a member to the unfinished JSON object at the end of `out`.
    pub fn copy_member(self, member: Node<'_>, out: &mut String) -> Option<()> {
        if (member.is_object() || member.is_array())
            && let Some(field) = complete::field(self.0, member.key())
            && let Type::Message(inner) = field.ty
        {
            begin_member(out, member.key());
            return Self(inner).copy_value(member, field.form == Form::Map, out);
        }
        member.copy_member(out);
        Some(())
    }

    /// Appends the nulls that the unfinished object in `out` lacks. `is_present` tells whether that
    /// object has a field.
    pub fn add_missing(self, is_present: &dyn Fn(&str) -> bool, out: &mut String) -> Option<()> {
        for field in self.0.fields() {
            match (field.form, field.ty, field.json_if_unset) {
                // The fields of an inlined Go struct are members of the same JSON object.
                (Form::Inline, Type::Message(inner), _) => {
                    Self(inner).add_missing(is_present, out)?
                }
                (_, _, JsonIfUnset::Omitted) => {}
                _ if is_present(field.name) => {}
                (_, _, JsonIfUnset::Null) => {
                    begin_member(out, field.name);
                    out.push_str("null");
                }
                (_, _, JsonIfUnset::Zero) => return None,
            }
        }
        Some(())
    }

    /// Copies a message, or a list or a map of messages.
    fn copy_value(self, value: Node<'_>, is_map: bool, out: &mut String) -> Option<()> {
        if value.is_array() {
            out.push('[');
            for item in value.children() {
                separate(out);
                self.copy_value(item, false, out)?;
            }
            out.push(']');
        } else if !value.is_object() {
            out.push_str(value.text());
        } else if is_map {
            out.push('{');
            for entry in value.children() {
                begin_member(out, entry.key());
                self.copy_value(entry, false, out)?;
            }
            out.push('}');
        } else {
            out.push('{');
            for member in value.children() {
                self.copy_member(member, out)?;
            }
            self.add_missing(&|name| value.get(name).is_some(), out)?;
            out.push('}');
        }
        Some(())
    }
}
