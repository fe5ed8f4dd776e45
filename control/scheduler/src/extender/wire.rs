//! Makes one HTTP call to a scheduler extender. Responses are read as Go reads them: field names
//! are case-insensitive, and `null` is an empty value.

use serde_json::Value;

/// The maximum size of a response. It is large, because a response may repeat every Node that was
/// sent.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The most characters of an extender's own text that appear in conditions and Events.
const MAX_MESSAGE_CHARS: usize = 256;

pub async fn post(client: &reqwest::Client, url: &str, arguments: Value) -> Result<Value, String> {
    let request = client.post(url).header("content-type", "application/json");
    let mut response = request
        .body(arguments.to_string())
        .send()
        .await
        .map_err(describe_error)?;
    if response.status() != 200 {
        return Err(format!("code {}", response.status().as_u16()));
    }
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe_error)? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > MAX_RESPONSE_BYTES {
            return Err(format!(
                "the response is longer than {MAX_RESPONSE_BYTES} bytes"
            ));
        }
    }
    let reply = serde_json::from_slice(&bytes)
        .map_err(|error| format!("the response is not JSON: {error}"))?;
    match text(&reply, "Error") {
        "" => Ok(reply),
        error => Err(shortened(error)),
    }
}

fn describe_error(error: reqwest::Error) -> String {
    caravel_http::describe(&error.without_url())
}

pub fn shortened(text: &str) -> String {
    text.chars().take(MAX_MESSAGE_CHARS).collect()
}

pub fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let found = members(object).find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

pub fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    field(object, name).as_str().unwrap_or_default()
}
