//! Compiles one Ingress of the built-in class into [`Rules`], independently of any other Ingress.
//! [`Rules::of`] is the entry point. The result is a list of *items* for the routing table. For
//! example, the prefix `/cart/` and a TLS Secret for `a.test` compile to three items on that host:
//! `Host`, `Prefix("/cart", 0)` and `Certificate(0)`.
//!
//! - A *rule* is one path or default backend, unless a comment says `spec.rules`.
//! - A [`Claim`] is a host, or a rule without a host. Only one namespace can own it.
//! - A [`Rank`] says when a claim was made. The lowest (earliest) rank wins.
//! - A *guard* is an annotation that restricts access, such as authentication or an allowlist.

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
const WITH_DEFAULT_BACKEND: bool = true;
const WITHOUT_DEFAULT_BACKEND: bool = false;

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
    /// The bytes that the Ingress uses of the separate budget for snippets and aliases (*extras*).
    pub extras: usize,
    /// A placeholder backend for requests to which the proxy itself responds.
    pub(crate) no_service: Option<Box<Backend>>,
    pub(crate) created: Rank,
    /// The other namespaces that may add rules to this Ingress's hosts.
    pub(crate) shared_with: SharedWith,
    pub(crate) items: Vec<Item>,
    pub(crate) problems: Vec<Problem>,
    /// All the paths of the Ingress if it has a guard. Otherwise the list is empty.
    pub(crate) guarded: Vec<Guarded>,
    /// The hosts on which this Ingress makes ingress-nginx treat all paths as regular expressions.
    pub(crate) regex_hosts: Vec<Arc<str>>,
    /// The sorted hosts that the Ingress serves and that `tls` covers, with or without a Secret.
    pub(crate) tls_hosts: Vec<Arc<str>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub host: Arc<str>,
    /// For a host or a rule without a host, this is when it was added to the Ingress. Other items
    /// normally rank by when the Ingress was created.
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
    /// Matches the requests that no rule of its host matches, so that a redirect or a snippet
    /// applies to them. `has_paths` says whether the Ingress has any path on that host.
    CatchAll {
        has_paths: bool,
    },
    /// Stands for guarded rules that are not served, so that their requests get 403.
    LeftOut(Box<LeftOut>),
}

/// A guarded path, with the details that decide which requests it matches in ingress-nginx.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Guarded {
    /// The index of the path's item in [`Rules::items`].
    pub item: usize,
    pub is_implementation_specific: bool,
    /// Whether the prefix had a trailing slash. The item stores the prefix without it.
    pub has_last_slash: bool,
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

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Number(i32),
    Name(String),
    /// The Service's first port, for the annotation `default-backend`.
    First,
}

impl Rules {
    /// Compiles an Ingress. Returns `None` for an Ingress of another class.
    pub fn of(ingress: &Ingress) -> Option<Self> {
        if !is_recorded_as_ours(ingress) {
            return None;
        }
        let meta = &ingress.metadata;
        // The spec and the `spec.rules` within the namespace's memory budget, or `None`.
        let served_part = served::part(ingress);
        let (options, shared_with, option_problems) =
            Options::parse(meta.namespace(), meta.annotations.as_ref());
        let options = Arc::new(options);
        let aliases = claims::served_aliases(ingress);
        let mut compiler = Compiler {
            compiled: Self {
                name: ObjectName::new(meta.namespace(), meta.name()).into(),
                // An unserved Ingress keeps no options, since no budget would pay for their memory.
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
                tls_hosts: Vec::new(),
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
            // No rule is served, but requests for the guarded ones must still get 403.
            let served_count = None;
            compiler.add_left_out_items(ingress, &options, served_count);
            return Some(compiler.compiled);
        };
        for problem in option_problems {
            compiler.report(problem.reason, problem.message);
        }
        // First compile the spec's backends, hosts and paths.
        let default_backend = spec.default_backend.as_ref();
        let default_index = default_backend.and_then(|backend| compiler.add_backend(backend));
        if spec_rules.is_empty() {
            // Without `spec.rules`, the default backend applies to any host.
            compiler.add_host(ANY, WITH_DEFAULT_BACKEND);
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
        compiler.add_catch_alls(spec_rules);
        compiler.add_aliases(&aliases, &claims::alias_ranks(ingress));
        compiler.add_left_out_items(ingress, &options, Some(spec_rules.len()));
        // All hosts of rules and aliases are now known.
        compiler.add_tls_hosts(spec);
        compiler.add_defaults_and_certificates(default_index, &certificates(spec), &aliases);
        Some(compiler.compiled)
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

impl Backend {
    /// Identifies the Service in an affinity cookie.
    pub fn key(&self) -> u64 {
        service_key(&self.ingress.namespace, &self.service)
    }
}

impl Item {
    /// Whether this is the path of one ACME HTTP-01 challenge, as cert-manager's solver creates it.
    pub fn is_acme_solver(&self) -> bool {
        let token = self
            .kind
            .path_text()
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
            Self::Alias(_) | Self::CatchAll { .. } => Some(NO_SERVICE),
            Self::Host | Self::Certificate(_) | Self::LeftOut(_) => None,
        }
    }

    /// The rule's normalized path and its type, as a `Claim`. `None` if the item is not a rule.
    pub fn path_and_type(&self) -> Option<Claim<'_>> {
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
            Self::Canary(kind) => return kind.path_and_type(),
            _ => return None,
        })
    }

    /// The rule's path, for messages.
    pub fn path_text(&self) -> &str {
        if let Self::Pattern(pattern, _) = self {
            return &pattern.text;
        }
        match self.path_and_type() {
            Some(Claim::ExactPath(path) | Claim::PathPrefix(path)) if !path.is_empty() => path,
            _ => "/",
        }
    }
}

/// The state while one Ingress is compiled.
struct Compiler<'a> {
    compiled: Rules,
    ranks: BTreeMap<Claim<'a>, Rank>,
    /// The indexes of the backends and Secrets that `compiled` has, to avoid duplicates.
    backends: HashMap<(&'a str, Port), usize>,
    secrets: HashMap<&'a str, usize>,
    /// The hosts seen so far, each with whether it gets the default backend.
    hosts: BTreeMap<&'a str, (Arc<str>, bool)>,
    /// The guarded paths that cannot be served. They become `LeftOut` items.
    left_out: left_out::Entries<'a>,
}

impl<'a> Compiler<'a> {
    /// Compiles one entry of `spec.rules`: its host, and then each path.
    fn compile_rule(&mut self, spec_rule: &'a IngressRule) {
        let name = spec_rule.host.as_deref().unwrap_or(ANY);
        let host = self.add_host(name, WITH_DEFAULT_BACKEND);
        for path in spec_rule.http.iter().flat_map(|http| &http.paths) {
            if path.path.as_ref().is_some_and(|text| text.len() > MAX_PATH) {
                let message = format!("a path of more than {MAX_PATH} bytes is not served");
                self.report("InvalidPath", message);
            } else if let Some(backend) = self.add_backend(&path.backend) {
                let first_item = self.compiled.items.len();
                self.compile_path(&host, path, backend);
                self.note_guarded(path, first_item);
                continue;
            }
            // The path is too long, or has no usable backend. If it is guarded, its requests must
            // not fall through to a less specific rule.
            if self.compiled.options.is_guarded() {
                self.left_out.add_path(name, path);
            }
        }
    }

    /// If the Ingress has a guard, records the items of `path`, from `first_item` on, as guarded.
    fn note_guarded(&mut self, path: &HTTPIngressPath, first_item: usize) {
        let compiled = &mut self.compiled;
        if !compiled.options.is_guarded() || compiled.options.canary().is_some() {
            return;
        }
        let ends_in_slash = path.path.as_ref().is_some_and(|text| text.ends_with('/'));
        compiled
            .guarded
            .extend((first_item..compiled.items.len()).map(|item| Guarded {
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
        let options = self.compiled.options.clone();
        // A canary's path is never matched against requests. It only identifies the main rule.
        if options.canary().is_some() {
            return self.add_item(host, claim, literal);
        }
        let features = options.features.as_deref();
        let is_exact = matches!(literal, Kind::Exact(..));
        // A rewrite target that equals the path does not count as a rewrite.
        let rewrites = features
            .and_then(|enabled| enabled.rewrite.as_ref())
            .is_some_and(|rewrite| *rewrite.text != *text);
        let uses_regex = features.is_some_and(|enabled| enabled.use_regex);
        if (rewrites || uses_regex) && self.compiled.regex_hosts.last() != Some(host) {
            self.compiled.regex_hosts.push(host.clone());
        }
        let is_pattern = rewrites || (uses_regex && text != "/");
        if is_pattern {
            return self.add_pattern(host, claim, text, is_exact, backend);
        }
        self.add_item(host, claim, literal);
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
        let is_guarded = self.compiled.options.is_guarded();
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
        self.add_item(host, claim, Kind::Pattern(pattern.into(), backend));
    }

    /// Adds the exact path `/` to each host that has no rule for `/`, if `app-root` is set. That
    /// annotation redirects `/` even if the Ingress does not serve that path.
    fn add_app_root_paths(&mut self) {
        let features = self.compiled.options.features.as_ref();
        if features.is_none_or(|enabled| enabled.app_root.is_none() || enabled.canary.is_some()) {
            return;
        }
        // Maps each host to the backend of its first path, or to `None` if it has a rule for `/`.
        let mut roots = BTreeMap::new();
        for item in self.compiled.items.iter().filter(|item| *item.host != *ANY) {
            if let Some(backend) = item.kind.backend() {
                let root = roots.entry(item.host.clone()).or_insert(Some(backend));
                if item.kind.path_text() == "/" {
                    *root = None;
                }
            }
        }
        for (host, backend) in roots {
            if let Some(backend) = backend {
                self.add_item(
                    &host,
                    Claim::ExactPath("/"),
                    Kind::Exact("/".into(), backend),
                );
            }
        }
    }

    fn add_defaults_and_certificates(
        &mut self,
        default: Option<usize>,
        certificates: &BTreeMap<&'a str, &'a str>,
        aliases: &BTreeMap<String, Alias>,
    ) {
        // Rules without a host also serve the hosts that only `tls` names.
        if self.hosts.contains_key(ANY) {
            for host in certificates.keys() {
                self.add_host(host, WITHOUT_DEFAULT_BACKEND);
            }
        }
        for (name, (host, gets_default)) in std::mem::take(&mut self.hosts) {
            if let Some(backend) = default.filter(|_| gets_default) {
                self.add_item(&host, Claim::DefaultBackend, Kind::Default(backend));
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
                    self.compiled.items.push(Item {
                        host,
                        rank: Rank::LAST,
                        kind,
                    });
                } else {
                    self.add_item(&host, Claim::DefaultCertificate, kind);
                }
            }
        }
        self.compiled.items.shrink_to_fit();
        self.compiled.backends.shrink_to_fit();
    }

    /// Registers a host, and on the first call for that host adds the item that claims it. A host
    /// that appears only in `tls` or as an alias does not get the default backend.
    fn add_host(&mut self, name: &'a str, gets_default: bool) -> Arc<str> {
        if let Some((host, _)) = self.hosts.get(name) {
            return host.clone();
        }
        let host = Arc::<str>::from(name);
        self.hosts.insert(name, (host.clone(), gets_default));
        if let Some(&rank) = self.ranks.get(&Claim::Host(name)) {
            let (host, kind) = (host.clone(), Kind::Host);
            self.compiled.items.push(Item { host, rank, kind });
        }
        host
    }

    /// Adds an item, ranked by the Ingress's creation time. `claim` matters only if `host` is
    /// [`ANY`]: the item then gets the rank of that claim.
    fn add_item(&mut self, host: &Arc<str>, claim: Claim<'a>, kind: Kind) {
        let is_canary = self.compiled.options.canary().is_some() && kind.backend().is_some();
        let kind = if is_canary {
            Kind::Canary(kind.into())
        } else {
            kind
        };
        let rank = match self.ranks.get(&claim) {
            Some(&claimed) if **host == *ANY => claimed,
            _ => self.compiled.created,
        };
        let host = host.clone();
        self.compiled.items.push(Item { host, rank, kind });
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
            let index = self.compiled.backends.len();
            self.compiled.backends.push(Backend {
                ingress: self.compiled.name.clone(),
                service: name.into(),
                port,
                options: self.compiled.options.clone(),
                index,
            });
            index
        })
    }

    fn add_secret(&mut self, name: &'a str) -> usize {
        *self.secrets.entry(name).or_insert_with(|| {
            let name = ObjectName::new(&self.compiled.name.namespace, name);
            self.compiled.secrets.push(name);
            self.compiled.secrets.len() - 1
        })
    }

    fn report(&mut self, reason: &'static str, message: String) {
        let problems = &mut self.compiled.problems;
        let problem = Problem { reason, message };
        if problems.len() < MAX_PROBLEMS && !problems.contains(&problem) {
            problems.push(problem);
        }
    }
}

/// Returns the first few problems with the annotations of an Ingress. An annotation may have no
/// effect, make the proxy refuse requests, or turn a path into an invalid regular expression.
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

/// Returns the format and the name of the Secret with the users for basic authentication.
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
