//! Compiles the nginx directives that change headers, as they appear in an Ingress's snippet
//! annotations. An unsupported edit of a request header is an error, since a backend may trust that
//! header.
//!
//! `words` are a directive's name and arguments. `variables` are the names of the additional nginx
//! variables that a header value may use. Setting a header to an empty value removes it.

use http::{HeaderName, header};

use super::Parsed;
use crate::options::edits::{Edit, Field, header_name};
use crate::options::template::Template;

type Edits = Parsed<Vec<Edit<Template>>>;

const UNSUPPORTED_ARGUMENTS: &str = "has arguments that are not supported";

/// The edits of a directive for request headers, or `None` for any other directive.
pub(super) fn request_edits(words: &[&str], variables: &[String]) -> Option<Edits> {
    let set = |(name, text): (&str, &str)| {
        let name = if name.eq_ignore_ascii_case("host") {
            header::HOST
        } else {
            plain_name(name)?
        };
        Ok(Edit::Request(name, value(text, variables)?))
    };
    let is_for_upgrades = |name: &str| {
        name.eq_ignore_ascii_case("connection") || name.eq_ignore_ascii_case("upgrade")
    };
    Some(match words {
        // The proxy controls `Connection` and `Upgrade` itself, so these edits are ignored.
        ["proxy_set_header", name, _] if is_for_upgrades(name) => Ok(Vec::new()),
        ["proxy_set_header" | "grpc_set_header", name, text] => {
            set((name, text)).map(|edit| vec![edit])
        }
        ["more_set_input_headers", lines @ ..] => {
            lines.iter().map(|line| set(name_and_value(line))).collect()
        }
        ["more_clear_input_headers", lines @ ..] => lines
            .iter()
            .map(|line| set(with_empty_value(line)))
            .collect(),
        _ => return None,
    })
}

/// The edits of a directive for response headers, or `None` for any other directive.
pub(super) fn response_edits(words: &[&str], variables: &[String]) -> Option<Edits> {
    let set =
        |(name, text): (&str, &str)| Ok(Edit::Set(plain_name(name)?, value(text, variables)?));
    let add = |name, text, is_always| {
        Ok(Edit::Add(
            plain_name(name)?,
            value(text, variables)?,
            is_always,
        ))
    };
    let edit = match *words {
        ["more_set_headers", ref lines @ ..] => {
            return Some(lines.iter().map(|line| set(name_and_value(line))).collect());
        }
        ["more_clear_headers", ref lines @ ..] => {
            return Some(
                lines
                    .iter()
                    .map(|line| set(with_empty_value(line)))
                    .collect(),
            );
        }
        ["add_header", name, text] => add(name, text, false),
        ["add_header", name, text, "always"] => add(name, text, true),
        ["proxy_hide_header" | "grpc_hide_header", name] => plain_name(name).map(Edit::Hide),
        ["proxy_redirect", from, to] => Edit::replacing(Field::Location, from, to, variables),
        ["proxy_cookie_path", from, to] => Edit::replacing(Field::CookiePath, from, to, variables),
        ["proxy_cookie_domain", from, to] => {
            Edit::replacing(Field::CookieDomain, from, to, variables)
        }
        _ => return None,
    };
    Some(edit.map(|edit| vec![edit]))
}

fn with_empty_value(line: &str) -> (&str, &str) {
    let (name, _) = name_and_value(line);
    (name, "")
}

fn name_and_value(line: &str) -> (&str, &str) {
    line.split_once(':').unwrap_or((line, ""))
}

/// Parses a header name. Rejects nginx's options (such as `-s`), wildcards and variables.
fn plain_name(name: &str) -> Parsed<HeaderName> {
    if name.starts_with('-') || name.contains(['*', '$']) {
        return Err(UNSUPPORTED_ARGUMENTS);
    }
    header_name(name.trim())
}

/// Parses a header value. Line breaks become spaces, since a long value such as a
/// Content-Security-Policy often spans several lines.
fn value(text: &str, variables: &[String]) -> Parsed<Template> {
    Template::with_variables(text.replace(char::is_control, " ").trim(), variables)
}
