//! The label and field selectors of a list or a watch. [`Selection::of`] parses them. A list then
//! calls [`Selection::find`], which reads candidates from an index and tests each with `matches`. A
//! watch calls [`Selection::watch_filter`], so that the store sends it only events that may match.
//!
//! The store knows an object's labels, name, namespace and `spec.nodeName` without decoding it. Any
//! other field needs the decoded object. A hash of its value, the *digest*, is cached with the
//! stored object, so the object is decoded only once for that field.

use crate::request::context::RequestContext;
use crate::request::offload::{self, Meter};
use caravel_api::selector::{FieldRequirement, Operator, Requirement, Selector};
use caravel_api::{ApiError, KeyRange, ResourceType, ResourceTypeRef};
use caravel_registry::extension::custom;
use caravel_store::{Entry, Field, Snapshot, WatchFilter, digest};
use std::sync::Arc;

/// A key range with up to this many objects is scanned without an index. Using an index would make
/// the store build and maintain it for all objects of the kind.
const SCAN_LIMIT: usize = 64;
/// The cost of visiting an entry, or of testing it against one requirement. Costs are in bytes of
/// JSON to decode. [`offload`] uses them to move expensive work off the async worker threads.
const VISIT_COST: usize = 8;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";
const NODE: &str = "spec.nodeName";

type Entries<'a> = Box<dyn Iterator<Item = &'a Arc<Entry>> + Send + 'a>;

/// Both selectors of a request.
pub(crate) struct Selection {
    resource_type: ResourceTypeRef,
    labels: Selector,
    /// The field selector.
    conditions: Vec<Condition>,
}

/// One requirement of the field selector.
struct Condition {
    requirement: FieldRequirement,
    source: Source,
}

/// Where a field's value comes from.
enum Source {
    Name,
    Namespace,
    Node,
    /// A field of the decoded object. `wanted_digest` is the digest of the requirement's value.
    Decoded {
        field: Field,
        wanted_digest: u64,
    },
    /// A field of a custom resource that a conversion webhook must convert first. It is tested by
    /// [`Selection::matches_converted`].
    Converted,
}

impl Condition {
    fn new(
        resource_type: &ResourceTypeRef,
        has_conversion_webhook: bool,
        requirement: FieldRequirement,
    ) -> Self {
        let source = match requirement.path.as_str() {
            NAME => Source::Name,
            NAMESPACE => Source::Namespace,
            _ if has_conversion_webhook => Source::Converted,
            NODE => Source::Node,
            path => Source::Decoded {
                field: decoded_field(resource_type, path),
                wanted_digest: digest(&requirement.value),
            },
        };
        Self {
            requirement,
            source,
        }
    }

    fn holds(&self, entry: &Entry) -> bool {
        let wanted = &self.requirement.value;
        let is_equal = match &self.source {
            Source::Name => entry.meta.name == *wanted,
            Source::Namespace => entry.meta.namespace == *wanted,
            Source::Node => node_of(entry) == wanted,
            Source::Decoded {
                field,
                wanted_digest,
            } => match field.of(entry) {
                Some(actual_digest) => actual_digest == *wanted_digest,
                // An object that cannot be decoded matches neither `=` nor `!=`.
                None => return false,
            },
            // The condition is tested later, by `matches_converted`.
            Source::Converted => return true,
        };
        self.accepts(is_equal)
    }

    /// Applies the operator, `=` or `!=`, to the result of comparing the values.
    fn accepts(&self, is_equal: bool) -> bool {
        if self.requirement.equal {
            is_equal
        } else {
            !is_equal
        }
    }

    fn needs_conversion(&self) -> bool {
        matches!(self.source, Source::Converted)
    }

    /// Whether testing `entry` would decode it, because the field's digest is not cached yet.
    fn must_decode(&self, entry: &Entry) -> bool {
        match &self.source {
            Source::Decoded { field, .. } => !field.is_cached(entry),
            _ => false,
        }
    }
}

fn node_of(entry: &Entry) -> &str {
    entry.meta.node.as_deref().unwrap_or_default()
}

/// Builds the `Field` for `path`: a function from a stored object to the digest of its value at
/// that path. The store caches the function's results.
fn decoded_field(resource_type: &ResourceTypeRef, path: &str) -> Field {
    let crd_revision = resource_type
        .custom
        .as_ref()
        .map(|custom| custom.source.revision);
    // The key includes the CRD's revision, because a change of the CRD can change the value.
    let cache_key = (
        &*resource_type.group,
        &*resource_type.version,
        &*resource_type.plural,
        crd_revision,
        path,
    );
    let resource_type = resource_type.clone();
    let path = path.to_owned();
    Field::new(cache_key, move |entry| {
        let resource = caravel_registry::resource(&resource_type);
        let decoded = offload::run_now(entry.json.len(), || {
            let object = resource.decode_stored(&entry.json);
            object.map(|object| resource.field(&*object, &path).unwrap_or_default())
        });
        match decoded {
            Ok(value) => Some(digest(&value)),
            Err(error) => {
                tracing::error!(key = %entry.key, %error, "a stored object cannot be read");
                None
            }
        }
    })
}

/// Whether a label requirement names the values that it allows, so that an index can look them up.
fn requires_listed_value(requirement: &Requirement) -> bool {
    matches!(requirement.operator, Operator::Equals | Operator::In)
}

/// Ranks a field for the choice of an index, where the lowest rank is preferred. UIDs, IPs and
/// names rank lowest, because few objects share one value.
fn index_rank(path: &str) -> usize {
    let suffixes_by_rank = ["uid", "IP", "name", "Name"];
    let rank = suffixes_by_rank
        .iter()
        .position(|suffix| path.ends_with(suffix));
    rank.unwrap_or(usize::MAX)
}

impl Selection {
    /// Parses the selectors of a request. An unsupported field gives 400. The field selector is not
    /// parsed again: it is taken from the request's attributes, which authorization has checked.
    pub(crate) fn of(
        resource_type: &ResourceTypeRef,
        context: &RequestContext,
    ) -> Result<Self, ApiError> {
        let resource = caravel_registry::resource(resource_type);
        let labels = match context.query.text("labelSelector") {
            Some(text) => {
                Selector::parse(text).map_err(|error| ApiError::bad_request(error.to_string()))?
            }
            None => Selector::everything(),
        };
        if let Some(error) = &context.info.field_selector_error {
            return Err(ApiError::bad_request(error.to_string()));
        }
        let mut requirements = context.info.fields.clone();
        // The deprecated `/watch/` URL of one object has the name in its path, not in a selector.
        if !context.info.name.is_empty() && requirements.is_empty() {
            requirements.push(FieldRequirement {
                path: NAME.to_owned(),
                equal: true,
                value: context.info.name.clone(),
            });
        }
        for requirement in &requirements {
            if !resource.is_selectable(&requirement.path) {
                return Err(ApiError::bad_request(format!(
                    "field label not supported: {}",
                    requirement.path
                )));
            }
        }
        let has_conversion_webhook =
            custom::rules(resource_type).is_some_and(|rules| rules.conversion_webhook().is_some());
        let mut conditions: Vec<_> = requirements
            .into_iter()
            .map(|requirement| Condition::new(resource_type, has_conversion_webhook, requirement))
            .collect();
        // The conditions that need decoding are tested last.
        conditions.sort_by_key(|condition| matches!(condition.source, Source::Decoded { .. }));
        Ok(Self {
            resource_type: resource_type.clone(),
            labels,
            conditions,
        })
    }

    /// Whether everything is selected.
    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_empty() && self.conditions.is_empty()
    }

    /// The conditions with `=`, as opposed to `!=`.
    fn equalities(&self) -> impl Iterator<Item = &Condition> {
        self.conditions
            .iter()
            .filter(|condition| condition.requirement.equal)
    }

    /// The value that a stored object must have at `path`, if the field selector names one.
    fn required_value(&self, path: &str) -> Option<&str> {
        let found = self.equalities().find(|condition| {
            !condition.needs_conversion() && condition.requirement.path == path
        })?;
        Some(&found.requirement.value)
    }

    /// The keys that a request for the collection in `namespace` covers.
    pub(crate) fn range(&self, namespace: &str) -> KeyRange {
        let resource_type: &ResourceType = &self.resource_type;
        // A name gives a single key, unless the request spans all namespaces.
        match self.required_value(NAME) {
            Some(name) if !resource_type.is_namespaced() || !namespace.is_empty() => {
                KeyRange::one(&resource_type.key(namespace, name))
            }
            _ => resource_type.prefix((!namespace.is_empty()).then_some(namespace)),
        }
    }

    /// Whether some fields are skipped by [`matches`](Self::matches), and must be tested with
    /// [`matches_converted`](Self::matches_converted).
    pub(crate) fn needs_conversion(&self) -> bool {
        self.conditions.iter().any(Condition::needs_conversion)
    }

    /// Whether the fields of a custom resource match, once its conversion webhook has brought it
    /// into the requested version.
    pub(crate) fn matches_converted(&self, json: &[u8]) -> bool {
        let resource = caravel_registry::resource(&self.resource_type);
        if !self.needs_conversion() {
            return true;
        }
        let Ok(object) = resource.decode_stored(json) else {
            return false;
        };
        self.conditions.iter().all(|condition| {
            let requirement = &condition.requirement;
            let actual = resource
                .field(&*object, &requirement.path)
                .unwrap_or_default();
            condition.accepts(actual == requirement.value)
        })
    }

    /// Whether an entry is selected.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        self.labels.matches(&entry.meta.labels)
            && self
                .conditions
                .iter()
                .all(|condition| condition.holds(entry))
    }

    /// An upper bound for the cost of [`matches`](Self::matches), in the units of [`offload`].
    pub(crate) fn cost(&self, entry: &Entry) -> usize {
        let must_decode = self
            .conditions
            .iter()
            .any(|condition| condition.must_decode(entry));
        let decoding_cost = if must_decode { entry.json.len() } else { 0 };
        let tests = self.labels.requirements.len() + self.conditions.len();
        VISIT_COST + tests * VISIT_COST + decoding_cost
    }

    /// The filter by which the store routes events to a watch of this selection.
    pub(crate) fn watch_filter(&self) -> WatchFilter {
        let mut filter = WatchFilter::default();
        for condition in self.equalities() {
            let value = &condition.requirement.value;
            filter = match &condition.source {
                Source::Name => filter.name(value),
                Source::Namespace => filter.namespace(value),
                Source::Node => filter.node(value),
                Source::Decoded { field, .. } => filter.field(field, value),
                Source::Converted => filter,
            };
        }
        for label in &self.labels.requirements {
            if requires_listed_value(label) {
                filter = filter.label(&label.key, label.values.iter().map(String::as_str));
            }
        }
        filter
    }

    /// The first `limit` selected objects of `range`, in key order.
    pub(crate) async fn find(
        &self,
        snapshot: &Snapshot,
        range: &KeyRange,
        limit: usize,
    ) -> Vec<Arc<Entry>> {
        let range = self.narrowed(range);
        let mut indexed_labels = self.labels.clone();
        indexed_labels.requirements.retain(requires_listed_value);
        // The meter adds up the costs, so that a long scan is moved off the async worker threads.
        let mut meter = Meter::default();
        let mut found = Vec::new();
        for entry in self.candidates(snapshot, &range, &indexed_labels).await {
            meter.add(self.cost(entry)).await;
            if self.matches(entry) {
                found.push(entry.clone());
                if found.len() >= limit {
                    break;
                }
            }
        }
        found
    }

    /// Restricts `range` to one namespace, if the field selector requires a `metadata.namespace`.
    fn narrowed(&self, range: &KeyRange) -> KeyRange {
        let Some(namespace) = self.required_value(NAMESPACE) else {
            return range.clone();
        };
        let selected = self.range(namespace);
        KeyRange {
            start: selected.start.max(range.start.clone()),
            end: selected.end.min(range.end.clone()),
        }
    }

    /// A superset of the selected objects, from the index that is likely to be the narrowest.
    /// `indexed_labels` has the label requirements that an index can look up.
    async fn candidates<'a>(
        &self,
        snapshot: &'a Snapshot,
        range: &'a KeyRange,
        indexed_labels: &'a Selector,
    ) -> Entries<'a> {
        let can_use_index = !indexed_labels.is_empty() || self.equalities().next().is_some();
        let is_small_range = || snapshot.list(range).nth(SCAN_LIMIT).is_none();
        if !can_use_index || is_small_range() {
            return Box::new(snapshot.list(range));
        }
        // `metadata.name=web`. The arguments of `search` are the index's name, a function that
        // returns an object's keys in that index, and the key to look up.
        if let Some(name) = self.required_value(NAME) {
            let index_keys = |entry: &Arc<Entry>| vec![entry.meta.name.clone()];
            return Box::new(snapshot.search(range, NAME, &index_keys, name));
        }
        // `spec.nodeName=n1`
        let required_node = self.required_value(NODE);
        if let Some(node) = required_node
            && !node.is_empty()
        {
            let on_node = snapshot.on_node(node);
            return Box::new(on_node.filter(|entry| range.contains(&entry.key)));
        }
        // `app=web`, or `app in (a,b)`
        if !indexed_labels.is_empty() {
            return Box::new(snapshot.select(range, indexed_labels));
        }
        // `spec.nodeName=`. This index has only the objects without a node, under the empty key.
        if required_node == Some("") {
            let index_keys = |entry: &Arc<Entry>| match node_of(entry) {
                "" => vec![String::new()],
                _ => Vec::new(),
            };
            return Box::new(snapshot.search(range, "unbound", &index_keys, ""));
        }
        // A decoded field, such as `status.phase=Failed`, is looked up by its digest.
        let Some((field, wanted_digest)) = self.narrowest_decoded_field() else {
            // The only equalities are on the namespace or on converted fields, which have no index.
            return Box::new(snapshot.list(range));
        };
        // Reading the index decodes every object that has changed since the index was last read.
        // That may be many objects, so move this request off the async worker threads first.
        offload::reserve(offload::LARGE).await;
        let index_name = format!("field {:x}", field.id());
        let field = field.clone();
        let index_keys = move |entry: &Arc<Entry>| match field.of(entry) {
            Some(actual_digest) => vec![format!("{actual_digest:x}")],
            None => Vec::new(),
        };
        let wanted_key = format!("{wanted_digest:x}");
        Box::new(snapshot.search(range, &index_name, &index_keys, &wanted_key))
    }

    /// Among the equalities on decoded fields, returns the field with the lowest `index_rank`, and
    /// the digest of its required value.
    fn narrowest_decoded_field(&self) -> Option<(&Field, u64)> {
        let ranked = self.equalities().filter_map(|condition| {
            let Source::Decoded {
                field,
                wanted_digest,
            } = &condition.source
            else {
                return None;
            };
            Some((
                index_rank(&condition.requirement.path),
                field,
                *wanted_digest,
            ))
        });
        let (_, field, wanted_digest) = ranked.min_by_key(|(rank, ..)| *rank)?;
        Some((field, wanted_digest))
    }
}
