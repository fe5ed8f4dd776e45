//! Compiles one Ingress of the built-in class into items for the routing table, independently of
//! any other Ingress.
//!
//! An *item* is one thing that the Ingress contributes on one host, such as a path or a
//! certificate. Rules that exceed the namespace's memory budget are not served.
//!
//! [`Rules::of`] is the entry point. For example, an Ingress with the prefix `/cart/` and a TLS
//! Secret for `a.test` compiles to three items on that host: `Host`, `Prefix("/cart", 0)` and
//! `Certificate(0)`.

mod hosts;
pub(crate) mod left_out;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use caravel_api::field::abbreviated;
use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_gateway::path::normal;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressRule};

use crate::class::is_recorded_as_ours;
use crate::credentials::acme;
use crate::credentials::htpasswd::Layout;
use crate::credentials::tls::certificates;
use crate::options::aliases::Alias;
use crate::options::path_pattern::{PathPattern, looks_like_regex};
use crate::options::{NGINX, Options, SharedWith, service_key};
use crate::problem::Problem;
use crate::tenancy::claims::{self, Claim, Rank};
use crate::tenancy::served;
use crate::tenancy::{budget, extras};
use left_out::LeftOut;

/// The host name that stands for rules without a host.
pub(crate) const ANY: &str = "";
/// The length limit of a rule's path, which bounds the work of routing one request.
pub(crate) const MAX_PATH: usize = 1024;
/// The most problems that are reported for one Ingress.
pub(crate) const MAX_PROBLEMS: usize = 8;
/// The backend index that stands for [`Rules::no_service`].
pub(crate) const NO_SERVICE: usize = usize::MAX;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Number(i32),
    Name(String),
    /// The Service's first port, for the annotation `default-backend`.
    First,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Backend {
    pub ingress: Arc<ObjectName>,
    /// The Service's name, in the Ingress's namespace.
    pub service: String,
    pub port: Port,
    pub options: Arc<Options>,
    /// This backend's index in [`Rules::backends`].
    pub index: usize,
}

impl Backend {
    /// Identifies the Service in an affinity cookie.
    pub fn key(&self) -> u64 {
        service_key(&self.ingress.namespace, &self.service)
    }
}

/// A compiled Ingress.
#[derive(Debug, PartialEq, Eq)]
pub struct Rules {
    pub name: Arc<ObjectName>,
    pub options: Arc<Options>,
    /// The distinct Service ports.
    pub backends: Vec<Backend>,
    /// The distinct TLS Secrets.
    pub secrets: Vec<ObjectName>,
    /// The bytes that the Ingress uses of its namespace's budget.
    pub cost: usize,
    /// The bytes that the Ingress uses of the separate budget for nginx snippets and aliases.
    pub extras: usize,
    /// A placeholder backend for requests to which the proxy itself responds.
    pub(crate) no_service: Option<Box<Backend>>,
    pub(crate) created: Rank,
    /// The other namespaces that may add rules to this Ingress's hosts.
    pub(crate) shared_with: SharedWith,
    pub(crate) items: Vec<Item>,
    pub(crate) problems: Vec<Problem>,
    /// All the paths of the Ingress if it has a *guard*: an annotation that restricts access, such
    /// as authentication or an allowlist. Otherwise the list is empty.
    pub(crate) guarded: Vec<Guarded>,
    /// The hosts on which this Ingress makes ingress-nginx treat every path as a regular
    /// expression.
    pub(crate) regex_hosts: Vec<Arc<str>>,
}

/// A guarded path, with the details that decide which requests the path would match in
/// ingress-nginx.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Guarded {
    /// The index of the path's item in [`Rules::items`].
    pub item: usize,
    pub is_implementation_specific: bool,
    /// Whether the prefix had a trailing slash. The item stores the prefix without it.
    pub has_last_slash: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub host: Arc<str>,
    /// If namespaces compete for one host or path, the lowest (earliest) rank wins. An item
    /// normally ranks by when the Ingress was created. A `Host` item, or a rule without a host,
    /// ranks by when it was added to the Ingress.
    pub rank: Rank,
    pub kind: Kind,
}

/// The kind of an item. The numbers are indexes into [`Rules::backends`], or for a certificate into
/// [`Rules::secrets`]. Paths are normalized.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Claims the host itself for the Ingress's namespace.
    Host,
    Exact(Box<str>, usize),
    /// A prefix without its trailing slash.
    Prefix(Box<str>, usize),
    Pattern(Box<PathPattern>, usize),
    Default(usize),
    /// An exact path, prefix or default backend of a canary Ingress. It takes a part of the traffic
    /// from the equal rule of the main Ingress.
    Canary(Box<Kind>),
    Certificate(usize),
    /// A further host from `server-alias` or `from-to-www-redirect`.
    Alias(Box<Alias>),
    /// Catches the requests that no other rule of its host matches.
    Unmatched {
        has_paths: bool,
    },
    /// Stands for guarded rules that are not served, so that their requests get 403.
    LeftOut(Box<LeftOut>),
}

impl Item {
    /// Whether this is the path of one ACME HTTP-01 challenge, as cert-manager's solver creates it.
    pub fn is_solver(&self) -> bool {
        let token = self
            .kind
            .text()
            .strip_prefix(acme::PATH)
            .unwrap_or_default();
        !token.is_empty()
            && token
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    }
}

impl Kind {
    pub fn backend(&self) -> Option<usize> {
        match self {
            Self::Exact(_, index)
            | Self::Prefix(_, index)
            | Self::Pattern(_, index)
            | Self::Default(index) => Some(*index),
            Self::Canary(kind) => kind.backend(),
            Self::Alias(_) | Self::Unmatched { .. } => Some(NO_SERVICE),
            Self::Host | Self::Certificate(_) | Self::LeftOut(_) => None,
        }
    }

    /// The rule's normalized path and its type. `None` if the item is not a rule.
    pub fn rule(&self) -> Option<Claim<'_>> {
        Some(match self {
            Self::Exact(path, _) => Claim::ExactPath(path),
            Self::Prefix(path, _) => Claim::PathPrefix(path),
            Self::Pattern(pattern, _) if pattern.is_exact => {
                Claim::ExactPath(pattern.normal_text())
            }
            Self::Pattern(pattern, _) => {
                Claim::PathPrefix(pattern.normal_text().trim_end_matches('/'))
            }
            Self::Default(_) => Claim::DefaultBackend,
            Self::Canary(kind) => return kind.rule(),
            _ => return None,
        })
    }

    /// The rule's path, for messages.
    pub fn text(&self) -> &str {
        if let Self::Pattern(pattern, _) = self {
            return &pattern.text;
        }
        match self.rule() {
            Some(Claim::ExactPath(path) | Claim::PathPrefix(path)) if !path.is_empty() => path,
            _ => "/",
        }
    }
}

/// The state while one Ingress is compiled. The result accumulates in `rules`.
struct Compiler<'a> {
    rules: Rules,
    /// The rank of each `Claim`: a host or rule that the Ingress asks to serve.
    ranks: BTreeMap<Claim<'a>, Rank>,
    /// The indexes of the backends and Secrets that `rules` already has, to avoid duplicates.
    backends: HashMap<(&'a str, Port), usize>,
    secrets: HashMap<&'a str, usize>,
    /// The hosts seen so far. The flag is true if a rule names the host, and false if it appears
    /// only in `tls` or as an alias.
    hosts: BTreeMap<&'a str, (Arc<str>, bool)>,
    /// The guarded paths that cannot be served. They become `LeftOut` items.
    left_out: left_out::Entries<'a>,
}

impl Rules {
    /// Compiles an Ingress. Returns `None` for an Ingress of another class.
    pub fn of(ingress: &Ingress) -> Option<Self> {
        if !is_recorded_as_ours(ingress) {
            return None;
        }
        let meta = &ingress.metadata;
        // The spec and those of its rules that fit into the budget, or `None` if nothing is served.
        let served_part = served::part(ingress);
        let (options, shared_with, option_problems) =
            Options::parse(meta.namespace(), meta.annotations.as_ref());
        let options = Arc::new(options);
        let aliases = claims::served_aliases(ingress);
        let mut compiler = Compiler {
            rules: Self {
                name: ObjectName::new(meta.namespace(), meta.name()).into(),
                // An Ingress that is not served at all keeps no options, since their memory would
                // not be charged to any budget.
                options: served_part.map(|_| options.clone()).unwrap_or_default(),
                no_service: None,
                backends: Vec::new(),
                secrets: Vec::new(),
                cost: budget::cost(ingress),
                extras: extras::cost(ingress),
                created: claims::created(ingress),
                shared_with: served_part.map(|_| shared_with).unwrap_or_default(),
                items: Vec::new(),
                problems: Vec::new(),
                guarded: Vec::new(),
                regex_hosts: Vec::new(),
            },
            ranks: claims::ranks(ingress),
            backends: HashMap::new(),
            secrets: HashMap::new(),
            hosts: BTreeMap::new(),
            left_out: left_out::Entries::default(),
        };
        if let Some(message) = served::problem(ingress) {
            compiler.report("BudgetExceeded", message);
        }
        let Some((spec, spec_rules)) = served_part else {
            // No rule is served. Requests for the guarded ones must still get 403, so add `LeftOut`
            // items.
            compiler.add_left_out_items(ingress, &options, None);
            return Some(compiler.rules);
        };
        for problem in option_problems {
            compiler.report(problem.reason, problem.message);
        }
        // First compile the spec's backends, hosts and paths.
        let default_backend = spec.default_backend.as_ref();
        let default_index = default_backend.and_then(|backend| compiler.add_backend(backend));
        if spec_rules.is_empty() {
            // Without rules, the default backend applies to any host.
            let has_rule = true;
            compiler.host(ANY, has_rule);
        }
        for rule in spec_rules {
            compiler.compile_rule(rule);
        }
        // Then add the backend and the items that annotations ask for.
        if let Some(service) = options
            .features
            .as_ref()
            .and_then(|features| features.default_backend.as_deref())
        {
            compiler.add_service_port(service, Port::First);
        }
        compiler.add_app_root_paths();
        compiler.add_unmatched(spec_rules);
        compiler.add_aliases(&aliases, &claims::alias_ranks(ingress));
        compiler.add_left_out_items(ingress, &options, Some(spec_rules.len()));
        // All hosts of rules and aliases are now known.
        compiler.finish(default_index, &certificates(spec), &aliases);
        Some(compiler.rules)
    }

    /// Whether this Ingress has a guard, a `server-snippet` or `LeftOut` items. Each of these can
    /// affect a request that has matched another rule.
    pub(crate) fn has_guards(&self) -> bool {
        self.options.is_guarded()
            || self.options.server_snippet().is_some()
            || self
                .items
                .iter()
                .any(|item| matches!(item.kind, Kind::LeftOut(_)))
    }
}

impl<'a> Compiler<'a> {
    /// Compiles one entry of `spec.rules`: its host, and then each path.
    fn compile_rule(&mut self, rule: &'a IngressRule) {
        let name = rule.host.as_deref().unwrap_or(ANY);
        let host = self.host(name, true);
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            if path.path.as_ref().is_some_and(|text| text.len() > MAX_PATH) {
                let message = format!("a path of more than {MAX_PATH} bytes is not served");
                self.report("InvalidPath", message);
            } else if let Some(backend) = self.add_backend(&path.backend) {
                let first = self.rules.items.len();
                self.compile_path(&host, path, backend);
                self.note_guarded(path, first);
                continue;
            }
            // The path is too long, or has no usable backend. If it is guarded, its requests must
            // not fall through to a less specific rule.
            if self.rules.options.is_guarded() {
                self.left_out.add_path(name, path);
            }
        }
    }

    /// If the Ingress has a guard, records the items of `path` as guarded. They are the items from
    /// the index `first` on.
    fn note_guarded(&mut self, path: &HTTPIngressPath, first: usize) {
        let rules = &mut self.rules;
        if !rules.options.is_guarded() || rules.options.canary().is_some() {
            return;
        }
        let ends_in_slash = path.path.as_ref().is_some_and(|text| text.ends_with('/'));
        rules
            .guarded
            .extend((first..rules.items.len()).map(|item| Guarded {
                item,
                is_implementation_specific: path.path_type == "ImplementationSpecific",
                has_last_slash: ends_in_slash && path.path_type != "Exact",
            }));
    }

    /// Adds the items of one path. It becomes a pattern (a regular expression) if the Ingress
    /// rewrites it or sets `use-regex`, and a literal item otherwise. A guarded path can be both.
    fn compile_path(&mut self, host: &Arc<str>, path: &'a HTTPIngressPath, backend: usize) {
        let (claim, text) = (Claim::of_path(path), path.path.as_deref().unwrap_or("/"));
        let literal = match claim {
            Claim::ExactPath(text) => Kind::Exact(normal(text).into(), backend),
            Claim::PathPrefix(text) => Kind::Prefix(normal(text).into(), backend),
            _ => return,
        };
        let options = self.rules.options.clone();
        // A canary's path is never matched against requests. It only identifies the main rule.
        if options.canary().is_some() {
            return self.add(host, claim, literal);
        }
        let features = options.features.as_deref();
        let is_exact = matches!(literal, Kind::Exact(..));
        // A rewrite target that equals the path does not count as a rewrite.
        let rewrites = features
            .and_then(|enabled| enabled.rewrite.as_ref())
            .is_some_and(|rewrite| *rewrite.text != *text);
        let uses_regex = features.is_some_and(|enabled| enabled.use_regex);
        if (rewrites || uses_regex) && self.rules.regex_hosts.last() != Some(host) {
            self.rules.regex_hosts.push(host.clone());
        }
        let is_pattern = rewrites || (uses_regex && text != "/");
        if is_pattern {
            return self.add_pattern(host, claim, text, is_exact, backend);
        }
        self.add(host, claim, literal);
        if !looks_like_regex(text) {
            return;
        }
        // ingress-nginx treats such a path as a regular expression if any Ingress of the host
        // enables them. A guard must protect every request that ingress-nginx would protect, so a
        // guarded path is added as a pattern too.
        if options.is_guarded() {
            self.add_pattern(host, claim, text, is_exact, backend);
        } else if !is_exact {
            let message = format!(
                "path {:?} is compared literally; for a regular expression, set {NGINX}use-regex",
                abbreviated(text)
            );
            self.report("LiteralPath", message);
        }
    }

    /// Adds the path `text` as a regular expression, or reports why it is not a valid one.
    fn add_pattern(
        &mut self,
        host: &Arc<str>,
        claim: Claim<'a>,
        text: &str,
        is_exact: bool,
        backend: usize,
    ) {
        let is_guarded = self.rules.options.is_guarded();
        let pattern = match PathPattern::new(text, is_exact) {
            Ok(pattern) => pattern,
            Err(why) => {
                let effect = if is_guarded {
                    "requests that it may protect get 403"
                } else {
                    "it is not served"
                };
                self.report(
                    "InvalidPath",
                    format!("path {:?} {why}: {effect}", abbreviated(text)),
                );
                if !is_guarded {
                    return;
                }
                // Add a pattern that refuses the requests that the invalid path might match.
                PathPattern::closed(text, is_exact)
            }
        };
        self.add(host, claim, Kind::Pattern(pattern.into(), backend));
    }

    /// Adds the exact path `/` to each host that has no rule for `/`, if `app-root` is set. That
    /// annotation redirects `/` even if the Ingress does not serve that path.
    fn add_app_root_paths(&mut self) {
        let features = self.rules.options.features.as_ref();
        if features.is_none_or(|enabled| enabled.app_root.is_none() || enabled.canary.is_some()) {
            return;
        }
        // Maps each host to the backend of its first path, or to `None` if it has a rule for `/`.
        let mut roots = BTreeMap::new();
        for item in self.rules.items.iter().filter(|item| *item.host != *ANY) {
            if let Some(backend) = item.kind.backend() {
                let root = roots.entry(item.host.clone()).or_insert(Some(backend));
                if item.kind.text() == "/" {
                    *root = None;
                }
            }
        }
        for (host, backend) in roots {
            if let Some(backend) = backend {
                self.add(
                    &host,
                    Claim::ExactPath("/"),
                    Kind::Exact("/".into(), backend),
                );
            }
        }
    }

    /// Gives each host its default backend and its certificate.
    fn finish(
        &mut self,
        default: Option<usize>,
        certificates: &BTreeMap<&'a str, &'a str>,
        aliases: &BTreeMap<String, Alias>,
    ) {
        // Rules without a host also serve the hosts that only `tls` names.
        if self.hosts.contains_key(ANY) {
            for host in certificates.keys() {
                self.host(host, false);
            }
        }
        for (name, (host, has_rule)) in std::mem::take(&mut self.hosts) {
            if let Some(backend) = default.filter(|_| has_rule) {
                self.add(&host, Claim::DefaultBackend, Kind::Default(backend));
            }
            // Prefer the host's own certificate, then its wildcard's, then that of the host that it
            // is an alias of, and last the one for any host.
            let wildcard = wildcard_of(name).unwrap_or_default();
            let alias = aliases.get(name).filter(|alias| !alias.redirects);
            let mut names =
                [name, &wildcard, alias.map_or(ANY, |alias| &alias.of), ANY].into_iter();
            if let Some(secret) = names.find_map(|name| certificates.get(name)) {
                let secret = self.add_secret(secret);
                let kind = Kind::Certificate(secret);
                if aliases.contains_key(name) {
                    // The last rank lets any certificate of the host itself take precedence.
                    self.rules.items.push(Item {
                        host,
                        rank: Rank::LAST,
                        kind,
                    });
                } else {
                    self.add(&host, Claim::DefaultCertificate, kind);
                }
            }
        }
        self.rules.items.shrink_to_fit();
        self.rules.backends.shrink_to_fit();
    }

    /// Registers a host, and on the first call for that host adds the item that claims it.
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

    /// Adds an item. On a named host, it ranks by the Ingress's creation time. If `host` is
    /// [`ANY`], it gets the rank of `claim`.
    fn add(&mut self, host: &Arc<str>, claim: Claim<'a>, kind: Kind) {
        let is_canary = self.rules.options.canary().is_some() && kind.backend().is_some();
        let kind = if is_canary {
            Kind::Canary(kind.into())
        } else {
            kind
        };
        let rank = match self.ranks.get(&claim) {
            Some(&claimed) if **host == *ANY => claimed,
            _ => self.rules.created,
        };
        let host = host.clone();
        self.rules.items.push(Item { host, rank, kind });
    }

    fn add_backend(&mut self, given: &'a IngressBackend) -> Option<usize> {
        let Some(service) = &given.service else {
            self.report("UnsupportedBackend", "only Services can be backends".into());
            return None;
        };
        let port = service.port.as_ref()?;
        let number = port.number.filter(|number| *number != 0).map(Port::Number);
        let port = number.or_else(|| port.name.clone().map(Port::Name))?;
        Some(self.add_service_port(&service.name, port))
    }

    /// Returns the index of the backend for a Service port, and adds the backend if it is new.
    fn add_service_port(&mut self, name: &'a str, port: Port) -> usize {
        let known = self.backends.entry((name, port.clone()));
        *known.or_insert_with(|| {
            let index = self.rules.backends.len();
            self.rules.backends.push(Backend {
                ingress: self.rules.name.clone(),
                service: name.into(),
                port,
                options: self.rules.options.clone(),
                index,
            });
            index
        })
    }

    fn add_secret(&mut self, name: &'a str) -> usize {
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

/// Returns the first few problems with the annotations of an Ingress. An annotation may have no
/// effect, make the proxy refuse requests, or turn a path into a regular expression that is
/// invalid.
pub fn annotation_problems(ingress: &Ingress) -> Vec<Problem> {
    let meta = &ingress.metadata;
    let (options, _, mut problems) = Options::parse(meta.namespace(), meta.annotations.as_ref());
    if options.features.is_some() || options.is_guarded() {
        let all = Rules::of(ingress)
            .into_iter()
            .flat_map(|rules| rules.problems);
        problems
            .extend(all.filter(|problem| matches!(problem.reason, "InvalidPath" | "PathClosed")));
    }
    problems.truncate(MAX_PROBLEMS);
    problems
}

/// Returns the format and the name of the Secret that holds the users for an Ingress's basic
/// authentication.
pub fn auth_users(ingress: &Ingress) -> Option<(Layout, ObjectName)> {
    let meta = &ingress.metadata;
    let (options, _, _) = Options::parse(meta.namespace(), meta.annotations.as_ref());
    Layout::of_feed_name(options.users()?)
}

/// The wildcard that matches `host`. A wildcard stands for exactly one label.
pub(crate) fn wildcard_of(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (!label.is_empty()).then(|| format!("*.{parent}"))
}
