//! Translates a filter of an HTTPRoute or a GRPCRoute into the form that the proxies read. If a
//! filter cannot be translated, the requests that it applies to fail, because the filter may have
//! been meant to restrict access.

use caravel_gateway::filters::Filter;
use serde::Deserialize;
use serde_json::Value;

use super::spec::Reference;

pub enum Translated {
    Filter(Filter),
    /// A mirror's backend, and its share of the requests as a numerator and a denominator.
    Mirror(Reference, [u32; 2]),
}

/// # Errors
/// The reason why the filter is invalid or not supported.
pub fn translate(filter: &Value) -> Result<Translated, String> {
    fn field<'a, T: Deserialize<'a>>(filter: &'a Value, name: &str) -> Result<T, String> {
        T::deserialize(&filter[name]).map_err(|error| format!("{name}: {error}"))
    }
    let translated = match filter["type"].as_str().unwrap_or_default() {
        "RequestHeaderModifier" => Filter::RequestHeaders(field(filter, "requestHeaderModifier")?),
        "ResponseHeaderModifier" => {
            Filter::ResponseHeaders(field(filter, "responseHeaderModifier")?)
        }
        "RequestRedirect" => Filter::Redirect(field(filter, "requestRedirect")?),
        "URLRewrite" => Filter::Rewrite(field(filter, "urlRewrite")?),
        "CORS" => Filter::Cors(field(filter, "cors")?),
        "RequestMirror" => {
            let mirror = &filter["requestMirror"];
            let number = |value: &Value| u32::deserialize(value).ok();
            let fraction = &mirror["fraction"];
            let numerator = number(&mirror["percent"]).or(number(&fraction["numerator"]));
            let share = [
                numerator.unwrap_or(100),
                number(&fraction["denominator"]).unwrap_or(100),
            ];
            return Ok(Translated::Mirror(field(mirror, "backendRef")?, share));
        }
        other => return Err(format!("the filter {other} is not supported")),
    };
    translated.validate().map_err(|error| error.to_string())?;
    Ok(Translated::Filter(translated))
}
