//! The routing table of all Ingresses. A host belongs to the namespace of the oldest Ingress that names it, and a path to the oldest
//! Ingress of that namespace. Rules without a host are shared by all namespaces.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use caravel_api::ObjectName;
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressSpec};

use crate::options::Options;

/// The key of the rules that have no host.
const ANY: &str = "";
/// It bounds the work of routing one request.
const MAX_PATH: usize = 1024;
/// Every node holds them all.
pub const MAX_SECRETS: usize = 8192;
pub const MAX_SECRETS_OF_NAMESPACE: usize = 512;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Number(i32),
    Name(String),
}

#[derive(Debug)]
pub struct Backend {
    pub ingress: ObjectName,
    /// In the Ingress's namespace.
    pub service: String,
    pub port: Port,
    pub options: Options,
    /// Its position in [`Table::backends`].
    pub index: usize,
}

/// A part of an Ingress that has no effect.
#[derive(Debug)]
pub struct Problem {
    pub ingress: ObjectName,
    pub reason: &'static str,
    pub message: String,
}

/// Something that goes to the oldest Ingress that claims it. The host is empty for rules without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Claim<'a> {
    Host(&'a str),
    ExactPath(&'a str, &'a str),
    PathPrefix(&'a str, &'a str),
    Certificate(&'a str),
}

#[derive(Default)]
struct Host {
    namespace: String,
    exact: HashMap<String, Arc<Backend>>,
    /// Without their last slash.
    prefixes: HashMap<String, Arc<Backend>>,
    longest_prefix: usize,
    default: Option<Arc<Backend>>,
    secret: Option<ObjectName>,
}

#[derive(Default)]
pub struct Table {
    hosts: HashMap<String, Host>,
    /// By namespace.
    secrets: HashMap<String, HashSet<ObjectName>>,
    secret_count: usize,
    pub backends: Vec<Arc<Backend>>,
    pub problems: Vec<Problem>,
}

impl Table {
    /// Ingresses of other classes are left out.
    pub fn build<'a>(ingresses: impl IntoIterator<Item = &'a Ingress>) -> Self {
        let mut ours: Vec<_> = ingresses
            .into_iter()
            .filter(|it| crate::is_ours(it))
            .collect();
        ours.sort_by_key(|Ingress { metadata, .. }| {
            let created = metadata.creation_timestamp.as_ref().map(|time| time.0);
            (created, &metadata.namespace, &metadata.name)
        });
        let mut table = Self::default();
        for Ingress { metadata, spec, .. } in ours {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            let name = ObjectName::new(text(&metadata.namespace), text(&metadata.name));
            let (options, ignored) = Options::parse(metadata.annotations.as_ref());
            for message in ignored {
                table.report(&name, "InvalidAnnotation", message);
            }
            if let Some(spec) = spec {
                table.add(&name, spec, options);
            }
        }
        table
    }

    /// The backend of a request. `host` is in lower case and has no port.
    pub fn route(&self, host: &str, path: &str) -> Option<&Arc<Backend>> {
        let any = self.hosts.get(ANY);
        let Some(host) = self.named(host).find(|host| host.has_routes()) else {
            return any?.route(path);
        };
        // Another namespace must not get this host's cookies.
        let default = any.and_then(|any| any.default.as_ref());
        (host.route(path)).or(default.filter(|it| it.ingress.namespace == host.namespace))
    }

    /// The Secret that the host's own namespace gave for it.
    pub fn secret(&self, host: &str) -> Option<&ObjectName> {
        let owner = &self.named(host).next()?.namespace;
        let mut own = self.named(host).filter(|it| it.namespace == *owner);
        own.find_map(|host| host.secret.as_ref())
    }

    /// The Secret for hosts that have none of their own.
    pub fn default_secret(&self) -> Option<&ObjectName> {
        self.hosts.get(ANY)?.secret.as_ref()
    }

    pub fn secrets(&self) -> impl Iterator<Item = &ObjectName> {
        self.secrets.values().flatten()
    }

    /// Every claim that was granted. In the table of a single Ingress, these are all that it competes for.
    pub fn claims(&self) -> impl Iterator<Item = Claim<'_>> {
        self.hosts.iter().flat_map(|(name, host)| {
            let exact = host.exact.keys().map(|path| Claim::ExactPath(name, path));
            let prefixes = host
                .prefixes
                .keys()
                .map(|path| Claim::PathPrefix(name, path));
            exact
                .chain(prefixes)
                .chain((name != ANY).then_some(Claim::Host(name)))
                .chain(host.secret.is_some().then_some(Claim::Certificate(name)))
        })
    }

    /// The host itself, then its wildcard.
    fn named<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Host> {
        let exact = self.hosts.get(host).filter(|_| host != ANY);
        let wildcard = std::iter::once_with(move || self.hosts.get(&wildcard_of(host)?));
        exact.into_iter().chain(wildcard.flatten())
    }

    fn add(&mut self, name: &ObjectName, spec: &IngressSpec, options: Options) {
        let rules = spec.rules.as_deref().unwrap_or_default();
        let default =
            (spec.default_backend.as_ref()).and_then(|it| self.backend(name, it, options));
        let mut hosts = Vec::from_iter(rules.is_empty().then_some(ANY));
        for rule in rules {
            let host = rule.host.as_deref().unwrap_or(ANY);
            if !self.claim(name, host) {
                continue;
            }
            hosts.push(host);
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                if let Some(backend) = self.backend(name, &path.backend, options) {
                    let text = path.path.as_deref().unwrap_or("/");
                    self.add_path(host, text, path.path_type == "Exact", backend);
                }
            }
        }
        let mut secrets = BTreeMap::new();
        for tls in spec.tls.iter().flatten() {
            let Some(secret) = tls.secret_name.as_deref().filter(|it| !it.is_empty()) else {
                continue;
            };
            let named = tls.hosts.iter().flatten().map(String::as_str);
            let all = tls.hosts.as_ref().is_none_or(Vec::is_empty).then_some(ANY);
            named
                .chain(all)
                .for_each(|host| _ = secrets.entry(host).or_insert(secret));
        }
        for host in &hosts {
            let entry = self.hosts.entry((*host).to_owned()).or_default();
            entry.default = entry.default.take().or(default.clone());
        }
        // Rules without a host also serve the hosts that only `tls` names.
        if hosts.contains(&ANY) {
            hosts.extend(secrets.keys().filter(|host| self.claim(name, host)));
        }
        for host in hosts {
            let wildcard = wildcard_of(host).unwrap_or_default();
            let secret = [host, &wildcard, ANY]
                .into_iter()
                .find_map(|it| secrets.get(it));
            if let Some(secret) = secret {
                self.add_secret(name, host, secret);
            }
        }
    }

    fn add_secret(&mut self, ingress: &ObjectName, host: &str, secret: &str) {
        let Some(host) = self.hosts.get_mut(host).filter(|it| it.secret.is_none()) else {
            return;
        };
        let name = ObjectName::new(ingress.namespace.clone(), secret);
        let known = self.secrets.entry(ingress.namespace.clone()).or_default();
        let has_room = known.len() < MAX_SECRETS_OF_NAMESPACE && self.secret_count < MAX_SECRETS;
        if has_room || known.contains(&name) {
            self.secret_count += usize::from(known.insert(name.clone()));
            host.secret = Some(name);
        } else {
            let most =
                format!("{MAX_SECRETS_OF_NAMESPACE} of a namespace and {MAX_SECRETS} in all");
            self.report(
                ingress,
                "InvalidCertificate",
                format!("too many Secrets: at most {most} are used"),
            );
        }
    }

    /// Whether the Ingress may use the host.
    fn claim(&mut self, ingress: &ObjectName, host: &str) -> bool {
        let owner = self.hosts.entry(host.to_owned()).or_insert_with(|| Host {
            namespace: ingress.namespace.clone(),
            ..Host::default()
        });
        let may = host == ANY || owner.namespace == ingress.namespace;
        if !may {
            let message =
                format!("host {host} is not served: an older Ingress in another namespace has it");
            self.report(ingress, "HostConflict", message);
        }
        may
    }

    fn add_path(&mut self, host: &str, path: &str, is_exact: bool, backend: Arc<Backend>) {
        if path.len() > MAX_PATH {
            let message = format!("a path of more than {MAX_PATH} bytes is not served");
            return self.report(&backend.ingress, "InvalidPath", message);
        }
        let entry = self.hosts.entry(host.to_owned()).or_default();
        let (paths, key) = if is_exact {
            (&mut entry.exact, path)
        } else {
            entry.longest_prefix = entry.longest_prefix.max(path.len());
            (&mut entry.prefixes, path.trim_end_matches('/'))
        };
        match paths.entry(key.to_owned()) {
            Entry::Vacant(place) => _ = place.insert(backend),
            Entry::Occupied(_) => {
                let message = format!("path {host}{path} is not served: an older rule has it");
                self.report(&backend.ingress, "PathConflict", message);
            }
        }
    }

    fn backend(
        &mut self,
        ingress: &ObjectName,
        given: &IngressBackend,
        options: Options,
    ) -> Option<Arc<Backend>> {
        let Some(service) = &given.service else {
            self.report(
                ingress,
                "UnsupportedBackend",
                "only Services can be backends".to_owned(),
            );
            return None;
        };
        let port = service.port.as_ref()?;
        let number = port.number.filter(|number| *number != 0).map(Port::Number);
        let backend = Arc::new(Backend {
            ingress: ingress.clone(),
            service: service.name.clone(),
            port: number.or_else(|| port.name.clone().map(Port::Name))?,
            options,
            index: self.backends.len(),
        });
        self.backends.push(backend.clone());
        Some(backend)
    }

    fn report(&mut self, ingress: &ObjectName, reason: &'static str, message: String) {
        let ingress = ingress.clone();
        self.problems.push(Problem {
            ingress,
            reason,
            message,
        });
    }
}

impl Host {
    fn has_routes(&self) -> bool {
        self.default.is_some() || !self.exact.is_empty() || !self.prefixes.is_empty()
    }

    fn route(&self, path: &str) -> Option<&Arc<Backend>> {
        // A prefix ends where the path does, or at one of its slashes.
        let ends = (0..=path.len().min(self.longest_prefix)).rev();
        let mut ends =
            ends.filter(|end| path.as_bytes().get(*end).is_none_or(|byte| *byte == b'/'));
        (self.exact.get(path))
            .or_else(|| ends.find_map(|end| self.prefixes.get(&path[..end])))
            .or(self.default.as_ref())
    }
}

/// A wildcard stands for exactly one label.
fn wildcard_of(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (!label.is_empty()).then(|| format!("*.{parent}"))
}

#[cfg(test)]
mod tests;
