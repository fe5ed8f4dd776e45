//! Reads a file of `KEY: VALUE` settings and keeps each scalar as the text that the user wrote, so
//! that `1.10` does not become `1.1`.

use serde_json::Value;

use crate::error::Error;
use crate::tree::{Kind, Node, Tree};

#[derive(Debug, PartialEq, Eq)]
pub struct Setting {
    pub key: String,
    /// The key's line, counted from 1.
    pub line: u32,
    /// Null, a string, or a list of such values. A nested mapping becomes an empty object.
    pub value: Value,
}

/// Returns the top-level entries in order. A repeated key is listed each time, unless the file uses
/// a merge key (`<<`). In that case, only the last entry of each key is listed.
pub fn settings(text: &str) -> Result<Vec<Setting>, Error> {
    let (tree, Some(root)) = Tree::of_configuration(text)? else {
        return Ok(Vec::new());
    };
    if root.kind != Kind::Mapping {
        return Err(Error::new("expected lines of KEY: VALUE").at(root.position));
    }
    let mut entries = Vec::new();
    let has_merge_key = tree.entries(root, &mut entries)?;
    if has_merge_key {
        let mut seen = std::collections::HashSet::new();
        entries.reverse();
        entries.retain(|[key, _]| seen.insert(tree.text(*key)));
        entries.reverse();
    }
    let settings = entries.into_iter().map(|[key, value]| Setting {
        key: tree.text(key).unwrap_or_default().to_owned(),
        line: key.position.line,
        value: as_written(&tree, value),
    });
    Ok(settings.collect())
}

fn as_written(tree: &Tree<'_>, node: Node) -> Value {
    match node.kind {
        Kind::Mapping => Value::Object(serde_json::Map::new()),
        Kind::Sequence => tree
            .children(node)
            .iter()
            .map(|item| as_written(tree, *item))
            .collect(),
        _ if tree.is_null(node) => Value::Null,
        Kind::Plain | Kind::String => tree.text(node).into(),
    }
}
