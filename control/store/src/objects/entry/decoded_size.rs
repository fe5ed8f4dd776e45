//! Estimates the memory that JSON takes once it is decoded, without knowing its type.
//!
//! A struct holds all its fields inline, however short its JSON is. For example, a pod's volume
//! with 15 bytes of JSON takes 4 KiB.

use caravel_codec::splice::without_managed_fields;

/// An ordinary typed object takes about this many times the size of its JSON. A heap profile showed
/// a factor of nine to ten for pods.
const ORDINARY_FACTOR: usize = 10;
/// If the quick estimate is below this many bytes, it is good enough. Otherwise the JSON is
/// scanned.
const SCAN_THRESHOLD: usize = 256 << 10;

/// The decoded size of one volume of a pod. This constant and the following ones are in bytes.
const VOLUME: usize = 4 << 10;
/// The decoded size of one container.
const CONTAINER: usize = 2 << 10;
/// The decoded size of an object in any other list.
const ITEM: usize = 896;
/// The decoded size of an object that is not empty: a struct, or the first node of a map.
const OBJECT: usize = 512;
/// The decoded size of a list, without its items.
const LIST: usize = 128;
/// The additional size for each member or item after the first.
const VALUE: usize = 64;

/// The bytes of the typed form of `json`, or of its `serde_json::Value` if it is a custom resource.
pub fn decoded_size(json: &[u8]) -> usize {
    if let Some(estimate) = quick_estimate(json) {
        return estimate;
    }
    scan(&without_managed_fields(json))
}

/// Estimates the size from the length and the punctuation of the JSON. Returns `None` if the size
/// may be so large that a scan is needed.
fn quick_estimate(json: &[u8]) -> Option<usize> {
    let by_length = json.len() * ORDINARY_FACTOR;
    if by_length >= SCAN_THRESHOLD {
        return None;
    }
    // In a list of objects, each item but the last ends with `},`.
    let by_items = memchr::memmem::find_iter(json, b"},").count() * ITEM;
    // Each object or list counts as half an `OBJECT`.
    let by_brackets = memchr::memchr2_iter(b'{', b'[', json).count() * OBJECT / 2;
    let estimate = by_length.max(by_items).max(by_brackets);
    if estimate >= SCAN_THRESHOLD || has_many_volumes(json) {
        return None;
    }
    Some(estimate)
}

/// Whether a pod's volumes alone may exceed `SCAN_THRESHOLD`. Every JSON object after the key
/// `volumes` is counted as a volume. `volumes` is the last field of a pod's spec, so the count
/// includes little else: the objects nested in the volumes, and those in the pod's status.
fn has_many_volumes(json: &[u8]) -> bool {
    memchr::memmem::find(json, br#""volumes""#).is_some_and(|start| {
        memchr::memchr_iter(b'{', &json[start..]).count() * VOLUME > SCAN_THRESHOLD
    })
}

/// Starts with the length of the JSON, and adds a fixed size for each list, object and comma
/// outside of strings. The key before a list decides how much each object in that list adds.
fn scan(json: &[u8]) -> usize {
    // The stack of enclosing lists and objects. A list's entry is the decoded size of one object in
    // that list. An object's entry is 0.
    let mut item_sizes = Vec::new();
    let mut last_string: &[u8] = &[];
    let mut size = json.len();
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => {
                let end = string_end(json, at + 1);
                last_string = &json[at + 1..end];
                at = end;
            }
            b'[' => {
                size += LIST;
                item_sizes.push(match last_string {
                    b"volumes" => VOLUME as u16,
                    // This matches `containers`, `initContainers` and `ephemeralContainers`.
                    name if name.ends_with(b"ontainers") => CONTAINER as u16,
                    _ => ITEM as u16,
                });
            }
            b'{' => {
                let size_as_item = item_sizes.last().map_or(0, |size| usize::from(*size));
                let is_empty = json.get(at + 1) == Some(&b'}');
                let size_alone = if is_empty { 0 } else { OBJECT };
                size += size_as_item.max(size_alone);
                item_sizes.push(0);
            }
            b']' | b'}' => _ = item_sizes.pop(),
            b',' => size += VALUE,
            _ => {}
        }
        at += 1;
    }
    size
}

/// The offset of the closing quote, or the length of `json` without one.
fn string_end(json: &[u8], mut at: usize) -> usize {
    while let Some(found) = json
        .get(at..)
        .and_then(|rest| memchr::memchr2(b'"', b'\\', rest))
    {
        if json[at + found] == b'"' {
            return at + found;
        }
        // Skip the backslash and the byte that it escapes.
        at += found + 2;
    }
    json.len()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Container, EnvVar, Volume};
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_estimate_follows_the_shape_of_the_json() {
        let named = r#"{"name":"v"}"#;
        let text = format!(r#""{}""#, r#"{\"a\":[1,2]},"#.repeat(50));
        // The map of a `Value` is a B-tree, each of whose nodes has space for eleven members.
        let map = 11 * (size_of::<String>() + size_of::<Value>());
        // Columns: the key of a list, the JSON of one item, and the item's real decoded size.
        for (field, item, size) in [
            ("volumes", named, size_of::<Volume>()),
            ("initContainers", named, size_of::<Container>()),
            ("env", named, size_of::<EnvVar>()),
            ("data", r#"{"a":{"a":{"a":{"a":1}}}}"#, 4 * map),
            ("data", "1", size_of::<Value>()),
            ("data", &text, text.len()),
        ] {
            for count in [100, 1000, 10_000] {
                let json = format!(r#"{{"{field}":[{}]}}"#, vec![item; count].join(","));
                let (estimate, actual) = (decoded_size(json.as_bytes()), count * size);
                // The estimate may be off by a factor of three. Below `SCAN_THRESHOLD` it may be
                // higher still, because the quick estimate is rough.
                let is_close = (actual / 3..SCAN_THRESHOLD.max(actual * 3)).contains(&estimate);
                assert!(is_close, "{count} of {item}: {estimate} for {actual}");
            }
        }
    }

    #[test]
    fn text_that_is_not_json_has_an_estimate() {
        for text in ["\"", "\"\\", "]}", "[{"] {
            assert!(scan(text.as_bytes()) > 0);
        }
    }
}
