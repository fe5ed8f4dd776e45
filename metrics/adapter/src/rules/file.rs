//! Parses the file of rules for custom and external metrics, in prometheus-adapter's format. Each
//! value is validated during deserialization, so that an error has its line number. Upstream:
//! prometheus-adapter's pkg/config/config.go.
//!
//! A rule is deserialized as a `RuleText`, and then converted to a [`Rule`]. Each field has a type
//! that validates it. The wrapper `Parsed<T>` parses a string into a `T`:
//!
//! ```text
//! seriesQuery: '{namespace!=""}'                    Parsed<SeriesQuery>
//! seriesFilters: [{isNot: _total$}]                 Filter
//! resources: {overrides: {pod: {resource: pod}}}    ResourcesText, GroupResource
//! name: {matches: ^(.*)_count$, as: $1}             NameText
//! metricsQuery: sum(<<.Series>>)                    Parsed<LocalQuery> or Parsed<PrometheusQuery>
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use caravel_api::Catalog;
use caravel_scrape::Selector;
use regex::{Regex, RegexBuilder};
use serde::Deserialize;
use serde::de::{Deserializer, Error, IgnoredAny, Visitor};

use super::resources::{Resources, resource};
use super::template::Template;
use super::{Name, Rule, Rules, Source};
use crate::promql::Query;

/// An invalid rules file. The message looks like `rules[0].metricsQuery: ... at line 7 column 17`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadRules(pub String);

/// `source` says where the queries will be evaluated, which decides how they are validated. The
/// adapter itself supports only a subset of PromQL.
pub(super) fn parse(text: &str, source: Source) -> Result<Rules, BadRules> {
    let rules = match source {
        Source::Nodes => read::<LocalQuery>(text),
        Source::Prometheus => read::<PrometheusQuery>(text),
    };
    rules.map_err(|error| BadRules(error.to_string()))
}

/// Parses the file, with each `metricsQuery` as a `Q`.
fn read<Q: MetricsQuery>(text: &str) -> Result<Rules, caravel_yaml::Error> {
    let file: File<Q> = caravel_yaml::from_str(text)?;
    let all = file.rules.iter().chain(&file.external_rules);
    let longest_range_ms = all.map(RuleText::range_ms).max();
    Ok(Rules {
        range_ms: longest_range_ms.unwrap_or(0),
        custom: file.rules.into_iter().map(RuleText::into_rule).collect(),
        external: file
            .external_rules
            .into_iter()
            .map(RuleText::into_rule)
            .collect(),
    })
}

#[derive(Deserialize)]
#[serde(
    rename_all = "camelCase",
    deny_unknown_fields,
    bound = "Q: MetricsQuery"
)]
struct File<Q> {
    #[serde(default)]
    rules: Vec<RuleText<Q>>,
    #[serde(default)]
    external_rules: Vec<RuleText<Q>>,
    #[serde(
        default,
        rename = "resourceRules",
        deserialize_with = "ignore_resource_rules"
    )]
    _resource_rules: (),
}

/// Ignores `resourceRules` with a warning, since `metrics.k8s.io` is always served from the nodes.
/// It is not an error, because prometheus-adapter's default configuration has that section.
fn ignore_resource_rules<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    if Option::<IgnoredAny>::deserialize(deserializer)?.is_some() {
        let message = "resourceRules in metrics-rules are ignored: metrics.k8s.io is served from what nodes measure";
        caravel_exporter::warnings::Warning::notice(message, "remove that section").until_restart();
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(
    rename_all = "camelCase",
    deny_unknown_fields,
    bound = "Q: MetricsQuery"
)]
struct RuleText<Q> {
    series_query: Parsed<SeriesQuery>,
    #[serde(default)]
    series_filters: Vec<Filter>,
    #[serde(default)]
    resources: ResourcesText,
    #[serde(default)]
    name: NameText,
    metrics_query: Parsed<Q>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ResourcesText {
    template: OptionalField<LabelTemplate>,
    #[serde(default)]
    overrides: BTreeMap<String, GroupResource>,
    namespaced: Option<bool>,
}

impl<Q: MetricsQuery> RuleText<Q> {
    fn range_ms(&self) -> u64 {
        let Parsed(query) = &self.metrics_query;
        query.range_ms()
    }

    fn into_rule(self) -> Rule {
        let Parsed(SeriesQuery { text, selector }) = self.series_query;
        let NameText(name) = self.name;
        let Parsed(query) = self.metrics_query;
        let filters = self.series_filters.into_iter();
        Rule {
            series: (text, selector),
            filters: filters
                .map(|filter| (filter.regex, filter.must_match))
                .collect(),
            resources: self.resources.into_resources(),
            name,
            query: query.into_template(),
        }
    }
}

impl ResourcesText {
    fn into_resources(self) -> Resources {
        let template = non_empty(self.template).map(|LabelTemplate(template)| template);
        let overrides = self
            .overrides
            .into_iter()
            .map(|(label, GroupResource(name))| (label, name));
        Resources::new(
            template,
            overrides.collect(),
            self.namespaced.unwrap_or(true),
        )
    }
}

/// A value that is parsed from a string during deserialization, while its line is known.
struct Parsed<T>(T);

trait FromText: Sized {
    fn from_text(text: &str) -> Result<Self, String>;
}

impl<'de, T: FromText> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader<T>(PhantomData<T>);
        impl<T: FromText> Visitor<'_> for Reader<T> {
            type Value = T;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("text")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
                T::from_text(text).map_err(E::custom)
            }
        }
        deserializer
            .deserialize_str(Reader(PhantomData))
            .map(Parsed)
    }
}

/// A field that may be absent (the outer `None`) or an empty string (the inner `None`). Both mean
/// that it is unset, since prometheus-adapter's chart and config-gen write unset fields as `""`.
type OptionalField<T> = Option<Parsed<Option<T>>>;

impl<T: FromText> FromText for Option<T> {
    fn from_text(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(None);
        }
        T::from_text(text).map(Some)
    }
}

/// Returns the value of a field, unless the field is absent or empty.
fn non_empty<T>(field: OptionalField<T>) -> Option<T> {
    let Parsed(value) = field?;
    value
}

struct SeriesQuery {
    text: String,
    selector: Selector,
}

impl FromText for SeriesQuery {
    fn from_text(text: &str) -> Result<Self, String> {
        let selector = Query::selector(text).map_err(|error| error.to_string())?;
        Ok(Self {
            text: text.to_owned(),
            selector,
        })
    }
}

/// `resources.template`, which builds the name of the label that identifies a resource.
struct LabelTemplate(Template);

impl FromText for LabelTemplate {
    fn from_text(text: &str) -> Result<Self, String> {
        Template::of_label(text).map(Self)
    }
}

impl FromText for Regex {
    fn from_text(text: &str) -> Result<Self, String> {
        const MAX_COMPILED_BYTES: usize = 1 << 20;
        let regex = RegexBuilder::new(text)
            .size_limit(MAX_COMPILED_BYTES)
            .build();
        regex.map_err(|error| error.to_string())
    }
}

/// A `metricsQuery` that was validated for the `Source` that evaluates it: Prometheus, or the
/// adapter itself.
trait MetricsQuery: FromText {
    fn into_template(self) -> Template;

    /// The query's longest range, such as `[5m]`, in milliseconds. It is zero for Prometheus, which
    /// keeps the samples itself.
    fn range_ms(&self) -> u64;
}

/// A query for Prometheus, which may use any PromQL.
struct PrometheusQuery(Template);

/// A query that the adapter evaluates itself.
struct LocalQuery {
    template: Template,
    range_ms: u64,
}

impl FromText for PrometheusQuery {
    fn from_text(text: &str) -> Result<Self, String> {
        if text.trim().is_empty() {
            return Err("an empty query".into());
        }
        Template::of_query(text).map(Self)
    }
}

impl FromText for LocalQuery {
    fn from_text(text: &str) -> Result<Self, String> {
        let PrometheusQuery(template) = PrometheusQuery::from_text(text)?;
        // Fill the template with placeholder values, to check that the query is supported.
        let filled = template
            .fill("series", &[], "label")
            .map_err(|error| error.to_string())?;
        let query = Query::parse(&filled).map_err(|error| {
            format!("{error} (with --prometheus-url, Prometheus evaluates any query)")
        })?;
        Ok(Self {
            template,
            range_ms: query.range_ms(),
        })
    }
}

impl MetricsQuery for PrometheusQuery {
    fn into_template(self) -> Template {
        self.0
    }

    fn range_ms(&self) -> u64 {
        0
    }
}

impl MetricsQuery for LocalQuery {
    fn into_template(self) -> Template {
        self.template
    }

    fn range_ms(&self) -> u64 {
        self.range_ms
    }
}

/// An item of `seriesFilters`.
struct Filter {
    regex: Regex,
    /// True for `is`, and false for `isNot`.
    must_match: bool,
}

impl<'de> Deserialize<'de> for Filter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase", deny_unknown_fields)]
        struct Fields {
            is: OptionalField<Regex>,
            is_not: OptionalField<Regex>,
        }
        let Fields { is, is_not } = Fields::deserialize(deserializer)?;
        match (non_empty(is), non_empty(is_not)) {
            (Some(regex), None) => Ok(Self {
                regex,
                must_match: true,
            }),
            (None, Some(regex)) => Ok(Self {
                regex,
                must_match: false,
            }),
            _ => Err(D::Error::custom("a filter must have either is or isNot")),
        }
    }
}

/// A resource with its group, such as `deployments.apps`.
struct GroupResource(String);

impl<'de> Deserialize<'de> for GroupResource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Fields {
            #[serde(default)]
            group: String,
            resource: String,
        }
        let Fields {
            group,
            resource: name,
        } = Fields::deserialize(deserializer)?;
        let full = if group.is_empty() {
            name
        } else {
            format!("{name}.{group}")
        };
        let catalog = Catalog::built_in();
        // Accept an unknown group, since its CRD may be created after the server has started.
        let is_custom_group = group.contains('.')
            && catalog
                .resource_types()
                .all(|resource_type| resource_type.group != group.as_str());
        if !is_custom_group && resource(&catalog, &full).is_none() {
            return Err(D::Error::custom(format!(
                "this cluster has no resource {full}"
            )));
        }
        Ok(Self(full))
    }
}

/// A rule's `name`, which turns a series name into a metric name.
struct NameText(Name);

impl Default for NameText {
    fn default() -> Self {
        Self(Name {
            matches: match_anything(),
            becomes: "$0".into(),
        })
    }
}

fn match_anything() -> Regex {
    Regex::new(".*").expect("`.*` is a valid regular expression")
}

impl<'de> Deserialize<'de> for NameText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Fields {
            matches: OptionalField<Regex>,
            #[serde(default, rename = "as")]
            becomes: String,
        }
        let Fields { matches, becomes } = Fields::deserialize(deserializer)?;
        let matches = non_empty(matches).unwrap_or_else(match_anything);
        if !becomes.is_empty() {
            return Ok(Self(Name { matches, becomes }));
        }
        // Without `as`, the name is the expression's only group, or else the whole match.
        // `captures_len` counts the whole match as a group too.
        let groups = matches.captures_len() - 1;
        let becomes = match groups {
            0 => "$0".into(),
            1 => "$1".into(),
            _ => {
                return Err(D::Error::custom(
                    "`matches` has several groups: set the metric name with `as`",
                ));
            }
        };
        Ok(Self(Name { matches, becomes }))
    }
}

#[cfg(test)]
mod tests;
