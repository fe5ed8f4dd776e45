//! Compiles the parsed directives of a snippet, which is the nginx configuration in an Ingress's
//! `server-snippet` or `configuration-snippet` annotation.
//!
//! `Compiler::block` compiles a list of directives into a `Block`, and calls itself for the content
//! of `location` and `if`. It passes every other directive to `Compiler::directive`. A block keeps
//! its header edits, its `allow` and `deny` list, and its locations apart from its *steps*
//! (`return`, `rewrite`, `set` and `if`), which run in order.

use std::net::IpAddr;

use caravel_api::field::abbreviated;
use caravel_gateway::path::decoded;
use caravel_gateway::pattern::{Search, SearchError};
use http::StatusCode;
use ipnet::IpNet;

use super::syntax::{self, Directive};
use super::{
    Block, Condition, Flag, Location, MAX_EXPRESSIONS, Parsed, RULE_VARIABLES, Snippet, Step,
    Subject, Test, headers, tuning,
};
use crate::options::rewrite::Rewrite;
use crate::options::template::Template;

const MAX_VARIABLES: usize = RULE_VARIABLES.len() + 16;
const UNSUPPORTED: &str = "is not supported";

struct Compiler {
    snippet: Snippet,
    /// A `server-snippet` applies to a whole host, and a `configuration-snippet` to one rule.
    is_server_snippet: bool,
    /// The names of the built-in variables, followed by those that `set` has defined so far.
    variables: Vec<String>,
    /// The number of regular expressions so far.
    expressions: usize,
}

impl Snippet {
    /// # Errors
    /// The snippet is invalid or unsupported. The error is a clause that the caller puts into a
    /// message.
    pub fn parse(text: &str, is_server_snippet: bool) -> Result<Self, String> {
        let directives = syntax::parse(text).map_err(|why| format!("it {why}"))?;
        let mut compiler = Compiler {
            snippet: Self::default(),
            is_server_snippet,
            variables: RULE_VARIABLES.map(String::from).into(),
            expressions: 0,
        };
        let is_outermost = true;
        Ok(Self {
            block: compiler.block(&directives, is_outermost)?,
            text: text.into(),
            uses_request_id: text.contains("req_id") || text.contains("request_id"),
            ..compiler.snippet
        })
    }
}

fn quoted(words: &[&str]) -> String {
    format!("{:?}", abbreviated(&words.join(" ")))
}

impl Compiler {
    fn block(&mut self, directives: &[Directive], is_outermost: bool) -> Result<Block, String> {
        let mut block = Block::default();
        for directive in directives {
            let words = Vec::from_iter(directive.words.iter().map(String::as_str));
            let explain = |why| format!("its directive {} {why}", quoted(&words));
            match (&words[..], &directive.block) {
                (["location", arguments @ ..], Some(inner)) if is_outermost => {
                    let location = self.location(arguments).map_err(explain)?;
                    block.locations.push((location, self.nested_block(inner)?));
                }
                (["if", arguments @ ..], Some(inner)) => {
                    let condition = self.condition(arguments).map_err(explain)?;
                    let body = self.nested_block(inner)?;
                    block.steps.push(Step::If((condition, body).into()));
                }
                (_, Some(_)) => return Err(explain(UNSUPPORTED)),
                (_, None) => self.directive(&words, &mut block).map_err(explain)?,
            }
            // These directives can keep a request from the backend, or change its path.
            self.snippet.restricts |= matches!(
                words[..],
                ["location" | "return" | "rewrite" | "deny" | "internal", ..]
            );
        }
        Ok(block)
    }

    fn nested_block(&mut self, directives: &[Directive]) -> Result<Block, String> {
        let is_outermost = false;
        self.block(directives, is_outermost)
    }

    /// Compiles a directive without a block. An unsupported directive is an error, unless it is
    /// known not to restrict access.
    fn directive(&mut self, words: &[&str], block: &mut Block) -> Parsed<()> {
        if let Some(edits) = headers::request_edits(words, &self.variables) {
            // In ingress-nginx, `proxy_set_header` has no effect in a `server-snippet`. Every
            // location that ingress-nginx generates has its own `proxy_set_header` directives, so
            // the location inherits none from the server.
            if self.is_server_snippet && matches!(words, ["proxy_set_header", ..]) {
                self.ignore(words);
            } else {
                block.headers.extend(edits?);
            }
            return Ok(());
        }
        if let Some(edits) = headers::response_edits(words, &self.variables) {
            // An unsupported edit of a response header is ignored with a warning. For a request
            // header, above, it is an error, because the backend may trust that header.
            match edits {
                Ok(edits) => block.headers.extend(edits),
                Err(_) => self.ignore(words),
            }
            return Ok(());
        }
        match *words {
            [verb @ ("allow" | "deny"), clients] => {
                block.access.push((verb == "allow", range(clients)?))
            }
            // Clients cannot reach an `internal` location, so the 404 precedes all other steps.
            ["internal"] => block.steps.insert(0, self.response("404", "")?),
            ["return", url] if url.contains("://") => block.steps.push(self.response("302", url)?),
            ["return", status] => block.steps.push(self.response(status, "")?),
            ["return", status, text] => block.steps.push(self.response(status, text)?),
            ["rewrite", expression, target, ref flag @ ..] => {
                block.steps.push(self.rewrite(expression, target, flag)?)
            }
            ["set", name, value] => block.steps.push(self.set(name, value)?),
            ["default_type", name] => block.content_type = name.parse().ok(),
            ["client_max_body_size", size] => self.snippet.max_body = Some(tuning::size(size)?),
            [name, value] if tuning::TIMEOUTS.contains(&name) => match tuning::duration(value) {
                None => self.ignore(words),
                timeout => self.snippet.timeout = self.snippet.timeout.max(timeout),
            },
            _ if tuning::needs_no_action(words) => {}
            [name, ..] if tuning::is_optional(name) => self.ignore(words),
            _ => return Err(UNSUPPORTED),
        }
        Ok(())
    }

    /// Skips an unsupported but harmless directive. The first one is recorded, for a warning.
    fn ignore(&mut self, words: &[&str]) {
        self.snippet.ignored.get_or_insert_with(|| quoted(words));
    }

    fn template(&self, text: &str) -> Parsed<Template> {
        Template::with_variables(text, &self.variables)
    }

    /// Compiles a regular expression. An `operator` that ends in `*` makes it case-insensitive.
    fn search(&mut self, operator: &str, expression: &str) -> Parsed<Search> {
        self.expressions += 1;
        if self.expressions > MAX_EXPRESSIONS {
            return Err("exceeds the limit of 32 regular expressions");
        }
        let flags = if operator.ends_with('*') { "(?i)" } else { "" };
        Search::new(&format!("{flags}{expression}")).map_err(SearchError::message)
    }

    fn response(&self, status: &str, text: &str) -> Parsed<Step> {
        // On `return 444`, nginx closes the connection. In this proxy the connection may carry
        // other requests, so respond with 403 instead.
        let status = if status == "444" { "403" } else { status };
        let status = status
            .parse::<StatusCode>()
            .ok()
            .filter(|status| !status.is_informational());
        Ok(Step::Return(
            status.ok_or("has no valid status")?,
            self.template(text)?,
        ))
    }

    fn rewrite(&mut self, expression: &str, target: &str, flag: &[&str]) -> Parsed<Step> {
        let flag = match flag {
            [] => Flag::Continue,
            ["last"] => Flag::Last,
            ["break"] => Flag::Break,
            ["redirect"] => Flag::Redirect(StatusCode::FOUND),
            ["permanent"] => Flag::Redirect(StatusCode::MOVED_PERMANENTLY),
            _ => return Err(UNSUPPORTED),
        };
        let search = self.search("~", expression)?;
        let replacement = Rewrite::parse(target, &self.variables)?;
        Ok(Step::Rewrite((search, replacement).into(), flag))
    }

    /// Compiles `set $variable value`. The step refers to the variable by its index in `variables`.
    fn set(&mut self, variable: &str, value: &str) -> Parsed<Step> {
        let name = variable.strip_prefix('$').ok_or(UNSUPPORTED)?;
        // A snippet may not set a variable that templates already know. Nor may it set those of
        // ingress-nginx, which choose the backend and the authentication service.
        let is_built_in = Template::parse(variable).is_ok()
            || ["proxy_", "pass_", "auth_", "limit_"]
                .iter()
                .any(|start| name.starts_with(start));
        if !self.variables.iter().any(|known| known == name) {
            self.variables.push(name.into());
        }
        // A variable beyond the limit has no position, which is an error below.
        let position = self
            .variables
            .iter()
            .take(MAX_VARIABLES)
            .position(|known| known == name);
        let value = self.template(value)?;
        // A variable must not hold a copy of `$uri`. A condition on the copy would see the path
        // still percent-encoded, so a client could bypass the condition by spelling the path
        // differently.
        if is_built_in || value.has_path() {
            return Err(UNSUPPORTED);
        }
        Ok(Step::Set(
            position.ok_or("exceeds the limit of 16 variables")?,
            value,
        ))
    }

    fn location(&mut self, arguments: &[&str]) -> Parsed<Location> {
        let (modifier, text) = match *arguments {
            [modifier, text] => (modifier, text),
            // The modifier is missing, as in `/a`, or is attached to the text, as in `=/a`.
            [joined] => {
                let text = joined.trim_start_matches(['=', '~', '*']);
                let modifier = &joined[..joined.len() - text.len()];
                (modifier, text)
            }
            _ => return Err(UNSUPPORTED),
        };
        match modifier {
            "~" | "~*" => Ok(Location::Regex(self.search(modifier, text)?.into())),
            "=" => Ok(Location::Exact(decoded(text).into())),
            "" | "^~" if text.starts_with('/') => Ok(Location::Prefix {
                start: decoded(text).into(),
                is_final: modifier == "^~",
            }),
            _ => Err(UNSUPPORTED),
        }
    }

    fn condition(&mut self, arguments: &[&str]) -> Parsed<Condition> {
        let words = without_parentheses(arguments).ok_or(UNSUPPORTED)?;
        let (variable, operator, test) = match words[..] {
            [variable] => (variable, "", Test::IsSet),
            [variable, operator @ ("=" | "!="), text] => {
                (variable, operator, Test::Equals(self.template(text)?))
            }
            [variable, operator @ ("~" | "~*" | "!~" | "!~*"), text] => (
                variable,
                operator,
                Test::Matches(self.search(operator, text)?.into()),
            ),
            _ => return Err(UNSUPPORTED),
        };
        let subject = match variable {
            "$uri" => Subject::Path,
            "$request_uri" => Subject::RequestUri,
            _ => Subject::Other(self.template(variable)?),
        };
        Ok(Condition {
            subject,
            test,
            is_negated: operator.starts_with('!'),
        })
    }
}

/// Strips the parentheses around a condition. Each parenthesis may be a separate word, or be
/// attached to its neighbour.
fn without_parentheses<'a>(arguments: &[&'a str]) -> Option<Vec<&'a str>> {
    let (first, rest) = arguments.split_first()?;
    let first = first.strip_prefix('(')?;
    let mut words: Vec<&'a str> = Vec::new();
    if !first.is_empty() {
        words.push(first);
    }
    words.extend(rest);
    let last = words.pop()?.strip_suffix(')')?;
    if !last.is_empty() {
        words.push(last);
    }
    Some(words)
}

/// Parses the argument of `allow` or `deny`. `None` stands for `all`.
fn range(clients: &str) -> Parsed<Option<IpNet>> {
    if clients == "all" {
        return Ok(None);
    }
    let range = clients
        .parse()
        .or_else(|_| clients.parse::<IpAddr>().map(IpNet::from));
    range.map(Some).map_err(|_| "has no address or CIDR")
}
