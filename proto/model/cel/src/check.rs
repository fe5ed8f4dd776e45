//! Type-checks a CEL expression, and estimates its cost for the largest values that its variables
//! can have.
//!
//! The estimate follows that of Kubernetes. Where the two differ, this one is lower, so that every
//! expression that Kubernetes accepts is accepted. A budget limits the real work during evaluation.
//!
//! The number in a [`Type`] is the maximum size of its values, such as a string's length.

use crate::budget::Budget;
use crate::host::{AUTHORIZER, RESOURCE_CHECK};
use crate::library;
use crate::parse::named_type;
use crate::pattern::Patterns;
use crate::signatures::{self, takes_pattern};
use crate::static_type::Type;
use crate::syntax::{Access, Fold, Loop, Node, unescape};
use crate::value::Value;

#[derive(Debug)]
pub struct Checked {
    pub result: Type,
    pub cost: u64,
}

pub(crate) fn check(
    node: &Node,
    variables: &[(&str, Type)],
    patterns: &mut Patterns,
) -> Result<Checked, String> {
    Checker {
        variables: variables.to_vec(),
        patterns,
    }
    .node(node)
}

struct Checker<'a> {
    variables: Vec<(&'a str, Type)>,
    patterns: &'a mut Patterns,
}

impl<'a> Checker<'a> {
    /// Returns the type of `node`, and adds its cost to `cost`.
    fn subexpression(&mut self, node: &'a Node, cost: &mut u64) -> Result<Type, String> {
        let checked = self.node(node)?;
        *cost = cost.saturating_add(checked.cost);
        Ok(checked.result)
    }

    /// The common type of the elements of a list or map literal. The `bool` says that an element
    /// is optional, as in `[?x]`.
    fn common_type(
        &mut self,
        parts: impl Iterator<Item = (&'a Node, bool)>,
        cost: &mut u64,
    ) -> Result<Type, String> {
        let mut common = None::<Type>;
        for (node, optional) in parts {
            let part = self.subexpression(node, cost)?;
            let part = if optional { part.element() } else { part };
            common = Some(match common {
                None => part,
                Some(so_far) => so_far.join(&part).unwrap_or(Type::DYN),
            });
        }
        Ok(common.unwrap_or(Type::DYN))
    }

    /// Checks one node of the syntax tree, and its children.
    fn node(&mut self, node: &'a Node) -> Result<Checked, String> {
        // Reading a variable or a field costs 1.
        let is_read = matches!(node, Node::Variable(_) | Node::Select(_, _, Access::Plain));
        let mut cost = u64::from(is_read);
        let result = match node {
            Node::Literal(Value::Text(text)) => Type::Simple("string", text.chars().count() as u64),
            Node::Literal(value) => Type::named(value.type_name()),
            Node::Variable(name) => match self.variables.iter().rfind(|(known, _)| known == name) {
                Some((_, found)) => found.clone(),
                None if named_type(name).is_some() => Type::named("type"),
                None => return Err(undeclared(name)),
            },
            Node::Select(operand, field, access) => {
                select(&self.subexpression(operand, &mut cost)?, field, *access)?
            }
            Node::List(items) => {
                let item = self.common_type(
                    items.iter().map(|(item, optional)| (item, *optional)),
                    &mut cost,
                )?;
                Type::List(item.into(), items.len() as u64)
            }
            Node::Map(entries) => {
                let key =
                    self.common_type(entries.iter().map(|(key, ..)| (key, false)), &mut cost)?;
                let value = self.common_type(
                    entries
                        .iter()
                        .map(|(_, value, optional)| (value, *optional)),
                    &mut cost,
                )?;
                Type::Map(key.name(), value.into(), entries.len() as u64)
            }
            Node::Struct(name, fields) => self.construct(name, fields, &mut cost)?,
            Node::Loop(comprehension) => self.check_loop(comprehension, &mut cost)?,
            Node::Call(name, arguments) => return self.call(name, arguments),
        };
        Ok(Checked { result, cost })
    }

    /// Checks an object literal, such as `Object{...}` or `Object.spec{...}` in a mutating
    /// admission policy. The caller allows such literals by declaring a pseudo-variable named
    /// `Object{}`.
    fn construct(
        &mut self,
        name: &str,
        fields: &'a [(String, Node, bool)],
        cost: &mut u64,
    ) -> Result<Type, String> {
        // For `Object.spec`, this is `Object{}`.
        let root = format!("{}{{}}", name.split('.').next().unwrap_or_default());
        let declared = self.variables.iter().find(|(known, _)| *known == root);
        let declared = declared.map(|(_, declared_type)| declared_type.clone());
        let declared = declared
            .ok_or_else(|| format!("{}: this type cannot be constructed here", undeclared(name)))?;
        for (field, value, optional) in fields {
            let wanted = select(&declared, field, Access::Plain)?;
            let given = self.subexpression(value, cost)?;
            let given = if *optional { given.element() } else { given };
            if !given.may_be(wanted.name()) {
                return Err(format!(
                    "expected type of field '{field}' is '{}' but provided type is '{}'",
                    wanted.name(),
                    given.name()
                ));
            }
        }
        Ok(declared)
    }

    /// Checks a macro such as `range.all(x, body)`. Its `fold` says how the body's values are
    /// combined. The cost is that of the range, plus that of one iteration for each element that
    /// the range can have.
    fn check_loop(&mut self, comprehension: &'a Loop, cost: &mut u64) -> Result<Type, String> {
        let range = self.subexpression(&comprehension.range, cost)?;
        // `optMap` and `optFlatMap` take an optional, and all other macros take a list or a map.
        let takes_optional = matches!(comprehension.fold, Fold::OptMap | Fold::OptFlatMap);
        let key = match &range {
            Type::List(..) if !takes_optional => Type::named("int"),
            Type::Map(key, ..) if !takes_optional => Type::Simple(key, 0),
            Type::Optional(_) if takes_optional => Type::DYN,
            Type::Simple("dyn", _) => Type::DYN,
            other => {
                return Err(format!(
                    "expression of type '{}' cannot be range of a comprehension",
                    other.name()
                ));
            }
        };
        let outer_variables = self.variables.len();
        // Two loop variables get the key and the element. A single variable gets the key if the
        // range is a map, and otherwise the element.
        let types = if comprehension.names.len() == 1 && range.name() != "map" {
            vec![range.element()]
        } else {
            vec![key.clone(), range.element()]
        };
        let names = comprehension.names.iter().map(String::as_str);
        self.variables.extend(names.zip(types));
        // An iteration costs 2, plus its filter and its body.
        let mut iteration_cost = 2;
        let filter = match &comprehension.filter {
            Some(filter) => Some(self.subexpression(filter, &mut iteration_cost)?),
            None => None,
        };
        let body = self.subexpression(&comprehension.body, &mut iteration_cost)?;
        self.variables.truncate(outer_variables);
        *cost = cost.saturating_add(iteration_cost.saturating_mul(range.size().max(1)));
        // `condition` is the type of the part that must be a bool: the body or the filter.
        let (condition, result) = match comprehension.fold {
            Fold::All | Fold::Exists | Fold::ExistsOne => (Some(body), Type::BOOL),
            Fold::List => (filter, Type::List(body.into(), range.size())),
            Fold::Map => (filter, Type::Map(key.name(), body.into(), range.size())),
            Fold::MapEntries if !body.may_be("map") => {
                return Err(format!("expected type 'map' but found '{}'", body.name()));
            }
            Fold::MapEntries => (
                filter,
                Type::Map("dyn", body.element().into(), range.size()),
            ),
            Fold::SortBy => (None, range),
            Fold::OptMap => (None, Type::Optional(body.into())),
            Fold::OptFlatMap => (None, body),
        };
        match condition.filter(|given| !given.may_be("bool")) {
            Some(other) => Err(format!("expected type 'bool' but found '{}'", other.name())),
            None => Ok(result),
        }
    }

    /// Checks a call: its arguments, then its overloads, then any literal that can be validated.
    /// `name` is a function, an operator such as `_+_`, or a method such as `.contains`, whose
    /// receiver is the first argument.
    fn call(&mut self, name: &str, arguments: &'a [Node]) -> Result<Checked, String> {
        // These three operators accept any type, so they have no signatures.
        if signatures::of(name).is_empty() && !matches!(name, "_==_" | "_!=_" | "_?_:_") {
            return Err(undeclared(name.trim_start_matches('.')));
        }
        let mut types = Vec::new();
        let mut costs = Vec::new();
        for argument in arguments {
            let checked = self.node(argument)?;
            types.push(checked.result);
            costs.push(checked.cost);
        }
        let result = result_type(name, &types).ok_or_else(|| {
            let names: Vec<_> = types.iter().map(Type::name).collect();
            let name = name.trim_start_matches('.');
            format!(
                "found no matching overload for '{name}' applied to '({})'",
                names.join(", ")
            )
        })?;
        self.validate_literals(name, arguments)?;
        let cost = match (name, costs.as_slice()) {
            // Only one branch of a conditional is evaluated.
            ("_?_:_", [condition, yes, no]) => condition.saturating_add(*yes.max(no)),
            _ => costs
                .into_iter()
                .fold(own_cost(name, &types), u64::saturating_add),
        };
        Ok(Checked { result, cost })
    }

    /// Validates a call's literal regular expression, duration or timestamp at compile time.
    fn validate_literals(&mut self, name: &str, arguments: &[Node]) -> Result<(), String> {
        let invalid =
            |why: String| format!("invalid {} argument: {why}", name.trim_start_matches('.'));
        match arguments {
            [_, Node::Literal(Value::Text(text)), ..] if takes_pattern(name) => {
                self.patterns
                    .add(text)
                    .map_err(|why| invalid(why.to_string()))?;
            }
            [Node::Literal(value)] if matches!(name, "duration" | "timestamp") => {
                library::call(name, std::slice::from_ref(value), &mut Budget::default())
                    .map_err(|why| invalid(why.to_string()))?;
            }
            _ => {}
        }
        Ok(())
    }
}

fn undeclared(name: &str) -> String {
    format!("undeclared reference to '{name}'")
}

/// The type of `operand.field`, `operand.?field` or `has(operand.field)`, according to `access`.
fn select(operand: &Type, field: &str, access: Access) -> Result<Type, String> {
    let found = match operand {
        Type::Optional(inner) if access == Access::Test => return select(inner, field, access),
        Type::Optional(inner) => return select(inner, field, Access::Optional),
        Type::Object(fields) => fields
            .get(&*unescape(field))
            .cloned()
            .ok_or_else(|| format!("undefined field '{field}'"))?,
        Type::Simple(AUTHORIZER, _) if field == "requestResource" => Type::named(RESOURCE_CHECK),
        Type::Map(..) | Type::Simple("dyn", _) => operand.element(),
        other => {
            return Err(format!(
                "type '{}' does not support field selection",
                other.name()
            ));
        }
    };
    Ok(match access {
        Access::Plain => found,
        Access::Optional => Type::Optional(found.into()),
        Access::Test => Type::BOOL,
    })
}

/// The result type of a call, or `None` if no overload matches. In a signature, `same` means the
/// type of the first argument, `element` means its element type, and a leading `?` means an
/// optional of that type.
fn result_type(name: &str, types: &[Type]) -> Option<Type> {
    // These operands must have a common type (`join`), which a signature cannot express.
    match (name, types) {
        ("_==_" | "_!=_", [a, b]) => return a.join(b).map(|_| Type::BOOL),
        ("_?_:_", [condition, a, b]) => return a.join(b).filter(|_| condition.may_be("bool")),
        ("_+_", [a @ Type::List(..), b]) => return a.join(b),
        ("@in", [a, Type::List(b, _)]) => return a.join(b).map(|_| Type::BOOL),
        _ => {}
    }
    let fits = |(wanted, given): (&&str, &Type)| wanted.split('|').any(|name| given.may_be(name));
    let mut matching = signatures::of(name).iter().filter(|signature| {
        signature.parameters.len() == types.len()
            && signature.parameters.iter().zip(types).all(fits)
    });
    let result = matching.next()?.result;
    let first = types.first().cloned().unwrap_or(Type::DYN);
    Some(match result {
        // With a `dyn` argument, overloads with different results can match.
        _ if matching.any(|other| other.result != result) => Type::DYN,
        "same" => first,
        "element" => first.element(),
        "?same" => Type::Optional(first.into()),
        "?element" => Type::Optional(first.element().into()),
        "optional_type" => Type::Optional(Type::DYN.into()),
        "list" => Type::List(Type::DYN.into(), 1),
        "strings" => Type::List(Type::named("string").into(), 1),
        name => Type::named(name),
    })
}

/// The cost of a call itself, without that of its arguments.
fn own_cost(name: &str, types: &[Type]) -> u64 {
    let size = |argument: usize| types.get(argument).map_or(0, Type::size);
    // Scanning a string costs 1 for every 10 characters.
    let scan = |argument| size(argument).div_ceil(10);
    match name {
        _ if takes_pattern(name) => scan(0).saturating_mul(size(1).div_ceil(4)),
        "_&&_" | "_||_" => 0,
        "_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_" => scan(0).min(scan(1)),
        "@in" if matches!(types, [_, Type::List(..)]) => size(1),
        ".contains" => scan(0).saturating_mul(scan(1)),
        ".startsWith" | ".endsWith" => scan(1),
        "sets.contains" | "sets.equivalent" | "sets.intersects" => size(0).saturating_mul(size(1)),
        ".isSorted" | ".sum" | ".min" | ".max" | ".sort" | ".distinct" => size(0),
        ".lowerAscii" | ".upperAscii" | ".trim" | ".substring" | ".replace" | ".split"
        | ".indexOf" | ".lastIndexOf" | "url" | "ip" | "isIP" | "cidr" | "isCIDR" | "quantity"
        | "isQuantity" | "semver" | "isSemver" => scan(0),
        _ => 1,
    }
}
