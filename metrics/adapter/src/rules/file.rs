//! Parses the file of rules for custom and external metrics, in prometheus-adapter's format. Each
//! value is validated during deserialization, so that an error has its line number. Upstream:
//! prometheus-adapter's pkg/config/config.go.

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

pub(super) fn parse(text: &str, source: Source) -> Result<Rules, BadRules> {
    match source {
        Source::Nodes => read::<LocalQuery>(text),
        Source::Prometheus => read::<PrometheusQuery>(text),
    }
    .map_err(|error| BadRules(error.to_string()))
}

fn read<Q: MetricsQuery>(text: &str) -> Result<Rules, caravel_yaml::Error> {
    let file: File<Q> = caravel_yaml::from_str(text)?;
    let all = file.rules.iter().chain(&file.external_rules);
    let ranges = all.map(|rule| rule.metrics_query.0.range_ms());
    Ok(Rules {
        range_ms: ranges.max().unwrap_or(0),
        custom: file.rules.into_iter().map(RuleText::rule).collect(),
        external: file
            .external_rules
            .into_iter()
            .map(RuleText::rule)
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
        deserialize_with = "no_resource_rules"
    )]
    _resource_rules: (),
}

/// Ignores `resourceRules` with a warning, since `metrics.k8s.io` is always served from the nodes.
/// It is not an error, because prometheus-adapter's default configuration has that section.
fn no_resource_rules<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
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
    series_query: Text<SeriesQuery>,
    #[serde(default)]
    series_filters: Vec<Filter>,
    #[serde(default)]
    resources: ResourcesText,
    #[serde(default)]
    name: NameText,
    metrics_query: Text<Q>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ResourcesText {
    template: Option<Text<Option<LabelTemplate>>>,
    #[serde(default)]
    overrides: BTreeMap<String, Object>,
    namespaced: Option<bool>,
}

impl<Q: MetricsQuery> RuleText<Q> {
    fn rule(self) -> Rule {
        let ResourcesText {
            template,
            overrides,
            namespaced,
        } = self.resources;
        let template = non_empty(template).map(|LabelTemplate(template)| template);
        let overrides = overrides
            .into_iter()
            .map(|(label, Object(name))| (label, name));
        let Text(SeriesQuery(text, selector)) = self.series_query;
        Rule {
            series: (text, selector),
            filters: self
                .series_filters
                .into_iter()
                .map(|Filter(regex, is)| (regex, is))
                .collect(),
            resources: Resources::new(template, overrides.collect(), namespaced.unwrap_or(true)),
            name: self.name.0,
            query: self.metrics_query.0.template(),
        }
    }
}

/// A value that is parsed from a string during deserialization, while its line is known.
struct Text<T>(T);

trait FromText: Sized {
    fn from_text(text: &str) -> Result<Self, String>;
}

impl<'de, T: FromText> Deserialize<'de> for Text<T> {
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
        deserializer.deserialize_str(Reader(PhantomData)).map(Text)
    }
}

/// prometheus-adapter's chart and config-gen write an unset field as an empty string.
impl<T: FromText> FromText for Option<T> {
    fn from_text(text: &str) -> Result<Self, String> {
        (!text.is_empty()).then(|| T::from_text(text)).transpose()
    }
}

/// Returns the value of a field, unless the field is absent or an empty string.
fn non_empty<T>(field: Option<Text<Option<T>>>) -> Option<T> {
    field?.0
}

struct SeriesQuery(String, Selector);

impl FromText for SeriesQuery {
    fn from_text(text: &str) -> Result<Self, String> {
        let selector = Query::selector(text).map_err(|error| error.to_string())?;
        Ok(Self(text.to_owned(), selector))
    }
}

struct LabelTemplate(Template);

impl FromText for LabelTemplate {
    fn from_text(text: &str) -> Result<Self, String> {
        Template::of_label(text).map(Self)
    }
}

impl FromText for Regex {
    fn from_text(text: &str) -> Result<Self, String> {
        let regex = RegexBuilder::new(text).size_limit(1 << 20).build();
        regex.map_err(|error| error.to_string())
    }
}

/// A `metricsQuery` that was validated for the `Source` that evaluates it: Prometheus, or the
/// adapter itself.
trait MetricsQuery: FromText {
    fn template(self) -> Template;
    fn range_ms(&self) -> u64;
}

/// A query for Prometheus, which may use any PromQL.
struct PrometheusQuery(Template);

/// A query that the adapter evaluates itself, and its longest range in milliseconds.
struct LocalQuery(Template, u64);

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
        Ok(Self(template, query.range_ms()))
    }
}

impl MetricsQuery for PrometheusQuery {
    fn template(self) -> Template {
        self.0
    }

    fn range_ms(&self) -> u64 {
        0
    }
}

impl MetricsQuery for LocalQuery {
    fn template(self) -> Template {
        self.0
    }

    fn range_ms(&self) -> u64 {
        self.1
    }
}

/// A series filter: its regular expression, and `true` for `is` or `false` for `isNot`.
struct Filter(Regex, bool);

impl<'de> Deserialize<'de> for Filter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase", deny_unknown_fields)]
        struct Fields {
            is: Option<Text<Option<Regex>>>,
            is_not: Option<Text<Option<Regex>>>,
        }
        let Fields { is, is_not } = Fields::deserialize(deserializer)?;
        match (non_empty(is), non_empty(is_not)) {
            (Some(regex), None) => Ok(Self(regex, true)),
            (None, Some(regex)) => Ok(Self(regex, false)),
            _ => Err(D::Error::custom("a filter must have either is or isNot")),
        }
    }
}

/// A resource with its group, such as `deployments.apps`.
struct Object(String);

impl<'de> Deserialize<'de> for Object {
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
        let kinds = Catalog::built_in();
        // Accept an unknown group, since its CRD may be created after the server has started.
        let is_custom_group = group.contains('.')
            && kinds
                .resource_types()
                .all(|resource_type| resource_type.group != group.as_str());
        (is_custom_group || resource(&kinds, &full).is_some())
            .then(|| Self(full.clone()))
            .ok_or_else(|| D::Error::custom(format!("this cluster has no resource {full}")))
    }
}

/// A rule's `name`, which turns a series name into a metric name.
struct NameText(Name);

impl Default for NameText {
    fn default() -> Self {
        Self(Name {
            matches: Regex::new(".*").expect("`.*` is a valid regular expression"),
            becomes: "$0".into(),
        })
    }
}

impl<'de> Deserialize<'de> for NameText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Fields {
            matches: Option<Text<Option<Regex>>>,
            #[serde(default, rename = "as")]
            becomes: String,
        }
        let Fields { matches, becomes } = Fields::deserialize(deserializer)?;
        let matches = non_empty(matches).unwrap_or_else(|| Self::default().0.matches);
        let becomes = match (becomes.is_empty(), matches.captures_len()) {
            (false, _) => becomes,
            (true, 1) => "$0".into(),
            (true, 2) => "$1".into(),
            (true, _) => {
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
