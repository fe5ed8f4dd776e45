//! Parses a manifest file into its objects, in the order in which they are applied.

use serde::{Deserialize, Serialize};
use serde_json::Value;

const MAX_OBJECTS: usize = 2000;
const MAX_NAME: usize = 253;
/// The metadata fields that the API server sets. `kubectl get --output yaml` prints them, and they
/// are removed because an apply would fail on them.
const SERVER_SET: [&str; 4] = [
    "resourceVersion",
    "uid",
    "managedFields",
    "creationTimestamp",
];

/// Identifies an object. The namespace is `default` if the file has none, even for a cluster-scoped
/// kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reference {
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Reference {
    pub(super) fn group(&self) -> &str {
        let parts = self.api_version.split_once('/');
        parts.map_or("", |(group, _)| group)
    }

    /// Whether both references identify the same object, ignoring the API version.
    pub(super) fn is(&self, other: &Reference, namespaced: bool) -> bool {
        (&self.name, &self.kind, self.group()) == (&other.name, &other.kind, other.group())
            && (!namespaced || self.namespace == other.namespace)
    }

    /// Objects are applied in the order of their rank. Kinds that other objects depend on come
    /// first, and admission configuration comes last.
    fn rank(&self) -> u8 {
        match (self.group(), self.kind.as_str()) {
            ("apiextensions.k8s.io", _) | ("", "Namespace") => 0,
            ("", "ServiceAccount") | ("scheduling.k8s.io" | "node.k8s.io", _) => 1,
            ("admissionregistration.k8s.io", _) => 3,
            _ => 2,
        }
    }
}

pub(super) struct Object {
    pub reference: Reference,
    /// The line on which its document starts, counted from 1.
    pub line: usize,
    pub value: Value,
}

/// Returns all objects, or the first error with its line number.
pub(super) fn parse(bytes: &[u8]) -> Result<Vec<Object>, String> {
    let text = caravel_yaml::decode(bytes).map_err(|error| error.to_string())?;
    let documents = match json_documents(&text) {
        Some(documents) => documents,
        None => yaml_documents(&text)?,
    };
    let mut objects = Vec::new();
    for (line, value) in documents {
        flatten(value, line, &mut objects).map_err(|why| format!("line {line}: {why}"))?;
    }
    objects.sort_by_key(|object| object.reference.rank());
    Ok(objects)
}

/// Parses `text` as JSON documents, each with its line. Returns `None` if the text is not JSON, or
/// has more than `MAX_OBJECTS` documents. The YAML parser cannot be used for JSON, because it
/// refuses escaped surrogate pairs, and several objects without a `---` between them.
fn json_documents(text: &str) -> Option<Vec<(usize, Value)>> {
    if !text.trim_start().starts_with('{') {
        return None;
    }
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let mut documents = Vec::new();
    // `line` is the line number at the byte offset `counted`.
    let (mut line, mut counted) = (1, 0);
    while documents.len() <= MAX_OBJECTS {
        // The next document starts after the white space that follows the previous one.
        let start = text.len() - text[stream.byte_offset()..].trim_start().len();
        let Some(value) = stream.next() else {
            return Some(documents);
        };
        line += text[counted..start].matches('\n').count();
        counted = start;
        documents.push((line, value.ok()?));
    }
    None
}

/// Parses `text` as YAML documents, each with its line.
fn yaml_documents(text: &str) -> Result<Vec<(usize, Value)>, String> {
    // No schema is known here, so no field is known to expect a string.
    let documents = caravel_yaml::documents_to_json(text.as_bytes(), &|_field| false);
    let documents = documents.map_err(|error| error.to_string())?;
    if documents.len() > MAX_OBJECTS {
        return Err(too_many());
    }
    // The parser's result has no positions, so find them separately.
    let starts = document_starts(text);
    refuse_duplicate_keys(text, &starts)?;
    let mut values = Vec::new();
    for (index, json) in documents.into_iter().enumerate() {
        let line = starts.get(index).map_or(1, |start| start.line);
        let value =
            serde_json::from_slice(&json).map_err(|error| format!("line {line}: {error}"))?;
        values.push((line, value));
    }
    Ok(values)
}

/// Duplicate keys are an error, because after a forgotten `---` the second object would silently
/// replace the first.
fn refuse_duplicate_keys(text: &str, starts: &[DocumentStart]) -> Result<(), String> {
    for (index, start) in starts.iter().enumerate() {
        let end = starts.get(index + 1).map_or(text.len(), |next| next.offset);
        let document = &text[start.offset..end];
        if !caravel_yaml::duplicate_keys(document.as_bytes()).is_empty() {
            // Pad the document with empty lines, so that the error has the file's line numbers.
            let padded = "\n".repeat(start.line - 1) + document;
            return Err(caravel_yaml::duplicate_keys(padded.as_bytes()).join("; "));
        }
    }
    Ok(())
}

struct DocumentStart {
    /// The line number, counted from 1.
    line: usize,
    /// The byte offset of that line.
    offset: usize,
}

/// Finds the first content of each document. In this example, that is in the lines 3 and 6:
///
/// ```text
/// 1  # a comment
/// 2  ---
/// 3  kind: ConfigMap
/// 4  data: {}
/// 5  --- # another comment
/// 6  kind: Secret
/// ```
fn document_starts(text: &str) -> Vec<DocumentStart> {
    let (mut starts, mut offset, mut in_document) = (Vec::new(), 0, false);
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let marker = line.strip_prefix("---").or(line.strip_prefix("..."));
        // `---` and `...` end a document, but only if white space or nothing follows them.
        let after_marker =
            marker.filter(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        if after_marker.is_some() {
            in_document = false;
        }
        let content = after_marker.unwrap_or(line).trim();
        // Comments (`#`) and directives (`%YAML`) are not content.
        if !in_document && !content.is_empty() && !content.starts_with(['#', '%']) {
            starts.push(DocumentStart {
                line: index + 1,
                offset,
            });
            in_document = true;
        }
        offset += line.len();
    }
    starts
}

fn too_many() -> String {
    format!("more than {MAX_OBJECTS} objects: split the file")
}

/// Adds the document's object to `objects`, or each of its items if it is a list.
fn flatten(mut value: Value, line: usize, objects: &mut Vec<Object>) -> Result<(), String> {
    if value.is_null() {
        return Ok(());
    }
    if !value.is_object() {
        return Err("expected an object with apiVersion, kind and metadata".into());
    }
    let (api_version, kind) = (field(&value, "apiVersion")?, field(&value, "kind")?);
    if let Some(item_kind) = kind.strip_suffix("List")
        && let Some(Value::Array(items)) = value.get_mut("items")
    {
        for (index, mut item) in items.drain(..).enumerate() {
            // The items of a `PodList` may omit their kind, unlike those of a plain `List`.
            if !item_kind.is_empty()
                && let Some(item) = item.as_object_mut()
            {
                item.entry("apiVersion")
                    .or_insert(api_version.as_str().into());
                item.entry("kind").or_insert(item_kind.into());
            }
            flatten(item, line, objects).map_err(|why| format!("items[{index}]: {why}"))?;
        }
        return Ok(());
    }
    let name = field(&value, "metadata.name")?;
    let namespace = &value["metadata"]["namespace"];
    let namespace = match namespace.is_null() || namespace == "" {
        true => "default".to_owned(),
        false => field(&value, "metadata.namespace")?,
    };
    for segment in [&namespace, &name] {
        if segment.contains(['/', '%']) || matches!(segment.as_str(), "." | "..") {
            return Err(format!(
                "{segment:?} is not a valid name: it may not be '.' or '..', or contain '/' or '%'"
            ));
        }
    }
    if let Some(metadata) = value["metadata"].as_object_mut() {
        metadata.retain(|key, _| !SERVER_SET.contains(&key.as_str()));
    }
    if objects.len() == MAX_OBJECTS {
        return Err(too_many());
    }
    let reference = Reference {
        api_version,
        kind,
        namespace,
        name,
    };
    objects.push(Object {
        reference,
        line,
        value,
    });
    Ok(())
}

fn field(object: &Value, path: &str) -> Result<String, String> {
    match path.split('.').fold(object, |value, key| &value[key]) {
        Value::Null => Err(format!("{path} is missing")),
        Value::String(text) if (1..=MAX_NAME).contains(&text.len()) => Ok(text.clone()),
        _ => Err(format!(
            "{path} must be a string of 1 to {MAX_NAME} characters"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YAML: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";
    const JSON: &str =
        r#"{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "\ud83d\ude00"}}"#;

    /// Returns `KIND@LINE` for each parsed object, or the error.
    fn summary(bytes: &[u8]) -> String {
        let describe = |object: &Object| format!("{}@{}", object.reference.kind, object.line);
        let summary =
            parse(bytes).map(|all| all.iter().map(describe).collect::<Vec<_>>().join(" "));
        summary.unwrap_or_else(|why| why)
    }

    #[test]
    fn common_encodings_and_layouts_are_parsed() {
        let namespace = YAML.replace("ConfigMap", "Namespace");
        let list = "{apiVersion: v1, kind: PodList, items: [{metadata: {name: a}}]}";
        for (text, expected) in [
            (
                format!("\u{feff}{}", YAML.replace('\n', "\r\n")),
                "ConfigMap@1",
            ),
            (
                format!("# a\n---\n{YAML}--- # b\n---\n{namespace}...\n"),
                "Namespace@8 ConfigMap@3",
            ),
            (format!("%YAML 1.1\n---\n{YAML}"), "ConfigMap@3"),
            (format!("{JSON}\n\n\t{JSON}\n"), "Secret@1 Secret@3"),
            (list.to_owned(), "Pod@1"),
            ("{apiVersion: v1, kind: List, items: []}".to_owned(), ""),
            ("# nothing\n".to_owned(), ""),
        ] {
            assert_eq!(summary(text.as_bytes()), expected, "{text}");
        }
        let utf16 = format!("\u{feff}{YAML}");
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(summary(&utf16), "ConfigMap@1");
    }

    #[test]
    fn an_error_names_its_line() {
        for (second, expected) in [
            ("a: b: c\n".to_owned(), "line 5"),
            ("text\n".to_owned(), "line 5: expected an object"),
            (
                YAML.replace("name:", "generateName:"),
                "line 5: metadata.name is missing",
            ),
            (
                YAML.replace("name: a", "name: 1"),
                "line 5: metadata.name must be a string",
            ),
            (YAML.replace("name: a", "name: a/b"), "not a valid name"),
            (YAML.repeat(2), "line 8: key \"apiVersion\" already set"),
            (
                format!("{YAML}---\n").repeat(MAX_OBJECTS),
                "more than 2000 objects",
            ),
        ] {
            let why = summary(format!("{YAML}---\n{second}").as_bytes());
            assert!(why.contains(expected), "{expected}: {why}");
        }
    }
}
