//! A client for Prometheus, for clusters whose custom and external metrics come from it. PromQL
//! queries are sent to Prometheus unchanged.
//!
//! Every request has a timeout, and every response a size limit. Upstream: prometheus-adapter's
//! pkg/client/api.go.

mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_scrape::NAME;
use caravel_scrape::wire::Family;
use http_body_util::{BodyExt, Limited};
use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::promql::{Sample, Value};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const SERIES_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of a response, enough for about 500,000 series.
const MAX_RESPONSE_BYTES: usize = 128 * 1024 * 1024;

/// The address of Prometheus, and the credentials for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrometheusConfig {
    /// The base URL, such as `http://prometheus:9090`. It may have a path.
    pub url: String,
    /// A PEM file of CAs, which is reloaded when it changes. The default is the system's CAs.
    pub ca_file: Option<PathBuf>,
    /// A file with a bearer token, which is reloaded when it changes.
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum PrometheusError {
    #[error("--prometheus-url {0:?} is not a valid URL, such as http://prometheus:9090")]
    Url(String),
    #[error("read {0}")]
    File(PathBuf, #[source] std::io::Error),
    #[error("read --prometheus-ca-file")]
    Tls(#[from] caravel_http::TlsError),
    #[error("query Prometheus: {0}")]
    Request(String),
    #[error("Prometheus rejected the query: {0}")]
    Refused(String),
    #[error("no response from Prometheus within {0:?}")]
    Timeout(Duration),
}

#[derive(Clone)]
pub struct Prometheus(Arc<client::Client>);

impl Prometheus {
    /// Creates a client without sending a request.
    ///
    /// # Errors
    /// The URL is invalid, or a file cannot be read.
    pub fn new(config: &PrometheusConfig) -> Result<Self, PrometheusError> {
        Ok(Self(Arc::new(client::Client::new(config)?)))
    }

    /// Runs an instant query.
    ///
    /// # Errors
    /// The request fails, or the result is neither an instant vector nor a scalar.
    pub async fn query(&self, text: &str) -> Result<Value, PrometheusError> {
        let parameters = [("query", text), ("timeout", "10s")];
        let value = |(_, value): &(f64, String)| value.parse().unwrap_or(f64::NAN);
        match self
            .request("api/v1/query", &parameters, QUERY_TIMEOUT)
            .await?
        {
            Data::Vector(samples) => {
                let sample = |point: Point| Sample {
                    value: value(&point.value),
                    labels: point.metric,
                    age_ms: 0,
                };
                Ok(Value::Vector(samples.into_iter().map(sample).collect()))
            }
            Data::Scalar(point) => Ok(Value::Number(value(&point))),
            Data::Matrix(_) | Data::String(_) => Err(PrometheusError::Refused(format!(
                "{text} does not return an instant vector or a scalar"
            ))),
        }
    }

    /// Lists the families of series that match `selectors` and were seen in the last five minutes.
    /// A family is the series of one namespace that have the same name and the same label names.
    ///
    /// # Errors
    /// A request fails, or its response is too large.
    pub async fn families(&self, selectors: &[&str]) -> Result<Vec<Family>, PrometheusError> {
        let now = caravel_host::clock::machine().duration_since(std::time::UNIX_EPOCH);
        let start = now
            .unwrap_or_default()
            .as_secs()
            .saturating_sub(300)
            .to_string();
        // For each family, the indexes of the selectors that match it.
        let mut found: BTreeMap<FamilyKey, Vec<u32>> = BTreeMap::new();
        for (index, selector) in (0..).zip(selectors) {
            let parameters = [("match[]", *selector), ("start", &start)];
            let Families(families) = self
                .request("api/v1/series", &parameters, SERIES_TIMEOUT)
                .await?;
            for family in families {
                found.entry(family).or_default().push(index);
            }
        }
        let family = |(key, selectors): (FamilyKey, Vec<u32>)| Family {
            name: key.name,
            namespace: key.namespace,
            labels: key.label_names,
            selectors,
        };
        Ok(found.into_iter().map(family).collect())
    }

    async fn request<T: DeserializeOwned>(
        &self,
        path: &str,
        parameters: &[(&str, &str)],
        time_limit: Duration,
    ) -> Result<T, PrometheusError> {
        let request_error = |error: &dyn fmt::Display| PrometheusError::Request(error.to_string());
        // Use POST, since a query may name too many pods for a URL.
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(parameters)
            .finish();
        let exchange = async {
            let response = Box::pin(self.0.post(path, &form)).await?;
            let status = response.status();
            let body = Limited::new(reqwest::Body::from(response), MAX_RESPONSE_BYTES)
                .collect()
                .await;
            let body = body.map_err(|error| request_error(&error))?.to_bytes();
            // Prometheus reports an invalid query as JSON too, with the status 400 or 422.
            match caravel_host::blocking_if_large(body.len(), || {
                serde_json::from_slice::<Reply<T>>(&body)
            }) {
                Ok(Reply {
                    data: Some(data), ..
                }) if status.is_success() => Ok(data),
                Ok(Reply { error, .. }) if !error.is_empty() => {
                    Err(PrometheusError::Refused(error))
                }
                Ok(_) => Err(PrometheusError::Refused(status.to_string())),
                Err(error) if status.is_success() => Err(request_error(&error)),
                Err(_) => Err(PrometheusError::Refused(status.to_string())),
            }
        };
        let answer = tokio::time::timeout(time_limit, exchange).await;
        answer.unwrap_or(Err(PrometheusError::Timeout(time_limit)))
    }
}

#[derive(Deserialize)]
struct Reply<T> {
    data: Option<T>,
    #[serde(default)]
    error: String,
}

#[derive(Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
enum Data {
    Vector(Vec<Point>),
    /// A timestamp and a value.
    Scalar((f64, String)),
    Matrix(IgnoredAny),
    String(IgnoredAny),
}

#[derive(Deserialize)]
struct Point {
    metric: BTreeMap<String, String>,
    value: (f64, String),
}

/// The distinct families in a list of series. Duplicates are dropped during parsing, so that a list
/// of 100,000 series needs memory for only a few hundred families.
struct Families(BTreeSet<FamilyKey>);

/// The parts of a series that identify its family.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FamilyKey {
    name: String,
    label_names: Vec<String>,
    namespace: String,
}

impl<'de> Deserialize<'de> for Families {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ListVisitor;
        impl<'de> Visitor<'de> for ListVisitor {
            type Value = Families;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a list of series")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut series: A) -> Result<Families, A::Error> {
                let mut found = BTreeSet::new();
                while let Some(key) = series.next_element()? {
                    found.insert(key);
                }
                Ok(Families(found))
            }
        }
        deserializer.deserialize_seq(ListVisitor)
    }
}

impl<'de> Deserialize<'de> for FamilyKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LabelsVisitor;
        impl<'de> Visitor<'de> for LabelsVisitor {
            type Value = FamilyKey;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a series' labels")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut labels: A) -> Result<FamilyKey, A::Error> {
                let (mut name, mut names) = (String::new(), Vec::new());
                let mut namespace = String::new();
                while let Some(label) = labels.next_key::<String>()? {
                    if label == NAME {
                        name = labels.next_value()?;
                    } else if label == "namespace"
                        || (label == "kubernetes_namespace" && namespace.is_empty())
                    {
                        // The usual scrape configurations use one of these two labels for the
                        // namespace.
                        namespace = labels.next_value()?;
                        names.push(label);
                    } else {
                        labels.next_value::<IgnoredAny>()?;
                        names.push(label);
                    }
                }
                names.sort_unstable();
                Ok(FamilyKey {
                    name,
                    label_names: names,
                    namespace,
                })
            }
        }
        deserializer.deserialize_map(LabelsVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed() {
        let data = |text: &str| serde_json::from_str::<Reply<Data>>(text).unwrap().data;
        let vector = r#"{"status":"success","data":{"resultType":"vector","result":[{"metric":{"pod":"a"},"value":[1.5,"+Inf"]}]}}"#;
        assert!(matches!(data(vector), Some(Data::Vector(points)) if points[0].value.1 == "+Inf"));
        let scalar = r#"{"status":"success","data":{"resultType":"scalar","result":[1.5,"2"]}}"#;
        assert!(matches!(data(scalar), Some(Data::Scalar((_, value))) if value == "2"));
        let series = r#"{"status":"success","data":[{"__name__":"up","pod":"a"},{"pod":"b","__name__":"up"},{"__name__":"up"}]}"#;
        let Families(found) = serde_json::from_str::<Reply<Families>>(series)
            .unwrap()
            .data
            .unwrap();
        assert_eq!(found.len(), 2);
        let refused = r#"{"status":"error","errorType":"bad_data","error":"parse error"}"#;
        assert_eq!(
            serde_json::from_str::<Reply<Data>>(refused).unwrap().error,
            "parse error"
        );
    }

    #[test]
    fn the_url_is_validated() {
        let is_valid = |url: &str| {
            let config = PrometheusConfig {
                url: url.into(),
                ..PrometheusConfig::default()
            };
            Prometheus::new(&config).is_ok()
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _entered = runtime.enter();
        assert!(
            is_valid("http://127.0.0.1:9090") && is_valid("https://prometheus.example/some/path")
        );
        assert!(
            !is_valid("prometheus:9090")
                && !is_valid("ftp://a")
                && !is_valid("http://a/?x=y")
                && !is_valid("")
        );
    }
}
