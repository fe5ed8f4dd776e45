//! Parses CEL source text with the `cel` crate, and lowers the result to our own syntax tree of
//! bounded depth.
//!
//! 1. `lenient` rewrites syntax that only earlier releases accepted.
//! 2. `check_depth` refuses a text whose tree would be too deep.
//! 3. The crate's parser builds its own tree.
//! 4. `lower` converts that tree recursively. Every macro becomes a `Loop`: `recognize_macro`
//!    finds those that the parser has expanded, and `lower_call` handles the others.

mod lenient;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue};
use cel::parser::PrattParser;
use cel::parser::pratt_parser::{Lexer, TokenKind};

use crate::signatures;
use crate::syntax::{Access, Fold, Loop, Node};
use crate::value::Value;

const MAX_BYTES: usize = 32 << 10;
const MAX_TOKENS: usize = 8192;
const MAX_DEPTH: usize = 128;
const TYPE_NAMES: &str = "bool bytes double int list map null_type optional_type string type uint google.protobuf.Duration google.protobuf.Timestamp net.IP net.CIDR";

pub(crate) fn parse(source: &str) -> Result<Node, String> {
    if source.len() > MAX_BYTES {
        return Err(format!("expression is longer than {MAX_BYTES} bytes"));
    }
    // If the crate's parser panics, report a syntax error.
    let Ok(parsed) = std::panic::catch_unwind(|| parse_with_crate(source)) else {
        return Err("Syntax error".to_owned());
    };
    lower(&parsed?, 0)
}

fn parse_with_crate(source: &str) -> Result<IdedExpr, String> {
    // Stored rules may use non-standard syntax that earlier releases accepted.
    let source = &lenient::to_standard_syntax(source);
    check_depth(source)?;
    let parser = PrattParser::new().enable_optional_syntax(true);
    parser
        .parse(source)
        .map_err(|failure| match failure.errors.first() {
            Some(error) => format!("<input>:{}:{}: {}", error.pos.0, error.pos.1, error.msg),
            None => String::new(),
        })
}

fn too_deep() -> String {
    format!("expression nests or chains more than {MAX_DEPTH} levels")
}

/// Limits the depth of the syntax tree before parsing, from the tokens alone. The parser limits
/// nested brackets, but not a chain such as `a + b + ...`, in which each operator adds a level.
/// For example, `a + b` has depth 1, and both `a + b + c` and `f(a + b)` have depth 2.
fn check_depth(source: &str) -> Result<(), String> {
    use TokenKind::*;
    /// The state of the scan within one pair of brackets.
    #[derive(Default)]
    struct Group {
        /// The levels that the current chain of operators, selections and calls adds.
        chain: usize,
        /// The number of `?:` operators since the last comma, which nest in each other.
        conditionals: usize,
        /// The greatest depth so far.
        depth: usize,
    }
    let mut lexer = Lexer::new(source);
    let mut tokens = 0;
    // `group` is the innermost open bracket, and `outer` is the stack of those around it.
    let mut group = Group::default();
    let mut outer = Vec::new();
    let mut is_after_dot = false;
    while tokens <= MAX_TOKENS {
        let kind = lexer.lex().kind;
        match kind {
            TokEnd => return Ok(()),
            TokWhitespace | TokComment => continue,
            TokLeftParen | TokLeftBracket | TokLeftBrace => outer.push(std::mem::take(&mut group)),
            TokRightParen | TokRightBracket | TokRightBrace => {
                let inner_depth = group.depth;
                group = outer.pop().unwrap_or_default();
                // The brackets add one level above their content and the chain before them.
                group.chain = group.chain.max(inner_depth) + 1;
            }
            // The next argument or item is a sibling, so its count starts again.
            TokComma => {
                group.chain = 0;
                group.conditionals = 0;
            }
            // The parser builds a balanced tree for a chain of `&&` or `||`, so these add little
            // depth. The two sides of a `:` are siblings. In each case, a new chain starts.
            TokLogicalAnd | TokLogicalOr | TokColon => group.chain = 0,
            // `.?` is an optional field selection, not a conditional.
            TokQuestion if !is_after_dot => group.conditionals += 1,
            TokQuestion | TokIdent | TokInt | TokUint | TokFloat | TokString | TokBytes => {}
            // Any other token, such as `+` or `.`, counts as one more level.
            _ => group.chain += 1,
        }
        group.depth = group.depth.max(group.chain + group.conditionals);
        if group.depth + outer.len() > MAX_DEPTH {
            return Err(too_deep());
        }
        is_after_dot = kind == TokDot;
        tokens += 1;
    }
    Err(format!("expression has more than {MAX_TOKENS} tokens"))
}

/// Returns the expression as a dotted name, such as `a.b.c`, if it consists of nothing else.
fn dotted(expression: &IdedExpr) -> Option<String> {
    match &expression.expr {
        Expr::Ident(name) => Some(name.clone()),
        Expr::Select(select) if !select.test => {
            Some(dotted(&select.operand)? + "." + &select.field)
        }
        _ => None,
    }
}

/// Returns the built-in type with this name, such as `int`. An identifier means that type only if
/// no variable has the name.
pub(crate) fn named_type(name: &str) -> Option<Value> {
    TYPE_NAMES
        .split(' ')
        .find(|known| *known == name)
        .map(Value::Type)
}

fn lower(expression: &IdedExpr, depth: usize) -> Result<Node, String> {
    if depth > MAX_DEPTH {
        return Err(too_deep());
    }
    let lower_child = |expression| lower(expression, depth + 1);
    let unsupported = || "unsupported expression".to_owned();
    Ok(match &expression.expr {
        Expr::Literal(literal) => {
            let value = cel::Value::try_from(literal.to_val().as_ref());
            Node::Literal(Value::import(&value.map_err(|why| why.to_string())?))
        }
        Expr::Ident(name) => Node::Variable(name.clone()),
        // A type's name, such as `net.IP`, is parsed as a field selection.
        Expr::Select(select) => match dotted(expression).and_then(|name| named_type(&name)) {
            Some(named) => Node::Literal(named),
            None => {
                // `test` marks the presence test `has(a.b)`.
                let access = if select.test {
                    Access::Test
                } else {
                    Access::Plain
                };
                Node::Select(
                    lower_child(&select.operand)?.into(),
                    select.field.clone(),
                    access,
                )
            }
        },
        Expr::List(list) => {
            let items = list.elements.iter().enumerate().map(|(index, item)| {
                let is_optional = list.optional_indices.contains(&index);
                Ok((lower_child(item)?, is_optional))
            });
            Node::List(items.collect::<Result<_, String>>()?)
        }
        Expr::Map(map) => {
            let entries = map.entries.iter().map(|entry| match &entry.expr {
                EntryExpr::MapEntry(pair) => Ok((
                    lower_child(&pair.key)?,
                    lower_child(&pair.value)?,
                    pair.optional,
                )),
                EntryExpr::StructField(_) => Err(unsupported()),
            });
            Node::Map(entries.collect::<Result<_, _>>()?)
        }
        Expr::Comprehension(comprehension) => {
            let Macro { fold, filter, body } =
                recognize_macro(comprehension).ok_or("unsupported macro")?;
            Node::Loop(Box::new(Loop {
                fold,
                range: lower_child(&comprehension.iter_range)?,
                names: vec![comprehension.iter_var.clone()],
                filter: filter.map(lower_child).transpose()?,
                body: lower_child(body)?,
            }))
        }
        Expr::Call(call) => lower_call(call, depth)?,
        Expr::Struct(literal) => {
            let fields = literal.entries.iter().map(|entry| match &entry.expr {
                EntryExpr::StructField(member) => Ok((
                    member.field.clone(),
                    lower_child(&member.value)?,
                    member.optional,
                )),
                EntryExpr::MapEntry(_) => Err(unsupported()),
            });
            Node::Struct(literal.type_name.clone(), fields.collect::<Result<_, _>>()?)
        }
        Expr::Unspecified => return Err(unsupported()),
    })
}

/// A macro that the parser has expanded, as `recognize_macro` reconstructs it.
struct Macro<'a> {
    /// How the loop combines the values of its body.
    fold: Fold,
    filter: Option<&'a IdedExpr>,
    body: &'a IdedExpr,
}

impl<'a> Macro<'a> {
    fn unfiltered(fold: Fold, body: &'a IdedExpr) -> Self {
        Self {
            fold,
            filter: None,
            body,
        }
    }
}

/// The parser expands macros such as `all` and `map` into a generic loop. This function recognizes
/// the macro by the loop's step expression:
///
/// ```text
/// all(x, body)           result && body
/// exists(x, body)        result || body
/// map(x, body)           result + [body]
/// map(x, filter, body)   filter ? result + [body] : result
/// filter(x, filter)      filter ? result + [x] : result
/// exists_one(x, body)    body ? result + 1 : result
/// ```
fn recognize_macro(comprehension: &ComprehensionExpr) -> Option<Macro<'_>> {
    let step = &comprehension.loop_step;
    let (filter, addition) = match operator_and_operands(step)? {
        ("_&&_", [_, body]) => return Some(Macro::unfiltered(Fold::All, body)),
        ("_||_", [_, body]) => return Some(Macro::unfiltered(Fold::Exists, body)),
        ("_?_:_", [condition, addition, _]) => (Some(condition), addition),
        _ => (None, step),
    };
    let (_, operands) = operator_and_operands(addition)?;
    match &operands.last()?.expr {
        // `result + [body]`
        Expr::List(added) => Some(Macro {
            fold: Fold::List,
            filter,
            body: added.elements.first()?,
        }),
        // `result + 1`. In `exists_one`, the condition is the body.
        _ => Some(Macro::unfiltered(Fold::ExistsOne, filter?)),
    }
}

fn operator_and_operands(expression: &IdedExpr) -> Option<(&str, &[IdedExpr])> {
    match &expression.expr {
        Expr::Call(call) => Some((&call.func_name, &call.args)),
        _ => None,
    }
}

/// Lowers a call of a function, an operator, a method or a macro.
fn lower_call(call: &CallExpr, depth: usize) -> Result<Node, String> {
    let (name, arguments) = (call.func_name.as_str(), call.args.as_slice());
    let Some(target) = call.target.as_deref() else {
        return lower_function(name, arguments, depth);
    };
    if let ("bind", [variable, value, body]) = (name, arguments)
        && dotted(target).is_some_and(|library| library == "cel")
    {
        return lower_bind(variable, value, body, depth);
    }
    if let Some((fold, variable_count)) = unexpanded_macro(name, arguments.len()) {
        let (variables, rest) = arguments.split_at(variable_count);
        return lower_macro(fold, target, variables, rest, depth);
    }
    // `ip.f()` can call the library function `ip.f`, or the method `f` of a variable named `ip`.
    if let Some(library) = dotted(target) {
        let function = format!("{library}.{name}");
        if has_signature(&function, arguments.len()) {
            return Ok(Node::Call(function, lower_all(arguments, depth)?));
        }
    }
    // A method gets a name that starts with `.`, and its receiver becomes the first argument.
    let with_receiver = std::iter::once(target).chain(arguments);
    Ok(Node::Call(
        format!(".{name}"),
        lower_all(with_receiver, depth)?,
    ))
}

fn has_signature(function: &str, argument_count: usize) -> bool {
    signatures::of(function)
        .iter()
        .any(|signature| signature.parameters.len() == argument_count)
}

/// Lowers the children of a node that is at `depth`.
fn lower_all<'a>(
    children: impl IntoIterator<Item = &'a IdedExpr>,
    depth: usize,
) -> Result<Vec<Node>, String> {
    children
        .into_iter()
        .map(|child| lower(child, depth + 1))
        .collect()
}

/// Lowers a call without a receiver, which is a function or an operator.
fn lower_function(name: &str, arguments: &[IdedExpr], depth: usize) -> Result<Node, String> {
    // The parser also represents the optional selection `a.?b` as such a call.
    if let ("_?._", [operand, field]) = (name, arguments)
        && let Expr::Literal(LiteralValue::String(field_name)) = &field.expr
    {
        return Ok(Node::Select(
            lower(operand, depth + 1)?.into(),
            field_name.inner().to_owned(),
            Access::Optional,
        ));
    }
    // In CEL, `.f()` names the global function `f`. In our tree, a leading dot marks a method.
    let function = name.trim_start_matches('.').to_owned();
    Ok(Node::Call(function, lower_all(arguments, depth)?))
}

/// Lowers `cel.bind(variable, value, body)` to `optional.of(value).optMap(variable, body).value()`.
fn lower_bind(
    variable: &IdedExpr,
    value: &IdedExpr,
    body: &IdedExpr,
    depth: usize,
) -> Result<Node, String> {
    let Expr::Ident(name) = &variable.expr else {
        return Err("cel.bind() variable names must be simple identifiers".to_owned());
    };
    let bound = Node::Loop(Box::new(Loop {
        fold: Fold::OptMap,
        range: Node::Call("optional.of".to_owned(), vec![lower(value, depth + 1)?]),
        names: vec![name.clone()],
        filter: None,
        body: lower(body, depth + 1)?,
    }));
    Ok(Node::Call(".value".to_owned(), vec![bound]))
}

/// If a method call is a macro that the parser does not expand, returns its fold, and how many of
/// its first arguments are loop variables.
fn unexpanded_macro(name: &str, argument_count: usize) -> Option<(Fold, usize)> {
    const ONE_VARIABLE: usize = 1;
    const TWO_VARIABLES: usize = 2;
    match (name, argument_count) {
        ("all", 3) => Some((Fold::All, TWO_VARIABLES)),
        ("exists", 3) => Some((Fold::Exists, TWO_VARIABLES)),
        ("existsOne" | "exists_one", 3) => Some((Fold::ExistsOne, TWO_VARIABLES)),
        ("transformList", 3 | 4) => Some((Fold::List, TWO_VARIABLES)),
        ("transformMap", 3 | 4) => Some((Fold::Map, TWO_VARIABLES)),
        ("transformMapEntry", 3 | 4) => Some((Fold::MapEntries, TWO_VARIABLES)),
        ("sortBy", 2) => Some((Fold::SortBy, ONE_VARIABLE)),
        ("optMap", 2) => Some((Fold::OptMap, ONE_VARIABLE)),
        ("optFlatMap", 2) => Some((Fold::OptFlatMap, ONE_VARIABLE)),
        _ => None,
    }
}

/// Lowers a macro such as `range.transformList(i, v, filter, body)`. `rest` has the arguments after
/// the `variables`: an optional filter, and the body.
fn lower_macro(
    fold: Fold,
    range: &IdedExpr,
    variables: &[IdedExpr],
    rest: &[IdedExpr],
    depth: usize,
) -> Result<Node, String> {
    let lower_child = |expression| lower(expression, depth + 1);
    let names = variables.iter().map(|variable| match &variable.expr {
        Expr::Ident(name) => Ok(name.clone()),
        _ => Err("argument must be a simple name"),
    });
    let (filter, body) = match rest {
        [body] => (None, body),
        [filter, body] => (Some(filter), body),
        _ => return Err("unsupported macro".to_owned()),
    };
    Ok(Node::Loop(Box::new(Loop {
        fold,
        range: lower_child(range)?,
        names: names.collect::<Result<_, _>>()?,
        filter: filter.map(lower_child).transpose()?,
        body: lower_child(body)?,
    })))
}
