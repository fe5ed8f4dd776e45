//! The text path stores the same bytes as the tree path, for every built-in kind. `CARAVEL_SEEDS` sets the number of histories.

mod generator;

use super::{Finished, Old, Target, Write, text, tree};
use caravel_api::{ApiError, Encoded, KINDS, Kind, ResourceType, Revision};
use caravel_registry::Object;
use generator::{Generator, WORDS};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::ConfigMap;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

/// Successive writes to one object, each encoded in every way.
struct History {
    target: Target,
    stored: Option<Encoded>,
    writes: u32,
    declined: u32,
    mismatches: Vec<String>,
}

impl History {
    fn new(resource_type: &'static ResourceType) -> Self {
        Self {
            target: Target::new(&resource_type.into(), "", "", ""),
            stored: None,
            writes: 0,
            declined: 0,
            mismatches: Vec::new(),
        }
    }

    fn current(&self) -> Option<Box<dyn Object>> {
        Some(
            self.target
                .resource()
                .decode_stored(&self.stored.as_ref()?.json)
                .unwrap(),
        )
    }

    /// `value` is in the storage version.
    fn write(&mut self, manager: &str, is_tracked: bool, value: &Value) {
        self.writes += 1;
        let name = format!(
            "{}, write {}",
            self.target.resource_type.definition, self.writes
        );
        let mut new = match self
            .target
            .resource()
            .decode_stored(value.to_string().as_bytes())
        {
            Ok(new) => new,
            // A random edit may remove a required field.
            Err(error) if self.stored.is_some() && error.to_string().contains("missing field") => {
                self.declined += 1;
                return;
            }
            Err(error) => return self.mismatches.push(format!("{name}: {error}")),
        };
        let write = Write {
            target: &self.target,
            manager,
            tracked_at: is_tracked
                .then(|| Timestamp::from_second((self.writes / 3).into()).unwrap()),
        };
        let old = self.current();
        let mut results = Vec::new();
        if let Some((old, stored)) = old.as_deref().zip(self.stored.as_ref()) {
            new.meta_mut()
                .resource_version
                .clone_from(&old.meta().resource_version);
            let json = &stored.json[..];
            results.push((
                "whole",
                text::object(write, &*new, Some(Old { object: old, json })),
            ));
            let sent = &new.meta().managed_fields;
            if *sent == old.meta().managed_fields || (is_tracked && sent.is_none()) {
                results.extend(without_managed_fields(write, stored, old, &*new));
            }
        } else {
            results.push(("create", text::object(write, &*new, None)));
        }
        self.declined += u32::from(results.iter().any(|(_, result)| result.is_none()));
        let expected = tree::encode(write, &mut *new, old.as_deref());
        for (way, result) in results {
            if let Some(mismatch) = result.and_then(|actual| mismatch(&actual, &expected)) {
                self.mismatches.push(format!("{name}, {way}: {mismatch}"));
            }
        }
        if let Ok(expected) = expected {
            self.stored = Some(expected.encoded.stamped(Revision(self.writes.into())));
        }
    }
}

/// The ways to encode an update that take managedFields from the stored bytes.
fn without_managed_fields(
    write: Write<'_>,
    stored: &Encoded,
    old: &dyn Object,
    new: &dyn Object,
) -> Vec<(&'static str, Option<Finished>)> {
    let [old, new] = [old, new].map(|object| {
        let mut object = object.clone_object();
        object.meta_mut().managed_fields = None;
        object
    });
    let json = &stored.json[..];
    let bare = Some(Old {
        object: &*old,
        json,
    });
    let mut results = vec![
        ("bare text", text::object(write, &*new, bare)),
        ("bare tree", Some(tree::object(write, &*new, bare).unwrap())),
    ];
    if write.target.resource_type.is_storage_version() {
        let [old, new] = [old, new].map(|object| object.to_value());
        let [old, new] = [&old, &new].map(|side| {
            let mut members = side.as_object().unwrap().clone();
            members.retain(|key, _| old.get(key) != new.get(key));
            serde_json::to_vec(&members).unwrap()
        });
        results.push((
            "spliced text",
            text::members(write, json, &stored.meta, &old, &new),
        ));
        results.push((
            "spliced tree",
            Some(tree::members(write, json, &old, &new).unwrap()),
        ));
    }
    results
}

fn mismatch(actual: &Finished, expected: &Result<Finished, ApiError>) -> Option<String> {
    let Ok(expected) = expected else {
        return Some("the tree path refuses it".to_owned());
    };
    let [a, b] = [actual, expected].map(|Finished { encoded, unchanged }| {
        let json = String::from_utf8_lossy(&encoded.json);
        format!(
            "{json} {:?} {:?} unchanged: {unchanged}",
            encoded.slot, encoded.meta
        )
    });
    (a != b).then(|| {
        let common = a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count();
        let [a, b] = [a, b].map(|text| {
            text.chars()
                .skip(common.saturating_sub(120))
                .take(240)
                .collect::<String>()
        });
        format!("\n  is        {a}\n  should be {b}")
    })
}

/// Seed 0 creates an object with every field. The others create a sparse one and change it.
fn random_history(resource_type: &'static ResourceType, seed: u64) -> History {
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(
            seed << 32 | resource_type.definition.bytes().map(u64::from).sum::<u64>(),
        ),
        density: if seed == 0 { 1.0 } else { 0.2 },
        open: Vec::new(),
    };
    let ty = caravel_registry::types(resource_type.storage_type());
    let mut history = History::new(resource_type);
    history.write("creator", true, &generator.value(ty));
    while seed > 0
        && history.writes < 8
        && let Some(current) = history.current()
    {
        let json = history.target.resource().encode_stored(&*current);
        let mut value: Value = serde_json::from_slice(&json).unwrap();
        history.target.subresource = generator.pick(&["", "", "status", "status", "scale"]);
        match ty.child("status") {
            _ if generator.rng.random_bool(0.1) => {}
            Some(status)
                if history.target.subresource == "status" && generator.rng.random_bool(0.8) =>
            {
                generator.edit(&mut value["status"], status);
            }
            _ => generator.edit(&mut value, ty),
        }
        let is_tracked = generator.rng.random_bool(0.8);
        match (
            generator.rng.random_range(0..6),
            &mut value["metadata"]["managedFields"],
        ) {
            (0, Value::Array(entries)) => {
                let mut shared = entries[0].clone();
                shared["operation"] = "Apply".into();
                entries.push(shared);
            }
            (1 | 2, list) if is_tracked => *list = Value::Null,
            _ => {}
        }
        history.write(generator.pick(&WORDS[..4]), is_tracked, &value);
    }
    history
}

#[test]
fn every_kind_is_stored_as_through_trees() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    let mut mismatches = Vec::new();
    let mut writes = 0;
    let mut declined = 0;
    for resource_type in KINDS
        .iter()
        .filter(|kind| kind.is_stored() && kind.conversion.is_none())
    {
        for seed in 0..seeds {
            let history = random_history(resource_type, seed);
            if seed == 0 && history.declined > 0 && resource_type.kind != "PodPreset" {
                mismatches.push(format!("{} took the tree path", resource_type.kind));
            }
            writes += history.writes;
            declined += history.declined;
            mismatches.extend(
                history
                    .mismatches
                    .first()
                    .map(|first| format!("seed {seed}: {first}")),
            );
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    assert!(
        declined * 8 < writes,
        "{declined} of {writes} writes took the tree path"
    );
}

#[test]
fn unusual_managed_fields_are_stored_as_through_trees() {
    let entry = |key: &str, value: Value| {
        let mut entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "time": "1970-01-01T00:00:00Z", "fieldsV1": {"f:data": {".": {}, "f:a": {}}}});
        entry[key] = value;
        entry
    };
    let many = |count| {
        (0..count)
            .map(|n| entry("manager", format!("m{n}").into()))
            .collect::<Value>()
    };
    let mut mismatches = Vec::new();
    for list in [
        json!([]),
        json!([{}]),
        json!([entry("operation", json!("Other"))]),
        json!([entry("manager", json!(""))]),
        json!([entry("fieldsType", Value::Null)]),
        json!([entry("time", Value::Null)]),
        json!([entry("time", json!("2026-01-01T00:00:00Z"))]),
        json!([entry("fieldsV1", json!({}))]),
        json!([entry("fieldsV1", json!({".": {}, "f:x": {}}))]),
        json!([entry("fieldsV1", json!({"f:x": {".": {}}}))]),
        json!([entry("fieldsV1", json!({"f:x": [1]}))]),
        json!([entry("fieldsV1", json!({"f:data": {"!": {}, ".": {}}}))]),
        json!([
            entry("fieldsV1", json!({"f:x": {}})),
            entry("time", Value::Null)
        ]),
        many(9),
        many(10),
        many(40),
    ] {
        for (is_tracked, data) in [(true, "1"), (true, "2"), (false, "1"), (false, "2")] {
            let mut history = History::new(ConfigMap::resource_type());
            history.write("m", true, &json!({"data": {"a": "1"}}));
            history.write(
                "m",
                is_tracked,
                &json!({"metadata": {"managedFields": list}, "data": {"a": data}}),
            );
            history.write("m", true, &json!({"data": {"a": data}}));
            history.write("m", true, &json!({"data": {"b": "3"}}));
            mismatches.extend(
                history
                    .mismatches
                    .first()
                    .map(|first| format!("{list}: {first}")),
            );
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn floats_and_deep_nesting_take_the_tree_path() {
    let deep = (0..120).fold(json!(1), |inner, _| json!([inner]));
    for (data, declined) in [(json!(2), 0), (json!(1.0), 1), (deep, 1)] {
        let mut history = History::new(ControllerRevision::resource_type());
        history.write("a", true, &json!({"data": {"x": 1}}));
        history.write("b", true, &json!({"data": {"x": data}}));
        assert_eq!(
            (history.declined, history.mismatches),
            (declined, Vec::new())
        );
    }
}
