//! The limits of a transaction. The store checks them itself, even if its caller already has. A
//! transaction beyond them might not fit into a log record, a message between replicas or a
//! snapshot. It might also be unreadable at the next start.

use caravel_api::Encoded;

use super::{Change, Txn};

/// The largest object, in bytes of JSON (as etcd's default request limit).
pub const MAX_OBJECT: usize = 1536 << 10;
/// The longest key of an object, in bytes. A key has the object's kind, namespace and name, and the
/// name can be nearly as long as the whole object.
pub const MAX_KEY: usize = MAX_OBJECT + 4096;
/// The most changes in one transaction.
pub const MAX_CHANGES: usize = 1024;
/// The most bytes that one transaction takes in the log, keys included.
pub const MAX_TRANSACTION: usize = 60 << 20;
/// The JSON parser refuses an object with this many levels of nesting.
const PARSER_DEPTH: usize = 128;

/// The limit that a transaction exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    #[error("the object is larger than {MAX_OBJECT} bytes")]
    Object,
    #[error("the object's key is longer than {MAX_KEY} bytes")]
    Key,
    #[error("the object has {PARSER_DEPTH} or more levels of nesting")]
    Depth,
    #[error("the write changes more than {MAX_CHANGES} objects")]
    Changes,
    #[error("the keys and objects of the write are larger than {MAX_TRANSACTION} bytes in all")]
    Transaction,
}

impl Txn {
    pub(crate) fn check_limits(&self) -> Result<(), Excess> {
        if self.changes.len() > MAX_CHANGES {
            return Err(Excess::Changes);
        }
        self.changes.iter().try_for_each(check_change)?;
        if self.log_bytes() > MAX_TRANSACTION {
            return Err(Excess::Transaction);
        }
        Ok(())
    }
}

fn check_change(change: &Change) -> Result<(), Excess> {
    let bytes = match change {
        Change::Put { object, .. } => object.json.len(),
        // A splice keeps a prefix and a suffix of the old object, and puts `middle` between them.
        Change::Splice { splice, .. } => {
            splice.prefix_len as usize + splice.middle.len() + splice.suffix_len as usize
        }
        // These store nothing, so their keys count only towards the transaction's size.
        Change::Delete { .. } | Change::Check { .. } => return Ok(()),
    };
    if bytes > MAX_OBJECT {
        return Err(Excess::Object);
    }
    if change.key().len() > MAX_KEY {
        return Err(Excess::Key);
    }
    match change {
        Change::Put { object, .. } if is_too_deep(&object.json) => Err(Excess::Depth),
        _ => Ok(()),
    }
}

/// Whether the JSON is nested too deeply to be parsed. A writer may assemble an object without
/// parsing it, but followers parse every object, and so does the store when it starts.
///
/// The first two conditions are cheap, and avoid parsing ordinary objects.
fn is_too_deep(json: &[u8]) -> bool {
    let mut brackets = memchr::memchr2_iter(b'{', b'[', json);
    brackets.nth(PARSER_DEPTH - 1).is_some()
        && depth(json) >= PARSER_DEPTH
        && Encoded::new(json).is_err()
}

fn depth(json: &[u8]) -> usize {
    let mut current = 0_usize;
    let mut deepest = 0;
    let mut rest = json;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'{' | b'[' => {
                current += 1;
                deepest = deepest.max(current);
            }
            b'}' | b']' => current = current.saturating_sub(1),
            b'"' => rest = after_string(rest),
            _ => {}
        }
    }
    deepest
}

/// Skips the rest of a JSON string. `text` begins after the opening quote.
fn after_string(mut text: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', text) {
        if text[at] == b'"' {
            return &text[at + 1..];
        }
        text = text.get(at + 2..).unwrap_or_default();
    }
    &[]
}

#[cfg(test)]
mod tests {
    use caravel_api::{Key, Revision};

    use super::*;
    use crate::objects::txn::Expect;
    use crate::replication::splice::Splice;

    /// Assembles the object without parsing it, as the API server does.
    fn put(key_bytes: usize, data: &str) -> Change {
        let mut object = Encoded::new(r#"{"metadata":{}}"#).unwrap();
        let head = &object.json[..object.json.len() - 1];
        object.json = [head, br#","data":"#, data.as_bytes(), b"}"]
            .concat()
            .into();
        Change::Put {
            key: Key::from("k".repeat(key_bytes)),
            expect: Expect::Any,
            object,
        }
    }

    #[test]
    fn each_limit_has_its_own_error() {
        let text = |bytes: usize| format!("\"{}\"", "[".repeat(bytes));
        let nested =
            |levels: usize| format!(r#"{}"\"]\\"{}"#, "[".repeat(levels), "]".repeat(levels));
        let check = |key_bytes: usize| Change::Check {
            key: Key::from("k".repeat(key_bytes)),
            expect: Expect::Any,
        };
        let splice = Change::Splice {
            key: Key::from("k"),
            at: Revision(1),
            splice: Splice {
                prefix_len: MAX_OBJECT as u32,
                suffix_len: 0,
                middle: "m".into(),
            },
        };
        let cases = [
            (vec![put(MAX_KEY, &text(MAX_OBJECT - 100))], None),
            (vec![put(0, &text(MAX_OBJECT))], Some(Excess::Object)),
            (vec![splice], Some(Excess::Object)),
            (vec![put(MAX_KEY + 1, "1")], Some(Excess::Key)),
            (vec![check(MAX_KEY + 1)], None),
            // The object itself adds one level, so 127 more reach `PARSER_DEPTH`.
            (vec![put(1, &nested(126))], None),
            (vec![put(1, &nested(127))], Some(Excess::Depth)),
            (vec![check(1); MAX_CHANGES], None),
            (vec![check(1); MAX_CHANGES + 1], Some(Excess::Changes)),
            // These keys take 61 MiB in all.
            (vec![check(1 << 20); 61], Some(Excess::Transaction)),
        ];
        for (number, (changes, expected)) in cases.into_iter().enumerate() {
            let found = Txn::new().with_all(changes).check_limits().err();
            assert_eq!(found, expected, "case {number}");
        }
    }
}
