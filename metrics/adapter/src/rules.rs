//! Rules in the format of prometheus-adapter's configuration: which series become metrics, of which objects, under which
//! names, and by which calculation.
//!
//! [`Rules::parse`] refuses whatever would not be followed, with its line. Upstream: kubernetes-sigs/prometheus-adapter,
//! docs/config.md and pkg/naming.

mod file;
mod resources;
mod template;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use caravel_api::selector::Selector as LabelSelector;
use caravel_api::{Catalog, ResourceType, ResourceTypeRef};
use caravel_scrape::{Selector, is_metric_name};
use regex::Regex;

pub use file::BadRules;
use resources::Resources;
pub use resources::resource;
use template::{Template, matchers};

/// Without a file. `<rate>` is how far back a rate looks.
const DEFAULTS: &str = include_str!("rules/defaults.yaml");

/// Who works out the queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// This program, from the pages that nodes read of their pods.
    Nodes,
    Prometheus,
}

#[derive(Clone, Debug, Default)]
pub struct Rules {
    pub custom: Vec<Rule>,
    pub external: Vec<Rule>,
    /// How far back their queries look, where that is known here.
    pub range_ms: u64,
}

#[derive(Clone, Debug)]
pub struct Rule {
    /// `seriesQuery`, as written and as read.
    pub series: (String, Selector),
    filters: Vec<(Regex, bool)>,
    resources: Resources,
    name: Name,
    query: Template,
}

#[derive(Clone, Debug)]
struct Name {
    matches: Regex,
    becomes: String,
}

impl Rules {
    /// A text without anything but comments gives the defaults.
    ///
    /// # Errors
    /// What is wrong first, with its place in the text.
    pub fn parse(text: &str, source: Source) -> Result<Self, BadRules> {
        let mut lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        if lines.all(|line| line.is_empty() || line == "---" || line.starts_with('#')) {
            tracing::warn!("the metrics rules file is empty: using the default rules");
            return Ok(Self::defaults(source));
        }
        file::parse(text, source)
    }

    /// As prometheus-adapter's own defaults: rates of what ends in `_total`, the rest as it is; and the same of external metrics.
    pub fn defaults(source: Source) -> Self {
        // The simulation starts many servers in one process, and the regular expressions are slow to compile.
        static OF_NODES: LazyLock<Rules> = LazyLock::new(|| Rules::parse_defaults(Source::Nodes));
        match source {
            Source::Nodes => OF_NODES.clone(),
            Source::Prometheus => Self::parse_defaults(source),
        }
    }

    fn parse_defaults(source: Source) -> Self {
        // Nodes read every 15 s, a Prometheus mostly once in 30 or 60.
        let rate = match source {
            Source::Nodes => "1m",
            Source::Prometheus => "2m",
        };
        let mut rules = Self::parse(&DEFAULTS.replace("<rate>", rate), source)
            .expect("a test reads the defaults");
        // The last rule counts, and the defaults are written best first: a gauge `x` before the rate of `x_total`.
        rules.custom.reverse();
        rules.external.reverse();
        rules
    }

    /// Every `seriesQuery` once: what sources are asked for.
    pub fn selectors(&self) -> Vec<&(String, Selector)> {
        let mut selectors: Vec<&(String, Selector)> = Vec::new();
        for rule in self.custom.iter().chain(&self.external) {
            if !selectors.iter().any(|known| known.0 == rule.series.0) {
                selectors.push(&rule.series);
            }
        }
        selectors
    }
}

impl Rule {
    /// The metric that a series becomes; None where the rule leaves it out.
    pub fn metric(&self, series: &str) -> Option<String> {
        let kept = self
            .filters
            .iter()
            .all(|(regex, is)| regex.is_match(series) == *is);
        // The name becomes part of a query, and a node or a Prometheus may send any text.
        let captures = self
            .name
            .matches
            .captures(series)
            .filter(|_| kept && is_metric_name(series))?;
        let mut metric = String::new();
        captures.expand(&self.name.becomes, &mut metric);
        // Whatever stands in a path of the API.
        let good = !metric.is_empty() && !metric.contains(['/', '%', '?', '#']);
        good.then_some(metric)
    }

    /// Whether its external metrics read only the requesting namespace's series.
    pub fn is_namespaced(&self) -> bool {
        self.resources.namespaced
    }

    /// The kind of object that each label names.
    pub fn objects<'a>(&self, kinds: &'a Catalog) -> BTreeMap<String, &'a ResourceTypeRef> {
        self.resources.labels(kinds)
    }

    /// The label that names objects of a kind.
    pub fn label(&self, kinds: &Catalog, resource_type: &ResourceType) -> Option<String> {
        self.resources.label_of(kinds, resource_type)
    }

    /// The query for a metric of objects.
    ///
    /// # Errors
    /// A selector that PromQL cannot express.
    pub fn of_objects(
        &self,
        series: &str,
        label: &str,
        namespace: &str,
        names: &[&str],
        selector: &LabelSelector,
    ) -> Result<String, String> {
        let mut conditions = matchers(selector)?;
        if !namespace.is_empty() {
            let label = &self.resources.namespace_label;
            conditions.push(template::Condition::one(label, namespace));
        }
        conditions.push(template::Condition::names(label, names));
        self.query.fill(series, &conditions, label)
    }

    /// The query for an external metric.
    ///
    /// # Errors
    /// A selector that PromQL cannot express.
    pub fn of_namespace(
        &self,
        series: &str,
        namespace: &str,
        selector: &LabelSelector,
    ) -> Result<String, String> {
        let mut conditions = matchers(selector)?;
        if self.resources.namespaced && !namespace.is_empty() {
            let label = &self.resources.namespace_label;
            conditions.push(template::Condition::one(label, namespace));
        }
        self.query.fill(series, &conditions, "")
    }
}
