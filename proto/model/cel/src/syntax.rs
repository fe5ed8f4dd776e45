//! The syntax tree of a CEL expression, and the unescaping of field names.

use std::borrow::Cow;

use crate::value::Value;

#[derive(Debug)]
pub(crate) enum Node {
    Literal(Value),
    Variable(String),
    Select(Box<Node>, String, Access),
    /// Operators have the parser's names (`_+_`). A method's name starts with a dot, and its receiver is the first argument.
    Call(String, Vec<Node>),
    /// A list literal. The `bool` marks an optional item, as in `[?item]`.
    List(Vec<(Node, bool)>),
    /// A map literal. The `bool` marks an optional entry, as in `{?key: value}`.
    Map(Vec<(Node, Node, bool)>),
    /// An object literal such as `Object{a: 1}`, with the type's name and the fields. The `bool`
    /// marks an optional field, as in `Object{?a: value}`.
    Struct(String, Vec<(String, Node, bool)>),
    Loop(Box<Loop>),
}

/// How a field is selected: plainly (`a.b`), as an optional (`a.?b`), or in a test (`has(a.b)`).
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Access {
    Plain,
    Optional,
    Test,
}

/// A comprehension: a macro such as `all` or `map` that binds variables to each element of `range`.
#[derive(Debug)]
pub(crate) struct Loop {
    pub fold: Fold,
    pub range: Node,
    /// The names of the one or two loop variables.
    pub names: Vec<String>,
    pub filter: Option<Node>,
    pub body: Node,
}

/// How a loop combines the values of its body.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fold {
    All,
    Exists,
    ExistsOne,
    /// Collects a list, for `map`, `filter` and `transformList`.
    List,
    /// Collects a map, for `transformMap`.
    Map,
    /// Merges the maps that the body of `transformMapEntry` returns. They must not share a key.
    MapEntries,
    SortBy,
    /// `optMap` and `optFlatMap` run their body on the value of an optional, if it has one.
    OptMap,
    OptFlatMap,
}

impl Node {
    pub fn uses(&self, variable: &str) -> bool {
        let uses = |node: &Node| node.uses(variable);
        match self {
            Node::Literal(_) => false,
            Node::Variable(name) => name == variable,
            Node::Select(operand, ..) => uses(operand),
            Node::Call(_, arguments) => arguments.iter().any(uses),
            Node::List(items) => items.iter().any(|(item, _)| uses(item)),
            Node::Map(entries) => entries
                .iter()
                .any(|(key, value, _)| uses(key) || uses(value)),
            Node::Struct(_, fields) => fields.iter().any(|(_, value, _)| uses(value)),
            Node::Loop(comprehension) => {
                let is_shadowed = comprehension.names.iter().any(|name| name == variable);
                let is_used_inside =
                    || comprehension.filter.as_ref().is_some_and(uses) || uses(&comprehension.body);
                uses(&comprehension.range) || (!is_shadowed && is_used_inside())
            }
        }
    }
}

const RESERVED: &str = "true false null in as break const continue else for function if import let loop package namespace return var void while";
const ESCAPES: [(&str, &str); 4] = [
    ("__underscores__", "__"),
    ("__dot__", "."),
    ("__dash__", "-"),
    ("__slash__", "/"),
];

/// Converts a field's name in CEL to the JSON property's name. For example, `a__dash__b` becomes
/// `a-b`, and `__if__` becomes `if`.
pub(crate) fn unescape(field: &str) -> Cow<'_, str> {
    if !field.contains("__") {
        return field.into();
    }
    let inner = field
        .strip_prefix("__")
        .and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = RESERVED.split(' ').find(|word| Some(*word) == inner) {
        return word.into();
    }
    let (mut name, mut rest) = (String::new(), field);
    while let Some(first) = rest.chars().next() {
        match ESCAPES
            .into_iter()
            .find(|(escaped, _)| rest.starts_with(escaped))
        {
            Some((escaped, unescaped)) => {
                name.push_str(unescaped);
                rest = &rest[escaped.len()..];
            }
            None => {
                name.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
    }
    name.into()
}
