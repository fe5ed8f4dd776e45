//! Rewrites CEL syntax that Caravel 0.5 and earlier accepted and that today's parser rejects.
//! Stored rules may still use that syntax, namely line breaks in quotes, vertical tabs, `(Name){}`
//! and `!-x`.

use cel::parser::pratt_parser::Lexer;
use cel::parser::pratt_parser::TokenKind::{self, *};

struct Token {
    kind: TokenKind,
    text: String,
    /// The whitespace and comments that follow the token.
    trailing: String,
}

/// Returns the standard expression with the same meaning.
pub(super) fn to_standard_syntax(source: &str) -> String {
    let mut tokens = tokens(source);
    unwrap_type_names(&mut tokens);
    nest_unary_operators(&mut tokens);
    let parts = tokens
        .iter()
        .flat_map(|token| [&token.text, &token.trailing]);
    parts.map(String::as_str).collect()
}

/// Splits the source into tokens. An empty dummy token comes first, to hold leading whitespace. The
/// last token is `TokEnd`, which holds any remaining text that the lexer rejected.
fn tokens(source: &str) -> Vec<Token> {
    let token = |kind, text| Token {
        kind,
        text,
        trailing: String::new(),
    };
    let one_line = source.replace(['\n', '\r', '\x0b'], " ");
    // The dummy token is a comma, because a comma is neither an operand nor a unary operator.
    let mut tokens = vec![token(TokComma, String::new())];
    let mut rest = source;
    loop {
        // Scan a copy without line breaks, so that the lexer accepts a quoted string that has line
        // breaks. A comment is scanned in the original, because it ends at a line break.
        let scanned = if rest.starts_with("//") {
            rest
        } else {
            &one_line[source.len() - rest.len()..]
        };
        let next = Lexer::new(scanned).lex();
        if matches!(next.kind, TokEnd | TokError) {
            tokens.push(token(TokEnd, rest.to_owned()));
            return tokens;
        }
        let (text, after) = rest.split_at(next.end);
        match (next.kind, tokens.last_mut()) {
            (TokWhitespace | TokComment, Some(last)) => last.trailing += &text.replace('\x0b', " "),
            (TokString | TokBytes, _) => {
                tokens.push(token(next.kind, triple_quoted_if_multiline(text)))
            }
            _ => tokens.push(token(next.kind, text.to_owned())),
        }
        rest = after;
    }
}

/// Triples the quotes of a literal that has line breaks.
fn triple_quoted_if_multiline(literal: &str) -> String {
    let (prefix, body) = literal.split_at(literal.find(['\'', '"']).unwrap_or(0));
    let two_quotes = body[..1].repeat(2);
    if body.contains(['\n', '\r']) && !body.starts_with(&two_quotes) {
        format!("{prefix}{two_quotes}{body}{two_quotes}")
    } else {
        literal.to_owned()
    }
}

/// Rewrites `(Name){` as `Name{`.
fn unwrap_type_names(tokens: &mut [Token]) {
    for at in 0..tokens.len() {
        if tokens[at].kind != TokLeftBrace {
            continue;
        }
        // Walk backwards over the name before the brace, and blank out its parentheses.
        let mut depth = 0;
        for token in tokens[..at].iter_mut().rev() {
            match token.kind {
                TokIdent | TokReservedWord | TokDot => continue,
                TokRightParen => depth += 1,
                TokLeftParen if depth > 0 => depth -= 1,
                _ => break,
            }
            token.text = " ".to_owned();
        }
    }
}

/// Rewrites `!-x` as `!(-x)`, and `-!x` as `-(!x)`. The parenthesis is opened between two different
/// unary operators. It is closed where the operand ends, after any selections, calls and indexes:
/// `!-a.b[0] || c` becomes `!(-a.b[0]) || c`.
fn nest_unary_operators(tokens: &mut [Token]) {
    // For each added parenthesis that is not closed yet, the bracket nesting depth at which it was
    // opened.
    let mut open = Vec::new();
    let mut depth = 0;
    let mut previous_unary = None;
    for at in 1..tokens.len() {
        let kind = tokens[at].kind;
        let previous = &mut tokens[at - 1];
        let follows_operand = ends_operand(previous.kind);
        let extends_operand = matches!(kind, TokDot | TokLeftParen | TokLeftBracket | TokLeftBrace);
        if follows_operand && !extends_operand {
            while open.pop_if(|opened| *opened == depth).is_some() {
                previous.text.push(')');
            }
        }
        // After an operand, a minus sign is a subtraction.
        let is_unary = !follows_operand && matches!(kind, TokExclamation | TokMinus);
        if is_unary && previous_unary.is_some_and(|operator| operator != kind) {
            previous.text.push('(');
            open.push(depth);
        }
        previous_unary = is_unary.then_some(kind);
        match kind {
            TokLeftParen | TokLeftBracket | TokLeftBrace => depth += 1,
            TokRightParen | TokRightBracket | TokRightBrace => depth -= 1,
            _ => {}
        }
    }
}

fn ends_operand(kind: TokenKind) -> bool {
    matches!(
        kind,
        TokIdent | TokReservedWord | TokNull | TokTrue | TokFalse
    ) || matches!(kind, TokInt | TokUint | TokFloat | TokString | TokBytes)
        || matches!(kind, TokRightParen | TokRightBracket | TokRightBrace)
}

#[cfg(test)]
mod tests {
    use crate::Program;

    #[test]
    fn earlier_syntax_is_rewritten() {
        for (source, expected) in [
            ("'a\nb' + \"\\\"\r\"", "'''a\nb''' + \"\"\"\\\"\r\"\"\""),
            ("br'\n\\'", "br'''\n\\'''"),
            ("1\x0b+ '\x0b'", "1 + '\x0b'"),
            ("f((Object).spec{a: 1})", "f( Object .spec{a: 1})"),
            ("!-a.?b[0].c(1 - 2) || d", "!(-a.?b[0].c(1 - 2)) || d"),
            ("[-!!-a] // b", "[-(!!(-a))] // b"),
            ("!--a // b", "!(--a) // b"),
        ] {
            assert_eq!(super::to_standard_syntax(source), expected);
            Program::parse(source).unwrap();
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        for source in [
            "",
            " a // it's\n+ 'é' // '",
            "'''a\nb''' + ''",
            "a - !b && f({1: (c)}) in {}",
            "a + é 'b",
        ] {
            assert_eq!(super::to_standard_syntax(source), source);
        }
    }
}
