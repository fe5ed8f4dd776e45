//! Evaluates a CEL expression tree, and charges the budget for each node before evaluating it.
//!
//! Operators have the parser's names, such as `_+_`. A name that starts with a dot is a method,
//! whose receiver is the first argument. The [`Host`] is the API server, which supplies the
//! variables of an admission policy.
//!
//! `Evaluator::node` is recursive. It passes functions and operators to `call`, and macros such as
//! `all` to `evaluate_loop`, which runs `iteration` for each element.

use std::collections::BTreeMap;

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::host::{AUTHORIZER, Host};
use crate::library;
use crate::parse::named_type;
use crate::pattern_cost;
use crate::signatures::takes_pattern;
use crate::syntax::{Access, Fold, Loop, Node, unescape};
use crate::value::{Evaluated, Value};

pub(crate) fn evaluate(
    node: &Node,
    variables: &[(&str, Value)],
    host: Option<&dyn Host>,
    budget: &mut Budget,
) -> Evaluated {
    Evaluator {
        variables: variables.to_vec(),
        host,
        budget,
    }
    .node(node)
}

struct Evaluator<'a> {
    variables: Vec<(&'a str, Value)>,
    host: Option<&'a dyn Host>,
    budget: &'a mut Budget,
}

impl<'a> Evaluator<'a> {
    fn node(&mut self, node: &'a Node) -> Evaluated {
        self.budget.spend(node_cost(node))?;
        match node {
            Node::Literal(value) => Ok(value.clone()),
            // Search from the end, so that an inner loop's variable shadows an outer one. An
            // unknown name may be a variable of the host, or a type such as `int`.
            Node::Variable(name) => match self.variables.iter().rfind(|(known, _)| known == name) {
                Some((_, value)) => Ok(value.clone()),
                None => self
                    .host
                    .and_then(|host| host.variable(name))
                    .or_else(|| named_type(name))
                    .ok_or_else(|| Failure::of(format!("no such attribute: {name}"))),
            },
            Node::Select(operand, field, access) => match self.host_of_variables(operand) {
                Some(host) => {
                    // This is `variables.NAME`. The policy defines it by another expression, which
                    // the host evaluates.
                    let value = self.budget.nested(|budget| host.composed(field, budget))?;
                    Ok(match access {
                        Access::Plain => value,
                        Access::Optional => Value::optional(Some(value)),
                        Access::Test => Value::Bool(true),
                    })
                }
                None => select(&self.node(operand)?, field, *access),
            },
            Node::Struct(_, fields) => {
                let mut members = BTreeMap::new();
                for (field, value, optional) in fields {
                    if let Some(value) = self.entry(value, *optional)? {
                        members.insert(unescape(field).as_ref().into(), value);
                    }
                }
                Ok(Value::Object(members.into()))
            }
            Node::List(items) => {
                let mut list = Vec::new();
                for (item, optional) in items {
                    list.extend(self.entry(item, *optional)?);
                }
                Ok(Value::list(list))
            }
            Node::Map(entries) => {
                let mut map = BTreeMap::new();
                for (key, value, optional) in entries {
                    let key = self.node(key)?.key(self.budget)?;
                    if let Some(value) = self.entry(value, *optional)? {
                        map.insert(key, value);
                    }
                }
                Ok(Value::Map(map.into()))
            }
            Node::Call(name, arguments) => self.call(name, arguments),
            Node::Loop(comprehension) => self.evaluate_loop(comprehension),
        }
    }

    /// Returns the host if `operand` is the name `variables` in an admission policy, and no loop
    /// variable shadows that name.
    fn host_of_variables(&self, operand: &Node) -> Option<&'a dyn Host> {
        let is_variables = matches!(operand, Node::Variable(name) if name == "variables");
        self.host
            .filter(|_| is_variables && self.variables.iter().all(|(name, _)| *name != "variables"))
    }

    /// Evaluates an element of a list, map or struct literal. An `optional` element, as in `[?x]`,
    /// is unwrapped, and gives `None` if it is absent.
    fn entry(&mut self, node: &'a Node, optional: bool) -> Result<Option<Value>, Failure> {
        match self.node(node)? {
            value if !optional => Ok(Some(value)),
            Value::Optional(inner) => Ok(inner.as_deref().cloned()),
            _ => Err(Failure::NoSuchOverload),
        }
    }

    /// Evaluates a call. The first three arms may skip an argument. Every other function gets all
    /// its arguments evaluated.
    fn call(&mut self, name: &str, arguments: &'a [Node]) -> Evaluated {
        match (name, arguments) {
            ("_&&_" | "_||_", _) => short_circuit(
                name == "_||_",
                arguments.iter().map(|argument| self.node(argument)),
            ),
            ("_?_:_", [condition, yes, no]) => {
                let chosen = if self.node(condition)?.truth()? {
                    yes
                } else {
                    no
                };
                self.node(chosen)
            }
            (".or" | ".orValue", [first, second]) => match self.entry(first, true)? {
                Some(value) if name == ".or" => Ok(Value::optional(Some(value))),
                Some(value) => Ok(value),
                None => self.node(second),
            },
            _ => {
                let values = arguments
                    .iter()
                    .map(|argument| self.node(argument))
                    .collect::<Result<Vec<_>, _>>()?;
                // The methods of the `authorizer` library need the host.
                if let (Some(host), [Value::Authorization(authorization), rest @ ..]) =
                    (self.host, &values[..])
                    && name.starts_with('.')
                {
                    return authorization.call(name, rest, host, self.budget);
                }
                // Charge for compiling a regular expression before the library uses it.
                if takes_pattern(name)
                    && let Some(Value::Text(text)) = values.get(1)
                {
                    let is_literal = matches!(arguments.get(1), Some(Node::Literal(_)));
                    pattern_cost::charge(text, is_literal, self.budget)?;
                }
                library::call(name, &values, self.budget)
            }
        }
    }

    /// Evaluates a loop's body for one element. `bound` has the values of the loop variables.
    /// Returns `None` if the filter rejects the element.
    fn iteration(
        &mut self,
        comprehension: &'a Loop,
        bound: &[Value],
    ) -> Result<Option<Value>, Failure> {
        self.budget.spend(2 * COST_UNIT)?;
        let outer = self.variables.len();
        self.variables.extend(
            comprehension
                .names
                .iter()
                .map(String::as_str)
                .zip(bound.iter().cloned()),
        );
        let is_selected = match &comprehension.filter {
            Some(filter) => self.node(filter).and_then(Value::truth),
            None => Ok(true),
        };
        // The loop variables must be removed after an error too, so `?` is not used here.
        let value = match is_selected {
            Ok(true) => self.node(&comprehension.body).map(Some),
            Ok(false) => Ok(None),
            Err(failure) => Err(failure),
        };
        self.variables.truncate(outer);
        value
    }

    /// Evaluates a macro. The iterators are lazy, so `all` and `exists` can stop early. For
    /// `[7, 8].map(x, x + 1)`, they yield:
    ///
    /// ```text
    /// pairs        [0, 7]  [1, 8]    the index or key, and the element
    /// iterations   (8, 7)  (9, 8)    the body's value, and the first loop variable
    /// values       8       9         the body's value alone
    /// ```
    ///
    /// The last `match` combines the values as the macro's `fold` says. `sortBy` and `transformMap`
    /// also need the loop variable, so they read `iterations`.
    fn evaluate_loop(&mut self, comprehension: &'a Loop) -> Evaluated {
        let range = self.node(&comprehension.range)?;
        let loops_over_optional = matches!(comprehension.fold, Fold::OptMap | Fold::OptFlatMap);
        // Each pair is an index or key, and a value. `optMap` and `optFlatMap` loop over an
        // optional, which gives at most one pair. That pair has null in place of a key.
        let pairs: Box<dyn Iterator<Item = [Value; 2]>> = match (&range, loops_over_optional) {
            (Value::List(items, _), false) => Box::new(
                (0..)
                    .zip(items.iter())
                    .map(|(at, item)| [Value::Int(at), item.clone()]),
            ),
            (Value::Map(map) | Value::Object(map) | Value::DeviceDomains(map), false) => Box::new(
                map.iter()
                    .map(|(key, value)| [Value::of_key(key), value.clone()]),
            ),
            (Value::Optional(inner), true) => Box::new(
                inner
                    .iter()
                    .map(|inner_value| [Value::Null, (**inner_value).clone()]),
            ),
            _ => return Err(Failure::NoSuchOverload),
        };
        let is_map = matches!(
            range,
            Value::Map(_) | Value::Object(_) | Value::DeviceDomains(_)
        );
        // `first` is where the loop variables start in each pair. A loop with one variable binds
        // the key for a map, but the value for anything else.
        let binds_only_value = comprehension.names.len() == 1 && !is_map;
        let first = if binds_only_value { 1 } else { 0 };
        let mut iterations =
            pairs.filter_map(|pair| match self.iteration(comprehension, &pair[first..]) {
                Ok(Some(value)) => Some(Ok((value, pair[first].clone()))),
                Ok(None) => None,
                Err(failure) => Some(Err(failure)),
            });
        let mut values = iterations
            .by_ref()
            .map(|iteration| iteration.map(|(value, _)| value));
        match comprehension.fold {
            Fold::All | Fold::Exists => short_circuit(comprehension.fold == Fold::Exists, values),
            Fold::ExistsOne => {
                let count: Result<usize, _> =
                    values.map(|value| value?.truth().map(usize::from)).sum();
                Ok(Value::Bool(count? == 1))
            }
            Fold::List => Ok(Value::list(values.collect::<Result<Vec<_>, _>>()?)),
            Fold::OptMap => Ok(Value::optional(values.next().transpose()?)),
            Fold::OptFlatMap => values.next().unwrap_or(Ok(Value::Optional(None))),
            Fold::SortBy => library::sort(iterations.collect::<Result<_, _>>()?, self.budget),
            Fold::MapEntries => merge_maps(values.collect::<Result<_, _>>()?, self.budget),
            Fold::Map => {
                let iterations: Vec<_> = iterations.collect::<Result<_, _>>()?;
                self.budget.spend(30 * COST_UNIT)?;
                let entries = iterations
                    .into_iter()
                    .map(|(value, key)| Ok((key.key(self.budget)?, value)));
                Ok(Value::Map(
                    entries.collect::<Result<BTreeMap<_, _>, Failure>>()?.into(),
                ))
            }
        }
    }
}

/// The cost of one node, without that of its children. The budget counts in fractions of a unit of
/// cost, and `COST_UNIT` is one whole unit.
fn node_cost(node: &Node) -> usize {
    match node {
        Node::Literal(_) => 1,
        Node::Variable(name) | Node::Select(_, name, _) => COST_UNIT.max(name.len() / 4),
        Node::List(items) => 10 * COST_UNIT + items.len() * 4,
        Node::Map(entries) => (30 + entries.len()) * COST_UNIT,
        Node::Struct(_, fields) => (40 + fields.len()) * COST_UNIT,
        Node::Call(..) => COST_UNIT / 2,
        Node::Loop(_) => COST_UNIT,
    }
}

/// Merges maps, and fails on a duplicate key.
fn merge_maps(maps: Vec<Value>, budget: &mut Budget) -> Evaluated {
    let mut all = BTreeMap::new();
    for map in maps {
        let Value::Map(entries) = map else {
            return Err(Failure::NoSuchOverload);
        };
        for (key, value) in entries.iter() {
            budget.spend(COST_UNIT + Value::of_key(key).byte_length())?;
            if all.insert(key.clone(), value.clone()).is_some() {
                return Err(Failure::of(format!(
                    "insert failed: key {key} already exists"
                )));
            }
        }
    }
    Ok(Value::Map(all.into()))
}

/// Evaluates `||` (`decisive` is true) or `&&` (false). If any operand equals `decisive`, that is
/// the result, even if other operands have non-fatal errors.
fn short_circuit(decisive: bool, operands: impl Iterator<Item = Evaluated>) -> Evaluated {
    let mut result = Ok(Value::Bool(!decisive));
    for operand in operands {
        match operand.and_then(Value::truth) {
            Ok(truth) if truth == decisive => return Ok(Value::Bool(decisive)),
            Ok(_) => {}
            Err(failure) if failure.is_fatal() => return Err(failure),
            // Keep the first error, and go on, because a later operand may be decisive.
            Err(failure) if result.is_ok() => result = Err(failure),
            Err(_) => {}
        }
    }
    result
}

/// Selects a field. The access is `Plain` for `a.b`, `Optional` for `a.?b`, and `Test` for
/// `has(a.b)`.
fn select(operand: &Value, field: &str, access: Access) -> Evaluated {
    // Selecting from an optional gives an optional, so `a.?b.c` means `a.?b.?c`.
    let access = match (operand, access) {
        (Value::Optional(_), Access::Plain) => Access::Optional,
        _ => access,
    };
    let empty;
    let found = match operand {
        // A device selector may name a domain in which the device has no attributes or capacities.
        // Such a domain reads as an empty map.
        Value::DeviceDomains(_) => {
            empty = Value::Map(Default::default());
            operand.member(field).or(Some(&empty))
        }
        Value::Optional(Some(inner)) => return select(inner, field, access),
        Value::Authorization(authorization)
            if authorization.type_name == AUTHORIZER && field == "requestResource" =>
        {
            return Ok(authorization.request_resource());
        }
        // For `has` and `.?`, a field that is null counts as absent.
        Value::Object(_) => operand
            .member(&unescape(field))
            .filter(|member_value| access == Access::Plain || !matches!(member_value, Value::Null)),
        _ => operand.member(field),
    };
    match access {
        Access::Test => Ok(Value::Bool(found.is_some())),
        Access::Optional => Ok(Value::optional(found.cloned())),
        Access::Plain => found
            .cloned()
            .ok_or_else(|| Failure::of(format!("no such key: {field}"))),
    }
}
