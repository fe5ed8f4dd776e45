//! The subset of Go templates that custom metrics rules use, with the delimiters `<<` and `>>`.
//! Upstream: prometheus-adapter's pkg/naming/metrics_query.go. Here is a template, and a query that
//! was built from it:
//!
//! ```text
//! sum(rate(<<.Series>>{<<.LabelMatchers>>}[1m])) by (<<.GroupBy>>)
//! sum(rate(hits_total{namespace="shop",pod=~"a|b"}[1m])) by (pod)
//! ```
//!
//! A [`Template`] is parsed once into literal text and placeholders. For each request,
//! [`Template::fill`] inserts the label matchers, each of which is a [`Condition`].
//!
//! A rule has a second kind of template, such as `kube_<<.Group>>_<<.Resource>>`. From it,
//! [`Template::label`] builds the name of the label that identifies a kind's objects.

use caravel_api::selector::{Operator, Selector};
use caravel_scrape::{is_label_name, is_metric_name};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Template(Vec<Part>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    /// A placeholder such as `<<.Series>>`, as one of the constants below.
    Field(&'static str),
    /// `<<.LabelValuesByName.pod>>`, which stands for only the values of that label, such as `a|b`.
    Values(String),
}

const SERIES: &str = ".Series";
const MATCHERS: &str = ".LabelMatchers";
const GROUP_BY: &str = ".GroupBy";
const VALUES: &str = ".LabelValuesByName";
pub(super) const GROUP: &str = ".Group";
pub(super) const RESOURCE: &str = ".Resource";

/// A PromQL label matcher.
pub(super) struct Condition {
    label: String,
    operator: &'static str,
    values: Vec<String>,
}

/// Why a request cannot be expressed in a rule's query.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TemplateError {
    #[error("{0:?} is not a valid metric name")]
    MetricName(String),
    #[error("{0:?} is not a valid Prometheus label name")]
    LabelName(String),
    #[error("the name {0:?} cannot be used in this metric's query")]
    Value(String),
    #[error("operator not supported by prometheus")]
    Operator,
}

impl Template {
    /// Parses the template of a `metricsQuery`.
    pub fn of_query(text: &str) -> Result<Self, String> {
        Self::parse(text, &[SERIES, MATCHERS, GROUP_BY])
    }

    /// Parses a `resources.template`, which derives a label's name from a kind.
    pub fn of_label(text: &str) -> Result<Self, String> {
        let template = Self::parse(text, &[GROUP, RESOURCE])?;
        if !template.0.contains(&Part::Field(RESOURCE)) {
            return Err(format!("the template must have <<{RESOURCE}>>"));
        }
        Ok(template)
    }

    fn parse(text: &str, fields: &[&'static str]) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("<<") {
            let (action, after) = after
                .split_once(">>")
                .ok_or_else(|| "<< without >>".to_owned())?;
            parts.push(Part::Text(before.to_owned()));
            let action = action.trim();
            let field = fields.iter().find(|field| **field == action);
            // `.LabelValuesByName` is allowed only in the template of a query.
            let is_query = fields.contains(&SERIES);
            let values = values_of(action).filter(|_| is_query);
            parts.push(match (field, values) {
                (Some(field), _) => Part::Field(field),
                (None, Some(label)) => Part::Values(label.to_owned()),
                (None, None) => {
                    let known: Vec<String> = fields.iter().map(|f| format!("<<{f}>>")).collect();
                    return Err(format!(
                        "<<{action}>> is not known here, only {}",
                        known.join(", ")
                    ));
                }
            });
            rest = after;
        }
        parts.push(Part::Text(rest.to_owned()));
        Ok(Self(parts))
    }

    /// Builds the query. This is the only place where a tenant's input reaches a query. Names are
    /// validated and values are escaped, to prevent injection.
    pub fn fill(
        &self,
        series: &str,
        conditions: &[Condition],
        group_by: &str,
    ) -> Result<String, TemplateError> {
        if !is_metric_name(series) {
            return Err(TemplateError::MetricName(series.to_owned()));
        }
        if let Some(bad) = conditions
            .iter()
            .find(|condition| !is_label_name(&condition.label))
        {
            return Err(TemplateError::LabelName(bad.label.clone()));
        }
        let matchers: Vec<String> = conditions.iter().map(Condition::text).collect();
        let matchers = matchers.join(",");
        let mut query = String::new();
        for part in &self.0 {
            match part {
                Part::Text(text) => query += text,
                Part::Field(SERIES) => query += series,
                Part::Field(MATCHERS) => query += &matchers,
                Part::Field(GROUP_BY) => query += group_by,
                Part::Field(_) => {}
                // Take the label's last condition. The client's label selector comes first, and
                // must not override the request's namespace or object names.
                Part::Values(label) => {
                    let found = conditions
                        .iter()
                        .rfind(|condition| condition.label == *label);
                    if let Some(condition) = found {
                        query += &condition.unescaped_values()?;
                    }
                }
            }
        }
        Ok(query)
    }

    pub fn label(&self, group: &str, resource: &str) -> String {
        self.fill_with(|part| match part {
            Part::Field(GROUP) => group,
            Part::Field(RESOURCE) => resource,
            _ => "",
        })
    }

    fn fill_with<'a>(&'a self, placeholder: impl Fn(&'a Part) -> &'a str) -> String {
        let text = |part: &'a Part| match part {
            Part::Text(text) => text.as_str(),
            part => placeholder(part),
        };
        self.0.iter().map(text).collect()
    }
}

/// Extracts the label from `.LabelValuesByName.namespace` or `index .LabelValuesByName
/// "namespace"`.
fn values_of(action: &str) -> Option<&str> {
    if let Some(label) = action.strip_prefix(VALUES) {
        return label.strip_prefix('.');
    }
    let label = action
        .strip_prefix("index")?
        .trim_start()
        .strip_prefix(VALUES)?;
    label.trim().strip_prefix('"')?.strip_suffix('"')
}

impl Condition {
    pub fn one(label: &str, value: &str) -> Self {
        Self::new(label, "=", &[value])
    }

    /// Matches any of these names.
    pub fn names(label: &str, names: &[&str]) -> Self {
        match names {
            [name] => Self::one(label, name),
            names => Self::new(label, "=~", names),
        }
    }

    fn new(label: &str, operator: &'static str, values: &[&str]) -> Self {
        Self {
            label: label.to_owned(),
            operator,
            values: values.iter().map(|value| (*value).to_owned()).collect(),
        }
    }

    /// Formats the matcher, such as `pod=~"a|b"`. The values are escaped for the regular
    /// expression, if there is one, and then for the string in quotes.
    fn text(&self) -> String {
        let literal = |value: &String| match self.operator {
            // Leave dashes unescaped, so that the query engine can recognize a list of plain names,
            // and match it without a regular expression.
            "=~" | "!~" => regex::escape(value).replace("\\-", "-"),
            _ => value.clone(),
        };
        let value = self
            .values
            .iter()
            .map(literal)
            .collect::<Vec<_>>()
            .join("|");
        let value = value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n");
        format!("{}{}\"{value}\"", self.label, self.operator)
    }

    /// Formats the values for `.LabelValuesByName`. The rule's template supplies the quotes around
    /// them, so the right escaping is unknown here. Only values that need no escaping are accepted.
    fn unescaped_values(&self) -> Result<String, TemplateError> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        match self
            .values
            .iter()
            .find(|value| !value.chars().all(is_plain))
        {
            Some(bad) => Err(TemplateError::Value(bad.clone())),
            None => Ok(self.values.join("|")),
        }
    }
}

/// Translates a Kubernetes label selector into PromQL matchers.
pub(super) fn matchers(selector: &Selector) -> Result<Vec<Condition>, TemplateError> {
    let conditions = selector.requirements.iter().map(|requirement| {
        let values: Vec<&str> = requirement.values.iter().map(String::as_str).collect();
        // `Exists` and `DoesNotExist` have no values, and so become `x!=""` and `x=""`.
        let operator = match requirement.operator {
            Operator::Equals | Operator::DoesNotExist => "=",
            Operator::NotEquals | Operator::Exists => "!=",
            Operator::In => "=~",
            Operator::NotIn => "!~",
            Operator::GreaterThan | Operator::LessThan => {
                return Err(TemplateError::Operator);
            }
        };
        Ok(Condition::new(&requirement.key, operator, &values))
    });
    conditions.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_filled() {
        let selector = Selector::parse("code in (a.b,c),!x,y,z!=1").unwrap();
        let mut conditions = matchers(&selector).unwrap();
        conditions.push(Condition::names("pod", &["p.1"]));
        // An expected text that starts with `!` is an error.
        for (text, expected) in [
            (
                "sum(<<.Series>>{<< .LabelMatchers >>}) by (<<.GroupBy>>)",
                r#"sum(s{code=~"a\\.b|c",x="",y!="",z!="1",pod="p.1"}) by (pod)"#,
            ),
            (
                r#"a{p="<<.LabelValuesByName.pod>>",c=~"<<index .LabelValuesByName "code">>"}"#,
                r#"a{p="p.1",c=~"a.b|c"}"#,
            ),
            (
                "<<range .GroupBySlice>>",
                "! <<range .GroupBySlice>> is not known here, only <<.Series>>, <<.LabelMatchers>>, <<.GroupBy>>",
            ),
            ("a <<.Series", "! << without >>"),
        ] {
            let filled =
                Template::of_query(text).map(|query| query.fill("s", &conditions, "pod").unwrap());
            assert_eq!(
                filled.unwrap_or_else(|error| format!("! {error}")),
                expected
            );
        }
        assert!(matchers(&Selector::parse("a>1").unwrap()).is_err());
        let label = Template::of_label("kube_<<.Group>>_<<.Resource>>").unwrap();
        assert_eq!(label.label("apps", "deployment"), "kube_apps_deployment");
        assert!(Template::of_label("x").is_err());
    }

    #[test]
    fn no_name_or_selector_can_inject_into_a_query() {
        use crate::promql::Query;
        use rand::rngs::StdRng;
        use rand::{RngExt, SeedableRng};

        let escaped = Template::of_query("<<.Series>>{<<.LabelMatchers>>}").unwrap();
        let bare = r#"<<.Series>>{namespace="<<.LabelValuesByName.namespace>>",pod=~"<<.LabelValuesByName.pod>>"}"#;
        let bare = Template::of_query(bare).unwrap();
        let alphabet: Vec<char> = "ab1-.|*\"'`\\{}(),=+ \n".chars().collect();
        for seed in 0..300 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut text = || -> String {
                let length = random.random_range(1..5);
                (0..length)
                    .map(|_| alphabet[random.random_range(0..alphabet.len())])
                    .collect()
            };
            let (series, one, other) = (text(), text(), text());
            // The client's selector names a foreign namespace, and the pods' names are random
            // syntax.
            let mut conditions = matchers(&Selector::parse("namespace=other").unwrap()).unwrap();
            conditions.extend([
                Condition::one("namespace", "own"),
                Condition::names("pod", &[&one, &other]),
            ]);
            assert_eq!(
                escaped.fill(&series, &conditions, "").is_ok(),
                is_metric_name(&series)
            );
            let Ok(Query::Series(selector)) =
                Query::parse(&escaped.fill("s", &conditions, "").unwrap())
            else {
                panic!("seed {seed}");
            };
            // The query must parse to exactly four matchers. The first two are the series' name and
            // the client's selector.
            let [_, _, namespace, pod] = selector.0.as_slice() else {
                panic!("seed {seed}: {selector:?}");
            };
            assert_eq!(namespace.value, "own");
            assert!(
                pod.matches(&one) && pod.matches(&other) && !pod.matches("x"),
                "seed {seed}"
            );
            // `bare` cannot escape. It may reject the names, but must never read another namespace.
            if let Ok(query) = bare.fill("s", &conditions, "") {
                let wants = Query::parse(&query).unwrap().wants();
                assert!(
                    matches!(wants.as_slice(), [want] if want.namespace == "own"),
                    "seed {seed}"
                );
            }
        }
        let dotted = matchers(&Selector::parse("app.kubernetes.io/name=x").unwrap()).unwrap();
        assert!(escaped.fill("s", &dotted, "").is_err());
    }
}
