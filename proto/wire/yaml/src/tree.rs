//! Parses YAML documents into a compact tree.
//!
//! An alias shares its anchor's node, but counts against the limits with the size and depth that it
//! would have if expanded. So any later walk over the tree is bounded, even for input such as the
//! "billion laughs".

use std::collections::HashMap;

use base64::Engine as _;

use crate::error::{Error, Position};
use crate::events::{Event, Events};
use crate::scalar::{Scalar, resolve};
use crate::unquoted::{self, STANDARD_TAG_PREFIX};

/// The nesting limit with aliases expanded. serde_json has the same limit.
const MAX_DEPTH: usize = 128;
/// Aliases may expand to `ALIAS_FLOOR` bytes plus `ALIAS_FACTOR` times the size of the input, up to
/// `ALIAS_CEILING`, which is the size limit of a request body.
const ALIAS_FLOOR: usize = 256 << 10;
const ALIAS_FACTOR: usize = 32;
const ALIAS_CEILING: usize = 3 << 20;
/// Keeps every offset within a `u32`.
const MAX_INPUT: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A scalar whose text decides its type.
    Plain,
    /// A quoted, block or `!!str` scalar.
    String,
    Sequence,
    Mapping,
}

/// A YAML value. `start..end` is a range of the tree's `text` for a scalar, and of its `children`
/// for a collection.
#[derive(Clone, Copy)]
pub(crate) struct Node {
    pub kind: Kind,
    pub position: Position,
    start: u32,
    end: u32,
}

impl Node {
    /// Stands for the root of an empty file.
    pub(crate) const NULL: Node = Node {
        kind: Kind::Plain,
        position: Position { line: 1, column: 1 },
        start: 0,
        end: 0,
    };
}

/// A node's size and depth with its aliases expanded.
#[derive(Clone, Copy)]
struct Extent {
    bytes: usize,
    depth: usize,
}

/// A collection that has not ended yet.
struct OpenCollection {
    node: Node,
    anchor: Option<String>,
    children: Vec<Node>,
    extent: Extent,
}

pub(crate) struct Tree<'a> {
    /// The parser, which yields scalars, aliases, and the starts and ends of collections.
    events: Events<'a>,
    /// The text of all scalars, concatenated.
    text: String,
    /// The children of all finished collections. Those of one collection are adjacent.
    children: Vec<Node>,
    alias_limit: usize,
    /// The bytes that aliases have expanded to so far.
    alias_bytes: usize,
    /// Whether the mistakes that [`unquoted`] finds are errors.
    is_configuration: bool,
}

impl<'a> Tree<'a> {
    pub(crate) fn new(input: &'a str) -> Result<Self, Error> {
        if input.len() > MAX_INPUT {
            return Err(Error::new(format_args!("longer than {MAX_INPUT} bytes")));
        }
        let input = input.trim_start_matches('\u{feff}');
        Ok(Self {
            events: Events::new(input)?,
            text: String::new(),
            children: Vec::new(),
            alias_limit: ALIAS_CEILING.min(input.len().saturating_mul(ALIAS_FACTOR) + ALIAS_FLOOR),
            alias_bytes: 0,
            is_configuration: false,
        })
    }

    /// Parses a configuration file, which has one document at most. Returns its root too, unless
    /// the file is empty.
    pub(crate) fn of_configuration(input: &'a str) -> Result<(Self, Option<Node>), Error> {
        let mut tree = Self::new(input)?;
        tree.is_configuration = true;
        let root = tree.next_document()?;
        if let Some(second) = tree.next_document()? {
            return Err(Error::new("expected one document, found a second").at(second.position));
        }
        Ok((tree, root))
    }

    /// The root of the next document that is not empty.
    ///
    /// The start of a collection is pushed onto the stack `open`. A scalar, an alias or the end of
    /// a collection yields a finished node, which becomes a child of the innermost open collection.
    pub(crate) fn next_document(&mut self) -> Result<Option<Node>, Error> {
        let mut anchors: HashMap<String, (Node, Extent)> = HashMap::new();
        let mut open: Vec<OpenCollection> = Vec::new();
        let mut root = None;
        loop {
            let (event, at) = self.events.next()?;
            if self.is_configuration
                && let Some(mistake) = unquoted::mistake(&event)
            {
                return Err(self.with_path(Error::new(mistake).at(at), &open));
            }
            let (node, extent, anchor) = match event {
                Event::StreamEnd => break,
                // After an empty document, the loop goes on to the next document.
                Event::DocumentEnd if root.is_some() => break,
                Event::SequenceStart { anchor, .. } => {
                    open.push(OpenCollection::new(Kind::Sequence, at, anchor));
                    check_depth(open.len(), at)?;
                    continue;
                }
                Event::MappingStart { anchor, .. } => {
                    open.push(OpenCollection::new(Kind::Mapping, at, anchor));
                    check_depth(open.len(), at)?;
                    continue;
                }
                Event::End => {
                    let Some(mut done) = open.pop() else { continue };
                    done.node.start = self.children.len() as u32;
                    self.children.append(&mut done.children);
                    done.node.end = self.children.len() as u32;
                    (done.node, done.extent, done.anchor)
                }
                Event::Scalar {
                    text,
                    plain,
                    tag,
                    anchor,
                } => {
                    let node = self.scalar(&text, plain, tag.as_deref(), at);
                    // Allow for two quotes and a separator.
                    let bytes = text.len() + 3;
                    (
                        node.map_err(|e| e.at(at))?,
                        Extent { bytes, depth: 0 },
                        anchor,
                    )
                }
                Event::Alias(anchor) => {
                    // An anchor is registered only after its node has ended, so no node can contain
                    // itself.
                    let (node, extent) = *anchors
                        .get(&anchor)
                        .ok_or_else(|| Error::new("unknown anchor referenced").at(at))?;
                    check_depth(open.len() + extent.depth, at)?;
                    self.count_alias_bytes(extent.bytes)
                        .map_err(|error| error.at(at))?;
                    (node, extent, None)
                }
                _ => continue,
            };
            if let Some(anchor) = anchor {
                anchors.insert(anchor, (node, extent));
            }
            match open.last_mut() {
                Some(parent) => {
                    parent.children.push(node);
                    parent.extent.bytes += extent.bytes;
                    parent.extent.depth = parent.extent.depth.max(extent.depth + 1);
                }
                // The node is the root. A document whose root is null counts as empty.
                None => root = Some(node).filter(|node| !self.is_null(*node)),
            }
        }
        Ok(root)
    }

    /// Adds the path of the node that is being parsed inside the collections `open`.
    fn with_path(&self, mut error: Error, open: &[OpenCollection]) -> Error {
        for parent in open.iter().rev() {
            if parent.node.kind == Kind::Sequence {
                error = error.prepend_path(&format!("[{}]", parent.children.len()));
            } else if let [key] = parent.children.as_chunks::<2>().1 {
                error = error.prepend_path(self.text(*key).unwrap_or_default());
            }
        }
        error
    }

    fn count_alias_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.alias_bytes += bytes;
        if self.alias_bytes <= self.alias_limit {
            return Ok(());
        }
        Err(Error::new(format_args!(
            "document contains excessive aliasing: aliases expand to more than {} bytes",
            self.alias_limit
        )))
    }

    /// Stores a scalar's text, and returns its node. `plain` means that the scalar is unquoted and
    /// not a block. The parser expands a tag such as `!!int` to `tag:yaml.org,2002:int`.
    fn scalar(
        &mut self,
        text: &str,
        plain: bool,
        tag: Option<&str>,
        position: Position,
    ) -> Result<Node, Error> {
        let start = self.text.len() as u32;
        let name = tag.and_then(|tag| tag.strip_prefix(STANDARD_TAG_PREFIX));
        let mut text = std::borrow::Cow::Borrowed(text);
        let kind = match name {
            None if tag.is_none() && plain => Kind::Plain,
            // The text must have the tag's type, and is then read as if it were unquoted.
            Some(name @ ("null" | "bool" | "int" | "float" | "merge")) => {
                match (name, resolve(&text)) {
                    ("null", Scalar::Null)
                    | ("bool", Scalar::Bool(_))
                    | ("int" | "float", Scalar::Int(_))
                    | ("float", Scalar::Float(_))
                    | ("merge", Scalar::String(_)) => Kind::Plain,
                    _ => return Err(Error::new(format_args!("cannot decode a !!{name}"))),
                }
            }
            Some("binary") => {
                let bytes = base64::engine::general_purpose::STANDARD
                    .decode(text.replace(['\r', '\n'], ""))
                    .map_err(|_| Error::new("!!binary value contains invalid base64 data"))?;
                text = String::from_utf8_lossy(&bytes).into_owned().into();
                Kind::String
            }
            // The scalar is quoted or a block, or has `!!str` or an unknown tag.
            _ => Kind::String,
        };
        self.text.push_str(&text);
        let end = self.text.len() as u32;
        Ok(Node {
            kind,
            position,
            start,
            end,
        })
    }

    /// A scalar's text as it was written, or `None` for a collection.
    pub(crate) fn text(&self, node: Node) -> Option<&str> {
        matches!(node.kind, Kind::Plain | Kind::String)
            .then(|| &self.text[node.start as usize..node.end as usize])
    }

    pub(crate) fn value(&self, node: Node) -> Option<Scalar<'_>> {
        let text = self.text(node)?;
        Some(match node.kind {
            Kind::Plain => resolve(text),
            _ => Scalar::String(text),
        })
    }

    pub(crate) fn is_null(&self, node: Node) -> bool {
        self.value(node) == Some(Scalar::Null)
    }

    /// A sequence's items, or a mapping's alternating keys and values.
    pub(crate) fn children(&self, node: Node) -> &[Node] {
        match node.kind {
            Kind::Sequence | Kind::Mapping => {
                &self.children[node.start as usize..node.end as usize]
            }
            Kind::Plain | Kind::String => &[],
        }
    }

    /// Appends a mapping's entries to `into`, and expands its `<<` merge keys. The order is such
    /// that, if a key occurs several times, its last entry is the valid one. Returns whether
    /// anything was merged.
    pub(crate) fn entries(&self, node: Node, into: &mut Vec<[Node; 2]>) -> Result<bool, Error> {
        let mut merged = false;
        for &[key, value] in self.children(node).as_chunks::<2>().0 {
            match (key.kind, self.text(key)) {
                (_, None) => return Err(Error::new("invalid map key").at(key.position)),
                (Kind::Plain, Some("<<")) => merged = true,
                _ => {
                    into.push([key, value]);
                    continue;
                }
            }
            // The key is `<<`, and its value is a mapping or a list of mappings. In `<<: [*a, *b]`,
            // `a` takes precedence, so the list is appended in reverse.
            let sources = match value.kind {
                Kind::Sequence => self.children(value),
                _ => std::slice::from_ref(&value),
            };
            for source in sources.iter().rev() {
                if source.kind != Kind::Mapping {
                    let why = "map merge requires map or sequence of maps as the value";
                    return Err(Error::new(why).at(key.position));
                }
                self.entries(*source, into)?;
            }
        }
        Ok(merged)
    }
}

impl OpenCollection {
    fn new(kind: Kind, position: Position, anchor: Option<String>) -> Self {
        Self {
            node: Node {
                kind,
                position,
                ..Node::NULL
            },
            anchor,
            children: Vec::new(),
            // Count more than the two brackets, because even an empty collection costs memory.
            extent: Extent {
                bytes: 16,
                depth: 1,
            },
        }
    }
}

fn check_depth(depth: usize, at: Position) -> Result<(), Error> {
    if depth <= MAX_DEPTH {
        return Ok(());
    }
    Err(Error::new(format_args!("exceeded max depth of {MAX_DEPTH}")).at(at))
}
