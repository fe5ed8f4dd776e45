//! Runs *snippets*, the nginx configuration in an Ingress's annotations, for one request.
//!
//! A backend might interpret a path in several ways, for example with `%2F` as a slash. Each such
//! interpretation of the path gets its own [`Run`]. All text that is matched or copied is charged
//! to the request's [`CpuBudget`].
//!
//! `run_server_snippet` runs a host's snippet, and `run_rule_snippet` that of an Ingress rule.
//! They use:
//!
//! - `run_block` applies a block's `allow` and `deny` list, runs its *steps* (`return`, `rewrite`,
//!   `set` and `if`), and adds its header edits. An `if` calls `run_block` again.
//! - `select_location` finds the `location` block for the current path.
//! - `run_location` runs that block, and turns its result into a response or a new routing.

use caravel_gateway::path::decoded;
use caravel_gateway::pattern::{CpuBudget, Search};
use http::{HeaderValue, StatusCode};

use super::{Block, Condition, Flag, Location, RULE_VARIABLES, Snippet, Step, Subject, Test};
use crate::options::edits::{Edit, Edits};
use crate::options::path_pattern::Refusal;
use crate::options::rewrite::{Rewrite, Rewritten, escaped_in_path};
use crate::options::template::{CAPTURE_GROUPS, Template, Variables};

/// The work that is charged for one directive, in addition to the length of its text.
const DIRECTIVE_COST: usize = 32;
/// The `min_prefix_length` that makes `select_location` consider every prefix.
const ANY_LENGTH: usize = 0;

/// The values of [`RULE_VARIABLES`], the built-in variables that describe the rule and the request.
pub(crate) type RuleVariables = [String; RULE_VARIABLES.len()];

/// How a block ends.
#[derive(PartialEq, Eq)]
pub(crate) enum Flow {
    Continue,
    /// `rewrite ... last`: the remaining steps are skipped, and the new path is routed again.
    Last,
    /// `rewrite ... break`: the path is final.
    Break,
    /// The proxy itself responds with this status. The text is the URL for a redirect, and
    /// otherwise the body.
    Respond(StatusCode, String),
}

/// The state while snippets run for one interpretation of a request.
pub(crate) struct Run<'a> {
    request: &'a Variables<'a>,
    cpu_budget: &'a mut CpuBudget,
    /// The path and the query that the client sent, as this run interprets them.
    sent_target: &'a str,
    /// The values for templates: `$0` to `$9` of the last match, then the [`RULE_VARIABLES`], and
    /// then the variables that `set` has defined.
    values: Vec<String>,
    /// The path and query after a `rewrite`, if there was one.
    pub rewritten_target: Option<String>,
    /// The header changes that the directives have made so far.
    pub edits: Edits,
    /// Whether the innermost block with `allow` or `deny` has denied the client.
    pub is_denied: bool,
    pub content_type: Option<HeaderValue>,
}

/// The kind of text that a regular expression is matched against.
#[derive(Clone, Copy)]
enum Input {
    /// A percent-decoded path. Its groups are encoded again before they are stored.
    DecodedPath,
    Verbatim,
}

impl<'a> Run<'a> {
    pub fn new(
        request: &'a Variables<'a>,
        sent_target: &'a str,
        rule_variables: RuleVariables,
        cpu_budget: &'a mut CpuBudget,
    ) -> Self {
        let values = std::iter::repeat_n(String::new(), CAPTURE_GROUPS)
            .chain(rule_variables)
            .collect();
        Self {
            request,
            cpu_budget,
            sent_target,
            values,
            rewritten_target: None,
            edits: Edits::default(),
            is_denied: false,
            content_type: None,
        }
    }

    /// Runs a `server-snippet`. `rule_path` is the path of the matched Ingress rule. In nginx that
    /// rule is a `location` too, so it wins over the snippet's locations with a shorter prefix.
    pub fn run_server_snippet(
        &mut self,
        snippet: &Snippet,
        rule_path: &str,
    ) -> Result<Flow, Refusal> {
        // Forget the variables that an earlier snippet has defined with `set`.
        self.values.truncate(CAPTURE_GROUPS + RULE_VARIABLES.len());
        let flow = self.run_block(&snippet.block)?;
        if matches!(flow, Flow::Respond(..)) {
            return Ok(flow);
        }
        Ok(self.run_location(snippet, rule_path)?.unwrap_or(flow))
    }

    /// Runs a `configuration-snippet`. As in nginx, if a nested `location` matches, that location
    /// runs instead of the snippet's own `return`, `rewrite`, `set` and `if` steps.
    pub fn run_rule_snippet(&mut self, snippet: &Snippet) -> Result<Flow, Refusal> {
        self.values.truncate(CAPTURE_GROUPS + RULE_VARIABLES.len());
        if self.select_location(&snippet.block, ANY_LENGTH)?.is_none() {
            return self.run_block(&snippet.block);
        }
        // The outer block's `allow`, `deny` and headers still apply, but none of its steps.
        self.run_block_with_steps(&snippet.block, &[])?;
        let rule_path = "";
        Ok(self
            .run_location(snippet, rule_path)?
            .unwrap_or(Flow::Continue))
    }

    /// Runs the snippet's matching `location` block. Returns `None` if no location matches. Unless
    /// the path was rewritten, prefix locations that are shorter than `rule_path` are ignored.
    ///
    /// A location has no backend, so a request must leave it by a response or by a rewrite.
    /// Otherwise nginx would look for a file, and find none:
    ///
    /// ```text
    /// location /a { return 204; }            responds with 204
    /// location /a { deny all; }              responds with 403
    /// location /a { rewrite ^ /b last; }     routes /b again, if no location matches /b
    /// location /a { add_header X-A 1; }      responds with 404
    /// ```
    pub fn run_location(
        &mut self,
        snippet: &Snippet,
        rule_path: &str,
    ) -> Result<Option<Flow>, Refusal> {
        let target_before = self.rewritten_target.clone();
        let min_prefix_length = if target_before.is_some() {
            ANY_LENGTH
        } else {
            decoded(rule_path).len()
        };
        let Some(location) = self.select_location(&snippet.block, min_prefix_length)? else {
            return Ok(None);
        };
        // The location inherits the outer block's denial, and its own `allow` or `deny` can
        // override it, but only inside the location.
        let is_denied_outside = self.is_denied;
        let flow = self.run_block(location)?;
        let is_denied_in_location = std::mem::replace(&mut self.is_denied, is_denied_outside);
        Ok(Some(match flow {
            response @ Flow::Respond(..) => response,
            _ if is_denied_in_location => Flow::Respond(StatusCode::FORBIDDEN, String::new()),
            // The location rewrote the path to one that no location matches, so route it again.
            Flow::Continue | Flow::Last
                if self.rewritten_target != target_before
                    && self.select_location(&snippet.block, ANY_LENGTH)?.is_none() =>
            {
                Flow::Last
            }
            _ => Flow::Respond(StatusCode::NOT_FOUND, String::new()),
        }))
    }

    /// Selects a location as nginx does: an exact match, then the longest prefix if it has `^~`,
    /// then the first regular expression, then the longest prefix.
    fn select_location<'b>(
        &mut self,
        block: &'b Block,
        min_prefix_length: usize,
    ) -> Result<Option<&'b Block>, Refusal> {
        let path = self.path()?;
        // The longest matching prefix so far: its length, whether it has `^~`, and its block.
        let mut longest_length = min_prefix_length;
        let mut is_longest_final = false;
        let mut longest_block = None;
        for (location, inner) in &block.locations {
            match location {
                Location::Exact(whole) if *whole == path => return Ok(Some(inner)),
                Location::Prefix { start, is_final }
                    if start.len() >= longest_length && path.starts_with(start) =>
                {
                    longest_length = start.len();
                    is_longest_final = *is_final;
                    longest_block = Some(inner);
                }
                _ => {}
            }
        }
        for (location, inner) in &block.locations {
            if let Location::Regex(search) = location
                && !is_longest_final
                && self.matches(search, &path, Input::DecodedPath)?.is_some()
            {
                return Ok(Some(inner));
            }
        }
        Ok(longest_block)
    }

    fn run_block(&mut self, block: &Block) -> Result<Flow, Refusal> {
        self.run_block_with_steps(block, &block.steps)
    }

    /// Applies a block's `allow` and `deny` directives and its headers, and runs `steps`.
    fn run_block_with_steps(&mut self, block: &Block, steps: &[Step]) -> Result<Flow, Refusal> {
        // The first `allow` or `deny` that matches the client decides. `all` has no range.
        if !block.access.is_empty() {
            let client = &self.request.client;
            let first = block
                .access
                .iter()
                .find(|(_, range)| range.is_none_or(|range| range.contains(client)));
            self.is_denied = first.is_some_and(|(allows, _)| !allows);
        }
        if block.content_type.is_some() {
            self.content_type.clone_from(&block.content_type);
        }
        // The edits must end up in this order: earlier blocks, this block, its nested `if` blocks.
        // But the steps, which include those `if` blocks, must run first, because this block's
        // headers may use variables that they set. So their edits are collected separately.
        let earlier_edits = std::mem::take(&mut self.edits);
        let flow = self.run_steps(steps)?;
        let nested_edits = std::mem::replace(&mut self.edits, earlier_edits);
        self.append_headers(&block.headers)?;
        self.edits.append_inner(nested_edits)?;
        Ok(flow)
    }

    pub fn append_headers(&mut self, headers: &[Edit<Template>]) -> Result<(), Refusal> {
        let edits = Edits::expand(headers, |template| self.expand(template))?;
        self.edits.append_inner(edits)
    }

    fn run_steps(&mut self, steps: &[Step]) -> Result<Flow, Refusal> {
        for step in steps {
            let flow = match step {
                Step::Return(status, text) => Flow::Respond(*status, self.expand(text)?),
                Step::Rewrite(rewrite, flag) => self.rewrite(rewrite, *flag)?,
                Step::If(branch) => {
                    let (condition, block) = &**branch;
                    if !self.holds(condition)? {
                        continue;
                    }
                    self.run_block(block)?
                }
                Step::Set(position, text) => {
                    let position = CAPTURE_GROUPS + position;
                    self.values
                        .resize(self.values.len().max(position + 1), String::new());
                    self.values[position] = self.expand(text)?;
                    continue;
                }
            };
            if flow != Flow::Continue {
                return Ok(flow);
            }
        }
        Ok(Flow::Continue)
    }

    fn rewrite(
        &mut self,
        (search, rewrite): &(Search, Rewrite),
        flag: Flag,
    ) -> Result<Flow, Refusal> {
        let path = self.path()?;
        let Some(groups) = self.matches(search, &path, Input::DecodedPath)? else {
            return Ok(Flow::Continue);
        };
        let (_, query) = self.url();
        let rewritten = rewrite.apply(self.request, &groups, query, &self.values[CAPTURE_GROUPS..]);
        Ok(match (rewritten.ok_or(Refusal::TooCostly)?, flag) {
            (Rewritten::Redirect(url) | Rewritten::Target(url, _), Flag::Redirect(status)) => {
                Flow::Respond(status, url)
            }
            (Rewritten::Redirect(url), _) => Flow::Respond(StatusCode::FOUND, url),
            (Rewritten::Target(target, _), flag) => {
                self.cpu_budget.spend(target.len())?;
                self.rewritten_target = Some(target);
                match flag {
                    Flag::Last => Flow::Last,
                    Flag::Break => Flow::Break,
                    _ => Flow::Continue,
                }
            }
        })
    }

    fn holds(&mut self, condition: &Condition) -> Result<bool, Refusal> {
        let value = match &condition.subject {
            Subject::Path => self.path()?,
            // A `rewrite` does not change `$request_uri`.
            Subject::RequestUri => self.sent_target.into(),
            Subject::Other(template) => self.expand(template)?.into(),
        };
        self.cpu_budget.spend(DIRECTIVE_COST + value.len())?;
        let holds = match &condition.test {
            Test::IsSet => !value.is_empty() && value != b"0",
            Test::Equals(other) => value == self.expand(other)?.as_bytes(),
            Test::Matches(search) => {
                let input = match condition.subject {
                    Subject::Path => Input::DecodedPath,
                    _ => Input::Verbatim,
                };
                self.matches(search, &value, input)?.is_some()
            }
        };
        Ok(holds != condition.is_negated)
    }

    /// Matches `text` against a regular expression, and stores the groups as `$0` to `$9`.
    fn matches<'t>(
        &mut self,
        search: &Search,
        text: &'t [u8],
        input: Input,
    ) -> Result<Option<Vec<&'t [u8]>>, Refusal> {
        if text.contains(&b'\n') {
            return Err(Refusal::LineBreak);
        }
        let Some(groups) = search.captures(text, self.cpu_budget)? else {
            return Ok(None);
        };
        let mut texts = match input {
            Input::DecodedPath => escaped_in_path(&groups),
            Input::Verbatim => groups
                .iter()
                .map(|group| String::from_utf8_lossy(group).into())
                .collect(),
        };
        texts.resize(CAPTURE_GROUPS, String::new());
        self.values[..CAPTURE_GROUPS].swap_with_slice(&mut texts);
        Ok(Some(groups))
    }

    pub fn spend(&mut self, cost: usize) -> Result<(), Refusal> {
        Ok(self.cpu_budget.spend(cost)?)
    }

    /// The current path and query.
    pub fn url(&self) -> (&str, &str) {
        let target = self.rewritten_target.as_deref().unwrap_or(self.sent_target);
        target.split_once('?').unwrap_or((target, ""))
    }

    /// The current path, percent-decoded as nginx matches it.
    fn path(&mut self) -> Result<Vec<u8>, Refusal> {
        let path = decoded(self.url().0).into_owned();
        self.cpu_budget.spend(DIRECTIVE_COST + path.len())?;
        Ok(path)
    }

    fn expand(&mut self, template: &Template) -> Result<String, Refusal> {
        let text = template
            .expand(self.request, &self.values)
            .ok_or(Refusal::TooCostly)?;
        // Also charge for searching the request, as for a cookie's value.
        self.cpu_budget
            .spend(DIRECTIVE_COST + text.len() + template.scanned_bytes(self.request))?;
        Ok(text)
    }
}
