//! One Ingress of the built-in class, compiled for the routing table. It does not depend on any other Ingress.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressRule};

use crate::budget;
use crate::claims::{self, Claim, Rank};
use crate::class::is_ours;
use crate::options::{Options, SharedWith};
use crate::problem::Problem;
use crate::served;
use crate::tls::certificates;

/// The host of the rules that have none.
pub(crate) const ANY: &str = "";
/// It bounds the work of routing one request.
pub(crate) const MAX_PATH: usize = 1024;
/// Of one Ingress.
pub(crate) const MAX_PROBLEMS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Number(i32),
    Name(String),
}

#[derive(Debug, PartialEq, Eq)]
pub struct Backend {
    pub ingress: Arc<ObjectName>,
    /// In the Ingress's namespace.
    pub service: String,
    pub port: Port,
    pub options: Arc<Options>,
    /// Its position in [`Rules::backends`].
    pub index: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Rules {
    pub name: Arc<ObjectName>,
    /// Each port of a Service once.
    pub backends: Vec<Backend>,
    /// The Secrets that it gives for its hosts, each once.
    pub secrets: Vec<ObjectName>,
    /// Its part of the namespace's budget.
    pub cost: usize,
    pub(crate) created: Rank,
    pub(crate) shared_with: SharedWith,
    pub(crate) items: Vec<Item>,
    pub(crate) problems: Vec<Problem>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub host: Arc<str>,
    /// That of its claim. Within a host, which one namespace has, it is the Ingress's age.
    pub rank: Rank,
    pub kind: Kind,
}

/// The numbers are positions in [`Rules::backends`] and [`Rules::secrets`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Host,
    Exact(Box<str>, usize),
    /// Without its last slash.
    Prefix(Box<str>, usize),
    Default(usize),
    Certificate(usize),
}

struct Compiler<'a> {
    rules: Rules,
    options: Arc<Options>,
    ranks: BTreeMap<Claim<'a>, Rank>,
    backends: HashMap<(&'a str, Port), usize>,
    secrets: HashMap<&'a str, usize>,
    /// Each with whether a rule names it, and not only `tls`.
    hosts: BTreeMap<&'a str, (Arc<str>, bool)>,
}

impl Rules {
    /// `None` for an Ingress of another class.
    pub fn of(ingress: &Ingress) -> Option<Self> {
        if !is_ours(ingress) {
            return None;
        }
        let meta = &ingress.metadata;
        let part = served::part(ingress);
        let (options, shared_with, ignored) = Options::parse(part.and(meta.annotations.as_ref()));
        let mut compiler = Compiler {
            rules: Self {
                name: ObjectName::new(meta.namespace(), meta.name()).into(),
                backends: Vec::new(),
                secrets: Vec::new(),
                cost: budget::cost(ingress),
                created: claims::created(ingress),
                shared_with,
                items: Vec::new(),
                problems: Vec::new(),
            },
            options: options.into(),
            ranks: claims::ranks(ingress),
            backends: HashMap::new(),
            secrets: HashMap::new(),
            hosts: BTreeMap::new(),
        };
        if let Some(message) = served::problem(ingress) {
            compiler.report("BudgetExceeded", message);
        }
        let Some((spec, rules)) = part else {
            return Some(compiler.rules);
        };
        for problem in ignored {
            compiler.report(problem.reason, problem.message);
        }
        let default = spec.default_backend.as_ref();
        let default = default.and_then(|backend| compiler.backend(backend));
        match rules {
            [] => _ = compiler.host(ANY, true),
            rules => rules.iter().for_each(|rule| compiler.rule(rule)),
        }
        compiler.finish(default, &certificates(spec));
        Some(compiler.rules)
    }
}

impl<'a> Compiler<'a> {
    fn rule(&mut self, rule: &'a IngressRule) {
        let host = self.host(rule.host.as_deref().unwrap_or(ANY), true);
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            if path.path.as_ref().is_some_and(|text| text.len() > MAX_PATH) {
                let message = format!("a path of more than {MAX_PATH} bytes is not served");
                self.report("InvalidPath", message);
            } else if let Some(backend) = self.backend(&path.backend) {
                let claim = Claim::of_path(path);
                let kind = match claim {
                    Claim::PathPrefix(text) if self.options.guards_patterns && *host != *ANY => {
                        Kind::Prefix(literal_segments(text).into(), backend)
                    }
                    Claim::ExactPath(text) => Kind::Exact(text.into(), backend),
                    Claim::PathPrefix(text) => Kind::Prefix(text.into(), backend),
                    _ => continue,
                };
                self.add(&host, claim, kind);
            }
        }
    }

    /// Gives each host its default backend and its certificate.
    fn finish(&mut self, default: Option<usize>, certificates: &BTreeMap<&'a str, &'a str>) {
        if self.hosts.contains_key(ANY) {
            for host in certificates.keys() {
                self.host(host, false);
            }
        }
        for (name, (host, has_rule)) in std::mem::take(&mut self.hosts) {
            if let Some(backend) = default.filter(|_| has_rule) {
                self.add(&host, Claim::DefaultBackend, Kind::Default(backend));
            }
            let wildcard = wildcard_of(name).unwrap_or_default();
            let mut names = [name, &wildcard, ANY].into_iter();
            if let Some(secret) = names.find_map(|name| certificates.get(name)) {
                let secret = self.secret(secret);
                self.add(&host, Claim::DefaultCertificate, Kind::Certificate(secret));
            }
        }
        self.rules.items.shrink_to_fit();
        self.rules.backends.shrink_to_fit();
    }

    fn host(&mut self, name: &'a str, has_rule: bool) -> Arc<str> {
        if let Some((host, _)) = self.hosts.get(name) {
            return host.clone();
        }
        let host = Arc::<str>::from(name);
        self.hosts.insert(name, (host.clone(), has_rule));
        if let Some(&rank) = self.ranks.get(&Claim::Host(name)) {
            let (host, kind) = (host.clone(), Kind::Host);
            self.rules.items.push(Item { host, rank, kind });
        }
        host
    }

    /// `hostless` is what the item claims if it has no host.
    fn add(&mut self, host: &Arc<str>, hostless: Claim<'a>, kind: Kind) {
        let claimed = self.ranks.get(&hostless).filter(|_| **host == *ANY);
        let (host, rank) = (host.clone(), *claimed.unwrap_or(&self.rules.created));
        self.rules.items.push(Item { host, rank, kind });
    }

    fn backend(&mut self, given: &'a IngressBackend) -> Option<usize> {
        let Some(service) = &given.service else {
            self.report("UnsupportedBackend", "only Services can be backends".into());
            return None;
        };
        let port = service.port.as_ref()?;
        let number = port.number.filter(|number| *number != 0).map(Port::Number);
        let port = number.or_else(|| port.name.clone().map(Port::Name))?;
        let known = self.backends.entry((&service.name, port.clone()));
        Some(*known.or_insert_with(|| {
            let index = self.rules.backends.len();
            self.rules.backends.push(Backend {
                ingress: self.rules.name.clone(),
                service: service.name.clone(),
                port,
                options: self.options.clone(),
                index,
            });
            index
        }))
    }

    fn secret(&mut self, name: &'a str) -> usize {
        *self.secrets.entry(name).or_insert_with(|| {
            let name = ObjectName::new(&self.rules.name.namespace, name);
            self.rules.secrets.push(name);
            self.rules.secrets.len() - 1
        })
    }

    fn report(&mut self, reason: &'static str, message: String) {
        let problems = &mut self.rules.problems;
        let problem = Problem { reason, message };
        if problems.len() < MAX_PROBLEMS && !problems.contains(&problem) {
            problems.push(problem);
        }
    }
}

/// The first few annotations that have no effect on a built-in Ingress, or that close it.
pub fn annotation_problems(annotations: Option<&BTreeMap<String, String>>) -> Vec<Problem> {
    let mut problems = Options::parse(annotations).2;
    problems.truncate(MAX_PROBLEMS);
    problems
}

/// The whole segments before the first special character of a regular expression. A guarded rule takes all paths below them: as a
/// literal it would match nothing, and a wider rule would serve its requests unguarded.
fn literal_segments(pattern: &str) -> &str {
    let Some(special) = pattern.find(|it| r"\^$.|?*+([{".contains(it)) else {
        return pattern;
    };
    let (literal, rest) = pattern.split_at(special);
    if rest.starts_with("(/") || rest.starts_with('$') {
        literal.trim_end_matches('/')
    } else {
        literal.rsplit_once('/').map_or("", |(whole, _)| whole)
    }
}

/// A wildcard stands for exactly one label.
pub(crate) fn wildcard_of(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (!label.is_empty()).then(|| format!("*.{parent}"))
}
