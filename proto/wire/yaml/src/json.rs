//! Converts a YAML manifest to JSON, as `sigs.k8s.io/yaml` does.
//!
//! There is one difference: where the schema expects a string, an unquoted `no` or `0123` stays a
//! string. Kubernetes reads those as a boolean and a number and rejects the manifest, but earlier
//! releases of Caravel accepted it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::encoding::decode;
use crate::error::Error;
use crate::scalar::{Scalar, is_ambiguous};
use crate::tree::{Kind, Node, Tree};

/// One step from a document's root to a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    Key(Cow<'a, str>),
    Item,
}

/// Whether the schema has a string at this path.
type IsString<'a> = &'a dyn Fn(&[Step<'_>]) -> bool;

/// Converts the first document to JSON, or returns `null` if there is none. Further documents are
/// ignored, as in kube-apiserver.
pub fn to_json(yaml: &[u8], is_string: IsString<'_>) -> Result<Vec<u8>, Error> {
    let text = decode(yaml)?;
    let first = next_document_to_json(&mut Tree::new(&text)?, is_string)?;
    Ok(first.unwrap_or_else(|| b"null".to_vec()))
}

/// Each document that is not empty, as JSON.
pub fn documents_to_json(yaml: &[u8], is_string: IsString<'_>) -> Result<Vec<Vec<u8>>, Error> {
    let text = decode(yaml)?;
    let mut tree = Tree::new(&text)?;
    let mut documents = Vec::new();
    while let Some(json) = next_document_to_json(&mut tree, is_string)? {
        documents.push(json);
    }
    Ok(documents)
}

fn next_document_to_json(
    tree: &mut Tree<'_>,
    is_string: IsString<'_>,
) -> Result<Option<Vec<u8>>, Error> {
    let Some(root) = tree.next_document()? else {
        return Ok(None);
    };
    let mut writer = Writer {
        tree,
        is_string,
        path: Vec::new(),
        json: Vec::new(),
    };
    writer.write_node(root)?;
    Ok(Some(writer.json))
}

struct Writer<'a, 'input> {
    tree: &'a Tree<'input>,
    is_string: IsString<'a>,
    path: Vec<Step<'a>>,
    json: Vec<u8>,
}

impl<'a> Writer<'a, '_> {
    fn write_node(&mut self, node: Node) -> Result<(), Error> {
        let tree = self.tree;
        match node.kind {
            Kind::Sequence => {
                let items = tree.children(node).iter().map(|item| (Step::Item, *item));
                self.write_collection(b'[', items, b']')
            }
            Kind::Mapping => {
                let mut entries = Vec::new();
                tree.entries(node, &mut entries)?;
                // The members are sorted by name, and the last of several equal names wins.
                let mut members = BTreeMap::new();
                for [name, value] in entries {
                    members.insert(key(tree, name), value);
                }
                let children = members
                    .into_iter()
                    .map(|(name, value)| (Step::Key(name), value));
                self.write_collection(b'{', children, b'}')
            }
            Kind::Plain | Kind::String => self
                .write_scalar(node)
                .map_err(|error| error.at(node.position)),
        }
    }

    fn write_collection(
        &mut self,
        open: u8,
        children: impl Iterator<Item = (Step<'a>, Node)>,
        close: u8,
    ) -> Result<(), Error> {
        self.json.push(open);
        for (index, (step, child)) in children.enumerate() {
            if index > 0 {
                self.json.push(b',');
            }
            if let Step::Key(name) = &step {
                self.write_value(name)?;
                self.json.push(b':');
            }
            self.path.push(step);
            self.write_node(child)?;
            self.path.pop();
        }
        self.json.push(close);
        Ok(())
    }

    fn write_scalar(&mut self, node: Node) -> Result<(), Error> {
        let text = self.tree.text(node).unwrap_or_default();
        match self.tree.value(node).unwrap_or(Scalar::Null) {
            Scalar::String(text) => self.write_value(text),
            // An ambiguous scalar, such as `no` or `0123`, is a string in YAML 1.2 but not in YAML
            // 1.1.
            _ if is_ambiguous(text) && (self.is_string)(&self.path) => self.write_value(text),
            Scalar::Null => self.write_value(&()),
            Scalar::Bool(value) => self.write_value(&value),
            Scalar::Int(value) => self.write_value(&value),
            Scalar::Float(value) if !value.is_finite() => {
                Err(Error::new(format_args!("unsupported value: {text}")))
            }
            // Go writes 1.0 as 1, which an integer field then accepts.
            Scalar::Float(value) if value.fract() == 0.0 && value.abs() < i64::MAX as f64 => {
                self.write_value(&(value as i64))
            }
            Scalar::Float(value) => self.write_value(&value),
        }
    }

    fn write_value(&mut self, value: &(impl serde::Serialize + ?Sized)) -> Result<(), Error> {
        serde_json::to_writer(&mut self.json, value).map_err(Error::new)
    }
}

/// Returns the JSON key for a YAML key, which is resolved first: `8080` becomes "8080", `yes`
/// becomes "true", and `010` becomes "8".
pub(crate) fn key<'a>(tree: &'a Tree<'_>, node: Node) -> Cow<'a, str> {
    match tree.value(node) {
        Some(Scalar::Bool(value)) => value.to_string().into(),
        Some(Scalar::Int(value)) => value.to_string().into(),
        Some(Scalar::Float(value)) if (value as f32).is_finite() => float_key(value as f32).into(),
        _ => tree.text(node).unwrap_or_default().into(),
    }
}

/// Formats a float like Go's `%g` with the fewest digits. An exponent is used from a million up,
/// and below 0.0001.
fn float_key(value: f32) -> String {
    let scientific = format!("{value:e}");
    if let Some((digits, exponent_text)) = scientific.split_once('e')
        && let Ok(exponent) = exponent_text.parse::<i32>()
        && !(-4..6).contains(&exponent)
    {
        // The exponent has a sign and at least two digits, as in `1e+06`.
        return format!("{digits}e{exponent:+03}");
    }
    value.to_string()
}
