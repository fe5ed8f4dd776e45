//! Parses CEL source text with the `cel` crate, and lowers the result to our own syntax tree of
//! bounded depth.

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
    let parsed = std::panic::catch_unwind(|| {
        // Stored rules may use non-standard syntax that earlier releases accepted.
        let source = &lenient::to_standard_syntax(source);
        check_depth(source)?;
        let parser = PrattParser::new().enable_optional_syntax(true);
        parser.parse(source).map_err(|all| {
            let first = all.errors.first();
            first.map_or_else(String::new, |error| {
                format!("<input>:{}:{}: {}", error.pos.0, error.pos.1, error.msg)
            })
        })
    });
    lower(&parsed.map_err(|_| "Syntax error")??, 0)
}

fn too_deep() -> String {
    format!("expression nests or chains more than {MAX_DEPTH} levels")
}

/// Limits the depth of the syntax tree before parsing, from the tokens alone. The parser limits
/// nested brackets, but not a chain such as `a + b + ...`, in which each operator adds a level.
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
    let (mut lexer, mut tokens) = (Lexer::new(source), 0);
    let (mut outer, mut group) = (Vec::new(), Group::default());
    let mut previous = TokComma;
    while tokens <= MAX_TOKENS {
        let kind = lexer.lex().kind;
        match kind {
            TokEnd => return Ok(()),
            TokWhitespace | TokComment => continue,
            TokLeftParen | TokLeftBracket | TokLeftBrace => outer.push(std::mem::take(&mut group)),
            TokRightParen | TokRightBracket | TokRightBrace => {
                let inner = std::mem::replace(&mut group, outer.pop().unwrap_or_default());
                group.chain = group.chain.max(inner.depth) + 1;
            }
            TokComma => (group.chain, group.conditionals) = (0, 0),
            // The parser builds a balanced tree for a chain of `&&` or `||`, so these add little
            // depth.
            TokLogicalAnd | TokLogicalOr | TokColon => group.chain = 0,
            // `.?` is an optional field selection, not a conditional.
            TokQuestion if previous != TokDot => group.conditionals += 1,
            TokQuestion | TokIdent | TokInt | TokUint | TokFloat | TokString | TokBytes => {}
            _ => group.chain += 1,
        }
        group.depth = group.depth.max(group.chain + group.conditionals);
        if group.depth + outer.len() > MAX_DEPTH {
            return Err(too_deep());
        }
        (previous, tokens) = (kind, tokens + 1);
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
            let items = list.elements.iter().enumerate();
            let items = items
                .map(|(at, item)| Ok((lower_child(item)?, list.optional_indices.contains(&at))));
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
            let (fold, filter, body) = standard_macro(comprehension).ok_or("unsupported macro")?;
            Node::Loop(Box::new(Loop {
                fold,
                range: lower_child(&comprehension.iter_range)?,
                names: vec![comprehension.iter_var.clone()],
                filter: filter.map(lower_child).transpose()?,
                body: lower_child(body)?,
            }))
        }
        Expr::Call(call_expr) => call(call_expr, depth)?,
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

/// The parser expands macros such as `all` and `map` into a generic loop. This function recognizes
/// the macro by the loop's step expression. It returns how the macro combines its results, the
/// macro's filter, and its body.
fn standard_macro(
    comprehension: &ComprehensionExpr,
) -> Option<(Fold, Option<&IdedExpr>, &IdedExpr)> {
    fn parts(expression: &IdedExpr) -> Option<(&str, &[IdedExpr])> {
        match &expression.expr {
            Expr::Call(call) => Some((&call.func_name, &call.args)),
            _ => None,
        }
    }
    let (filter, addition) = match parts(&comprehension.loop_step)? {
        ("_&&_", [_, body]) => return Some((Fold::All, None, body)),
        ("_||_", [_, body]) => return Some((Fold::Exists, None, body)),
        ("_?_:_", [filter, addition, _]) => (Some(filter), addition),
        _ => (None, &comprehension.loop_step),
    };
    // `map` and `filter` add a one-element list to the result. `exists_one` adds 1 to a counter,
    // and its body is the condition for doing so.
    match &parts(addition)?.1.last()?.expr {
        Expr::List(added) => Some((Fold::List, filter, added.elements.first()?)),
        _ => Some((Fold::ExistsOne, None, filter?)),
    }
}

/// Lowers a call of a function, a method or a macro. A method gets a name that starts with `.`, and
/// its receiver becomes the first argument.
fn call(call: &CallExpr, depth: usize) -> Result<Node, String> {
    let lower_child = |expression| lower(expression, depth + 1);
    let (name, arguments) = (call.func_name.as_str(), call.args.as_slice());
    let plain = |name: String, receiver: Option<_>| {
        let all = receiver.into_iter().chain(arguments).map(lower_child);
        Ok(Node::Call(name, all.collect::<Result<_, String>>()?))
    };
    let Some(target) = call.target.as_deref() else {
        if let ("_?._", [operand, field]) = (name, arguments)
            && let Expr::Literal(LiteralValue::String(field)) = &field.expr
        {
            return Ok(Node::Select(
                lower_child(operand)?.into(),
                field.inner().to_owned(),
                Access::Optional,
            ));
        }
        return plain(name.trim_start_matches('.').to_owned(), None);
    };
    if let ("bind", [variable, value, body]) = (name, arguments)
        && dotted(target).is_some_and(|library| library == "cel")
    {
        let Expr::Ident(variable) = &variable.expr else {
            return Err("cel.bind() variable names must be simple identifiers".to_owned());
        };
        // Lower `cel.bind` to `optional.of(value).optMap(variable, body).value()`.
        let bound = Node::Loop(Box::new(Loop {
            fold: Fold::OptMap,
            range: Node::Call("optional.of".to_owned(), vec![lower_child(value)?]),
            names: vec![variable.clone()],
            filter: None,
            body: lower_child(body)?,
        }));
        return Ok(Node::Call(".value".to_owned(), vec![bound]));
    }
    // These macros are not expanded by the parser. Their first arguments name the loop variables.
    let (fold, variable_count) = match (name, arguments.len()) {
        ("all", 3) => (Fold::All, 2),
        ("exists", 3) => (Fold::Exists, 2),
        ("existsOne" | "exists_one", 3) => (Fold::ExistsOne, 2),
        ("transformList", 3 | 4) => (Fold::List, 2),
        ("transformMap", 3 | 4) => (Fold::Map, 2),
        ("transformMapEntry", 3 | 4) => (Fold::MapEntries, 2),
        ("sortBy", 2) => (Fold::SortBy, 1),
        ("optMap", 2) => (Fold::OptMap, 1),
        ("optFlatMap", 2) => (Fold::OptFlatMap, 1),
        _ => {
            let qualified = dotted(target).map(|library| format!("{library}.{name}"));
            // `ip.f()` can call the library function `ip.f`, or the method `f` of a variable named
            // `ip`. The library function is chosen only if it has a signature with this many
            // arguments.
            return match qualified.filter(|name| {
                signatures::of(name)
                    .iter()
                    .any(|signature| signature.parameters.len() == arguments.len())
            }) {
                Some(name) => plain(name, None),
                None => plain(format!(".{name}"), Some(target)),
            };
        }
    };
    let (names, rest) = arguments.split_at(variable_count);
    let names = names.iter().map(|name| match &name.expr {
        Expr::Ident(name) => Ok(name.clone()),
        _ => Err("argument must be a simple name"),
    });
    let (body, filter) = rest.split_last().ok_or("unsupported macro")?;
    Ok(Node::Loop(Box::new(Loop {
        fold,
        range: lower_child(target)?,
        names: names.collect::<Result<_, _>>()?,
        filter: filter.first().map(lower_child).transpose()?,
        body: lower_child(body)?,
    })))
}
