//! Encodes the OpenAPI v2 document as the protobuf message that kubectl requests (gnostic's
//! `openapi.v2.Document`).
//!
//! Fields are written directly from the JSON document, so no generated types are needed. The field
//! numbers come from `google/gnostic/openapiv2/OpenAPIv2.proto`. gnostic expects extensions as YAML
//! text. They are written as JSON, which is valid YAML.
//!
//! The first argument of a `Message` method is the field number, so
//! `text(3, &operation["description"])` writes field 3.

use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::{Map, Value};

/// A message under construction.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn bytes(&mut self, field: u32, bytes: &[u8]) -> &mut Self {
        encode_key(field, WireType::LengthDelimited, &mut self.0);
        encode_varint(bytes.len() as u64, &mut self.0);
        self.0.extend_from_slice(bytes);
        self
    }

    fn message(&mut self, field: u32, message: &Message) -> &mut Self {
        self.bytes(field, &message.0)
    }

    fn text(&mut self, field: u32, value: &Value) -> &mut Self {
        match value.as_str() {
            Some(text) if !text.is_empty() => self.bytes(field, text.as_bytes()),
            _ => self,
        }
    }

    fn flag(&mut self, field: u32, value: &Value) -> &mut Self {
        if value.as_bool() == Some(true) {
            encode_key(field, WireType::Varint, &mut self.0);
            encode_varint(1, &mut self.0);
        }
        self
    }

    fn texts(&mut self, field: u32, values: &Value) -> &mut Self {
        for value in values.as_array().into_iter().flatten() {
            self.text(field, value);
        }
        self
    }

    /// Writes a JSON object as a repeated field of gnostic's `Named...{name, value}` messages.
    fn named(&mut self, field: u32, map: &Value, write: impl Fn(&Value) -> Message) -> &mut Self {
        for (name, value) in map.as_object().into_iter().flatten() {
            let mut entry = Message::default();
            entry.bytes(1, name.as_bytes()).message(2, &write(value));
            self.message(field, &entry);
        }
        self
    }

    fn extensions(&mut self, field: u32, object: &Map<String, Value>) -> &mut Self {
        for (name, value) in object.iter().filter(|(name, _)| name.starts_with("x-")) {
            let mut entry = Message::default();
            entry
                .bytes(1, name.as_bytes())
                .message(2, &encode_any(value));
            self.message(field, &entry);
        }
        self
    }
}

/// Returns a message that has only one field, whose value is `inner`.
fn wrap(field: u32, inner: &Message) -> Message {
    let mut outer = Message::default();
    outer.message(field, inner);
    outer
}

/// Encodes gnostic's `Any`, whose field 2 holds a value as YAML text.
fn encode_any(value: &Value) -> Message {
    let mut any = Message::default();
    any.bytes(2, value.to_string().as_bytes());
    any
}

/// Encodes a v2 document, or a part of one. Parts can be concatenated, because protobuf merges
/// consecutive messages.
pub(super) fn encode(document: &Value) -> Vec<u8> {
    let mut info = Message::default();
    info.text(1, &document["info"]["title"])
        .text(2, &document["info"]["version"]);
    let mut paths = Message::default();
    paths.named(2, &document["paths"], encode_path_item);
    let mut definitions = Message::default();
    definitions.named(1, &document["definitions"], encode_schema);
    let mut whole = Message::default();
    whole
        .text(1, &document["swagger"])
        .message(2, &info)
        .message(8, &paths)
        .message(9, &definitions);
    whole.0
}

fn encode_path_item(item: &Value) -> Message {
    let mut message = Message::default();
    for (field, method) in [
        (2, "get"),
        (3, "put"),
        (4, "post"),
        (5, "delete"),
        (8, "patch"),
    ] {
        if let Some(value) = item.get(method) {
            message.message(field, &encode_operation(value));
        }
    }
    append_parameters(&mut message, 9, &item["parameters"]);
    message
}

fn encode_operation(operation: &Value) -> Message {
    let mut message = Message::default();
    message
        .text(3, &operation["description"])
        .text(5, &operation["operationId"]);
    message
        .texts(6, &operation["produces"])
        .texts(7, &operation["consumes"]);
    append_parameters(&mut message, 8, &operation["parameters"]);
    let mut responses = Message::default();
    responses.named(1, &operation["responses"], encode_response);
    message.message(9, &responses);
    if let Some(object) = operation.as_object() {
        message.extensions(13, object);
    }
    message
}

/// Encodes `ResponseValue { 1: Response { 1: description, 2: SchemaItem { 1: Schema } } }`.
fn encode_response(response: &Value) -> Message {
    let mut message = Message::default();
    message.text(1, &response["description"]);
    if let Some(schema) = response.get("schema") {
        message.message(2, &wrap(1, &encode_schema(schema)));
    }
    wrap(1, &message)
}

/// Appends each parameter in `list` to `field`. In gnostic's schema, a parameter is wrapped in
/// several messages that each hold one `oneof`. The numbers are the fields:
///
/// ```text
/// ParametersItem { 1: Parameter { 1: BodyParameter } }
/// ParametersItem { 1: Parameter { 2: NonBodyParameter { 3: query parameter } } }
/// ParametersItem { 1: Parameter { 2: NonBodyParameter { 4: path parameter } } }
/// ```
fn append_parameters(message: &mut Message, field: u32, list: &Value) {
    for parameter in list.as_array().into_iter().flatten() {
        let encoded = match parameter["in"].as_str() {
            Some("body") => wrap(1, &encode_body_parameter(parameter)),
            Some("query") => wrap(2, &wrap(3, &encode_query_parameter(parameter))),
            _ => wrap(2, &wrap(4, &encode_path_parameter(parameter))),
        };
        message.message(field, &wrap(1, &encoded));
    }
}

fn encode_body_parameter(parameter: &Value) -> Message {
    let mut message = Message::default();
    message
        .text(1, &parameter["description"])
        .text(2, &parameter["name"])
        .text(3, &parameter["in"])
        .flag(4, &parameter["required"])
        .message(5, &encode_schema(&parameter["schema"]));
    message
}

fn encode_query_parameter(parameter: &Value) -> Message {
    let mut message = encode_common_fields(parameter);
    message
        .text(6, &parameter["type"])
        .flag(20, &parameter["uniqueItems"]);
    message
}

fn encode_path_parameter(parameter: &Value) -> Message {
    let mut message = encode_common_fields(parameter);
    message
        .text(5, &parameter["type"])
        .flag(19, &parameter["uniqueItems"]);
    message
}

/// Encodes the fields that have the same numbers in query and path parameters.
fn encode_common_fields(parameter: &Value) -> Message {
    let mut message = Message::default();
    message
        .flag(1, &parameter["required"])
        .text(2, &parameter["in"])
        .text(3, &parameter["description"])
        .text(4, &parameter["name"]);
    message
}

fn encode_schema(value: &Value) -> Message {
    let mut message = Message::default();
    message
        .text(1, &value["$ref"])
        .text(2, &value["format"])
        .text(4, &value["description"]);
    if let Some(default) = value.get("default") {
        message.message(5, &encode_any(default));
    }
    message
        .flag(16, &value["uniqueItems"])
        .texts(19, &value["required"]);
    // gnostic wraps each of the next four keywords in a message of its own.
    if let Some(values) = value.get("additionalProperties") {
        let mut item = Message::default();
        match values {
            Value::Bool(_) => item.flag(2, values),
            _ => item.message(1, &encode_schema(values)),
        };
        message.message(21, &item);
    }
    if value["type"].is_string() {
        let mut kind = Message::default();
        kind.text(1, &value["type"]);
        message.message(22, &kind);
    }
    if let Some(items) = value.get("items") {
        message.message(23, &wrap(1, &encode_schema(items)));
    }
    if value.get("properties").is_some() {
        let mut properties = Message::default();
        properties.named(1, &value["properties"], encode_schema);
        message.message(25, &properties);
    }
    if let Some(object) = value.as_object() {
        message.extensions(31, object);
    }
    message
}
