//! Checks, for every built-in kind, that two fast paths do not change the bytes that are stored:
//!
//! - `for_comparison` omits unchanged top-level fields when managedFields are computed.
//! - `for_storage` uses the fast encoder `text` instead of the reference encoder `plain`.
//!
//! A *history* is a random object and a series of random edits of it. `CARAVEL_SEEDS` sets the
//! number of histories for each kind.

mod generator;

use bytes::Bytes;
use caravel_api::{Encoded, KINDS, ResourceType, Revision};
use caravel_codec::tape::Tape;
use caravel_registry::Object;
use caravel_schema::TypeRef;
use caravel_schema::managed::{self, Lists, Scope};
use caravel_store::{Change, Expect, Store, Txn};
use generator::{Generator, WORDS};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{EMPTY_MANAGED_FIELDS, Stored, Target, for_comparison, for_storage, plain, text};
use crate::write::stored::is_cacheable;

/// The managedFields after `manager` has updated `old` to `new`.
fn managed_fields_after(
    target: &Target,
    manager: &str,
    new: &dyn Object,
    old: Option<&Stored>,
) -> Bytes {
    let writer = managed::Writer {
        manager,
        api_version: "v1",
        subresource: "",
        scope: Scope::ALL,
        now: Default::default(),
    };
    let lists = Lists {
        stored: &old.map_or(EMPTY_MANAGED_FIELDS, Stored::managed_fields),
        sent: None,
    };
    let (old_json, new_json) = for_comparison(new, old);
    // A `Tape` is an index over JSON text, with which values are compared without building a tree.
    let old_tape = old_json.as_deref().map(|json| Tape::new(json).unwrap());
    let new_tape = Tape::new(&new_json).unwrap();
    let ty = caravel_registry::types(&target.resource_type);
    let old_root = old_tape.as_ref().map(Tape::root);
    managed::track_update(old_root, new_tape.root(), lists, ty, &writer).into()
}

/// Compares two documents, and shows only the text around their first difference.
fn assert_same(case: &str, actual: &[u8], expected: &[u8]) {
    const CONTEXT_BYTES: usize = 120;
    let first_difference = actual
        .iter()
        .zip(expected)
        .take_while(|(a, b)| a == b)
        .count();
    let excerpt = |json: &[u8]| {
        let start = first_difference.saturating_sub(CONTEXT_BYTES);
        let end = json.len().min(first_difference + CONTEXT_BYTES);
        String::from_utf8_lossy(&json[start..end]).into_owned()
    };
    assert_eq!(excerpt(actual), excerpt(expected), "{case}");
}

/// A stored object that was loaded in two ways.
struct Loaded {
    /// Loaded through the store's cache, which enables the fast paths.
    cached: Stored,
    /// Decoded in full.
    decoded: Stored,
}

async fn store_and_load(store: &Store, target: &Target, object: Encoded) -> Loaded {
    let put = Change::Put {
        key: target.key(),
        expect: Expect::Any,
        object,
    };
    store.commit(Txn::new().with(put)).await.unwrap();
    let entry = store.snapshot().entry(&target.key()).unwrap();
    let decode = || {
        let object = target.resource().decode_stored(&entry.json).unwrap();
        Stored::whole(entry.clone(), entry.json.clone(), object)
    };
    let cached = if is_cacheable(target) {
        Stored::cached(target.resource(), entry.clone()).unwrap()
    } else {
        decode()
    };
    Loaded {
        cached,
        decoded: decode(),
    }
}

/// The fast paths rely on the Rust types writing their keys in sorted order, as a `Value` does.
fn assert_spec_is_sorted(case: &str, object: &dyn Object) {
    let json = object.to_vec();
    let spec = caravel_codec::splice::find(&json, &["spec"]).map(<[u8]>::to_vec);
    let sorted = serde_json::from_slice::<Value>(&json).unwrap();
    let sorted_spec = sorted.get("spec").map(|spec| spec.to_string().into_bytes());
    assert_eq!(spec, sorted_spec, "{case}");
}

/// Checks that the fast paths give the same managedFields and the same bytes as the reference, when
/// `manager` replaces `old` by `new`. Returns the encoded object.
fn check_write(
    case: &str,
    target: &Target,
    manager: &str,
    new: &dyn Object,
    old: Option<&Loaded>,
) -> Encoded {
    let old_cached = old.map(|old| &old.cached);
    let old_decoded = old.map(|old| &old.decoded);

    let managed_fields = managed_fields_after(target, manager, new, old_decoded);
    let fast_managed_fields = managed_fields_after(target, manager, new, old_cached);
    assert_same(case, &fast_managed_fields, &managed_fields);

    let expected = plain(target, new, &managed_fields).unwrap();
    let actual = for_storage(target, new, &managed_fields, old_cached).unwrap();
    // `at` returns the JSON with a resourceVersion filled in. Any revision will do.
    assert_same(case, &actual.at(Revision(7)), &expected.at(Revision(7)));
    assert_eq!(
        format!("{:?}", actual.meta),
        format!("{:?}", expected.meta),
        "{case}"
    );
    expected
}

/// Edits an object at random. Half of the edits change only the status, so that the other members
/// can be copied from the stored bytes.
fn edit_at_random(generator: &mut Generator, object: &mut Value, ty: TypeRef<'_>) {
    if let Some(status_type) = ty.child("status")
        && generator.rng.random_bool(0.5)
    {
        generator.edit(&mut object["status"], status_type);
    } else {
        generator.edit(object, ty);
    }
}

/// Checks one history, and returns its number of writes. Seed 0 only creates an object, with every
/// field set. Any other seed creates an object with few fields, and then edits it repeatedly.
async fn check_history(store: &Store, resource_type: &'static ResourceType, seed: u64) -> usize {
    let kind_seed = resource_type.definition.bytes().map(u64::from).sum::<u64>();
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed << 32 | kind_seed),
        // The chance that a field is set.
        density: if seed == 0 { 1.0 } else { 0.2 },
        // The generator's stack of unfinished structs.
        open: Vec::new(),
    };
    let (namespace, subresource) = ("", "");
    let target = Target::new(&resource_type.into(), namespace, "name", subresource);
    let ty = caravel_registry::types(resource_type.storage_type());
    // Some of these names need escaping in JSON.
    let managers = &WORDS[..4];
    let mut body = generator.value(ty);
    let mut old: Option<Loaded> = None;
    let writes = if seed == 0 { 1 } else { 8 };
    for write in 0..writes {
        let case = format!("{}, seed {seed}, write {write}", resource_type.definition);
        let mut new = match target.resource().decode_stored(body.to_string().as_bytes()) {
            // A random edit may remove a required field.
            Err(error) if write > 0 && error.to_string().contains("missing field") => return write,
            result => result.unwrap(),
        };
        new.meta_mut().managed_fields = None;
        new.meta_mut().resource_version = old
            .as_ref()
            .and_then(|old| old.decoded.object.meta().resource_version.clone());

        assert_spec_is_sorted(&case, &*new);
        let manager = generator.pick(managers);
        let encoded = check_write(&case, &target, manager, &*new, old.as_ref());
        // Without this check, `check_write` would also pass if `for_storage` always used `plain`.
        // `text::object` needs a protobuf descriptor, which PodPreset lacks.
        let has_fast_path = text::object(&target, &*new, None).is_some();
        assert!(has_fast_path || resource_type.kind == "PodPreset", "{case}");

        // The next write is an edit of the stored object.
        let loaded = store_and_load(store, &target, encoded).await;
        let json = target.resource().encode_stored(&*loaded.decoded.object);
        body = serde_json::from_slice::<Value>(&json).unwrap();
        edit_at_random(&mut generator, &mut body, ty);
        old = Some(loaded);
    }
    writes
}

#[tokio::test]
async fn fast_paths_give_the_same_managed_fields_and_bytes_for_every_kind() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    let store = Store::memory().await.unwrap();
    let kinds = KINDS
        .iter()
        .filter(|kind| kind.is_stored() && kind.conversion.is_none());
    let (mut histories, mut writes) = (0, 0);
    for resource_type in kinds {
        for seed in 0..seeds {
            histories += 1;
            writes += check_history(&store, resource_type, seed).await;
        }
    }
    // A history stops early if an edit removes a required field, which must stay rare. Without
    // early stops, three seeds make 1, 8 and 8 writes.
    assert!(writes > 3 * histories, "{writes} writes");
}
