//! Rules in prometheus-adapter's configuration format. A rule says which series become metrics,
//! which objects those metrics describe, what the metrics are named, and which query computes them.
//!
//! [`Rules::parse`] rejects anything that is not supported, and reports its line. Upstream:
//! kubernetes-sigs/prometheus-adapter, docs/config.md and pkg/naming.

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
pub use template::TemplateError;
use template::{Template, matchers};

/// The rules that apply without a file. `<rate>` is a placeholder for the range in `rate()`.
const DEFAULTS: &str = include_str!("rules/defaults.yaml");

/// Where queries are evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// In this program, over the series that nodes scrape from their pods.
    Nodes,
    Prometheus,
}

#[derive(Clone, Debug, Default)]
pub struct Rules {
    pub custom: Vec<Rule>,
    pub external: Vec<Rule>,
    /// The longest range in the rules' queries, such as `[5m]`, in milliseconds. It is zero if the
    /// source is Prometheus.
    pub range_ms: u64,
}

#[derive(Clone, Debug)]
pub struct Rule {
    /// `seriesQuery`, as text and parsed.
    pub series: (String, Selector),
    /// `seriesFilters`: each regular expression, and whether a series' name must match it (`is`,
    /// true) or must not (`isNot`, false).
    filters: Vec<(Regex, bool)>,
    resources: Resources,
    name: Name,
    query: Template,
}

/// A rule's `name`, which derives a metric's name from a series' name.
#[derive(Clone, Debug)]
struct Name {
    matches: Regex,
    /// `name.as`: the metric's name, which may refer to the groups of `matches`.
    becomes: String,
}

impl Rules {
    /// Parses a rules file. A file that contains only comments gives the default rules.
    ///
    /// # Errors
    /// The first problem, with its position in the text.
    pub fn parse(text: &str, source: Source) -> Result<Self, BadRules> {
        let mut lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        if lines.all(|line| line.is_empty() || line == "---" || line.starts_with('#')) {
            tracing::warn!("the metrics rules file is empty: using the default rules");
            return Ok(Self::defaults(source));
        }
        file::parse(text, source)
    }

    /// Returns rules like prometheus-adapter's defaults: a series that ends in `_total` becomes a
    /// rate, and any other keeps its value. Further rules derive rates from counters and quantiles
    /// from histograms, by a series' declared type. External metrics get such rules too.
    pub fn defaults(source: Source) -> Self {
        // Parse these only once: simulation tests start many servers in one process, and the
        // regular expressions are slow to compile.
        static OF_NODES: LazyLock<Rules> = LazyLock::new(|| Rules::parse_defaults(Source::Nodes));
        match source {
            Source::Nodes => OF_NODES.clone(),
            Source::Prometheus => Self::parse_defaults(source),
        }
    }

    fn parse_defaults(source: Source) -> Self {
        // Nodes scrape every 15 s, and Prometheus usually every 30 or 60 s.
        let rate = match source {
            Source::Nodes => "1m",
            Source::Prometheus => "2m",
        };
        let mut rules = Self::parse(&DEFAULTS.replace("<rate>", rate), source)
            .expect("a test reads the defaults");
        // If several rules produce the same metric, the last one wins. The defaults list the
        // preferred rule first (the gauge `x` before the rate of `x_total`), so reverse them.
        rules.custom.reverse();
        rules.external.reverse();
        rules
    }

    /// Lists the distinct `seriesQuery` selectors, which are sent to the source.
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
    /// Returns the name of the metric that a series becomes, or `None` if the rule does not apply
    /// to it.
    pub fn metric(&self, series: &str) -> Option<String> {
        let passes_filters = self
            .filters
            .iter()
            .all(|(regex, must_match)| regex.is_match(series) == *must_match);
        // Validate the series name: it becomes part of a query, and a node or Prometheus may send
        // any text.
        if !passes_filters || !is_metric_name(series) {
            return None;
        }
        let captures = self.name.matches.captures(series)?;
        let mut metric = String::new();
        captures.expand(&self.name.becomes, &mut metric);
        // The name must be usable as a segment of an API path.
        let is_valid = !metric.is_empty() && !metric.contains(['/', '%', '?', '#']);
        is_valid.then_some(metric)
    }

    /// Whether the rule's external metrics read only the requesting namespace's series.
    pub fn is_namespaced(&self) -> bool {
        self.resources.namespaced
    }

    /// Maps each label to the kind of object that it names.
    pub fn kinds_by_label<'a>(&self, kinds: &'a Catalog) -> BTreeMap<String, &'a ResourceTypeRef> {
        self.resources.labels(kinds)
    }

    /// Returns the label that names the objects of a kind.
    pub fn label(&self, kinds: &Catalog, resource_type: &ResourceType) -> Option<String> {
        self.resources.label_of(kinds, resource_type)
    }

    /// Builds the query for a custom metric of the objects `names`. `label` is the series label
    /// that holds an object's name.
    ///
    /// # Errors
    /// The selector or a name cannot be expressed in PromQL.
    pub fn custom_metric_query(
        &self,
        series: &str,
        label: &str,
        namespace: &str,
        names: &[&str],
        selector: &LabelSelector,
    ) -> Result<String, TemplateError> {
        let mut conditions = matchers(selector)?;
        if !namespace.is_empty() {
            let namespace_label = &self.resources.namespace_label;
            conditions.push(template::Condition::one(namespace_label, namespace));
        }
        conditions.push(template::Condition::names(label, names));
        self.query.fill(series, &conditions, label)
    }

    /// Builds the query for an external metric.
    ///
    /// # Errors
    /// The selector cannot be expressed in PromQL.
    pub fn external_metric_query(
        &self,
        series: &str,
        namespace: &str,
        selector: &LabelSelector,
    ) -> Result<String, TemplateError> {
        let mut conditions = matchers(selector)?;
        if self.resources.namespaced && !namespace.is_empty() {
            let label = &self.resources.namespace_label;
            conditions.push(template::Condition::one(label, namespace));
        }
        self.query.fill(series, &conditions, "")
    }
}
