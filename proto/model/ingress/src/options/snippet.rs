//! Interprets *snippets*: the nginx configuration in ingress-nginx's annotations `server-snippet`
//! and `configuration-snippet`. It supports the directives that published Ingresses use: those for
//! headers, and `return`, `rewrite`, `deny`, `if` and `location`.
//!
//! A snippet cannot reach a file, a socket or another namespace. An unknown directive is an error,
//! since it may be meant to restrict access, and ignoring it would be unsafe.

mod compile;
mod headers;
mod run;
mod syntax;
mod tuning;

use std::time::Duration;

use caravel_gateway::pattern::Search;
use http::{HeaderValue, StatusCode};
use ipnet::IpNet;

use crate::options::edits::Edit;
use crate::options::rewrite::Rewrite;
use crate::options::template::Template;
pub(crate) use run::{Flow, RuleVariables, Run};
pub(crate) use tuning::size;

pub(crate) const MAX_SNIPPET_BYTES: usize = 16 << 10;
/// The most regular expressions in a snippet.
pub(crate) const MAX_EXPRESSIONS: usize = 32;
/// The built-in variables that describe the matched Ingress rule and the request. The variables
/// that `set` defines are numbered after these.
pub(crate) const RULE_VARIABLES: [&str; 7] = [
    "namespace",
    "ingress_name",
    "service_name",
    "service_port",
    "req_id",
    "request_id",
    "server_name",
];

/// The result of parsing. The error is a phrase, which the message to the user puts after the
/// annotation's value.
type Parsed<T> = Result<T, &'static str>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Snippet {
    pub text: Box<str>,
    block: Block,
    /// Whether the snippet may keep a request from the backend, or change its path.
    pub restricts: bool,
    pub uses_request_id: bool,
    pub timeout: Option<Duration>,
    pub max_body: Option<u64>,
    /// The first directive that was ignored. A directive is ignored if it is unsupported but known
    /// not to restrict access.
    pub ignored: Option<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Block {
    steps: Vec<Step>,
    /// The `allow` (true) and `deny` (false) directives, each with its address range, or `None` for
    /// `all`. The first match decides.
    access: Vec<(bool, Option<IpNet>)>,
    headers: Vec<Edit<Template>>,
    locations: Vec<(Location, Block)>,
    content_type: Option<HeaderValue>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// `return`. The template is the URL for a redirect, and otherwise the response body.
    Return(StatusCode, Template),
    /// `rewrite`, with its regular expression and its replacement.
    Rewrite(Box<(Search, Rewrite)>, Flag),
    /// `set`, with the index of the variable.
    Set(usize, Template),
    If(Box<(Condition, Block)>),
}

/// The flag of a `rewrite` directive. `Continue` means that the directive has no flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flag {
    Continue,
    Last,
    Break,
    Redirect(StatusCode),
}

#[derive(Debug, PartialEq, Eq)]
struct Condition {
    subject: Subject,
    test: Test,
    is_negated: bool,
}

/// The value that an `if` tests. `Path` is `$uri` and `RequestUri` is `$request_uri`. These two are
/// tested for every way in which a backend might interpret the path, such as `%2F` as a slash.
#[derive(Debug, PartialEq, Eq)]
enum Subject {
    Path,
    RequestUri,
    Other(Template),
}

#[derive(Debug, PartialEq, Eq)]
enum Test {
    IsSet,
    Equals(Template),
    Matches(Box<Search>),
}

#[derive(Debug, PartialEq, Eq)]
enum Location {
    Exact(Vec<u8>),
    /// A prefix. With `^~` it is final: it takes precedence over regular expressions.
    Prefix {
        start: Vec<u8>,
        is_final: bool,
    },
    Regex(Box<Search>),
}
