//! The label and field selectors of a list or a watch: tests objects against them, chooses an index
//! to find the selected objects, and builds the filter for a watch's events.
//!
//! The store knows an object's labels, name, namespace and `spec.nodeName` without decoding it. Any
//! other field needs the decoded object. A hash of its value, the *digest*, is cached with the
//! stored object, so the object is decoded only once for that field.
//!
//! [`offload`] moves expensive work off the async worker threads, and limits how much of it runs at
//! once.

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
/// The cost of visiting an entry, or of testing it against one requirement. [`offload`] measures
/// costs in bytes of JSON to decode.
const VISIT_COST: usize = 8;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";
const NODE: &str = "spec.nodeName";

type Entries<'a> = Box<dyn Iterator<Item = &'a Arc<Entry>> + Send + 'a>;

/// Both selectors of a request.
pub(crate) struct Selection {
    resource_type: ResourceTypeRef,
    labels: Selector,
    fields: Vec<Condition>,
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
    /// A field of the decoded object, and the digest of the value that the requirement names.
    Decoded(Field, u64),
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
            path => Source::Decoded(
                decoded_field(resource_type, path),
                digest(&requirement.value),
            ),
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
            Source::Decoded(field, wanted) => match field.of(entry) {
                Some(value) => value == *wanted,
                None => return false,
            },
            Source::Converted => return true,
        };
        is_equal == self.requirement.equal
    }
}

fn node_of(entry: &Entry) -> &str {
    entry.meta.node.as_deref().unwrap_or_default()
}

fn decoded_field(resource_type: &ResourceTypeRef, path: &str) -> Field {
    let crd_revision = resource_type
        .custom
        .as_ref()
        .map(|custom| custom.source.revision);
    // This is the key under which the digests are cached. It includes the CRD's revision, because a
    // change of the CRD can change the field's value.
    let identity = (
        &*resource_type.group,
        &*resource_type.version,
        &*resource_type.plural,
        crd_revision,
        path,
    );
    let resource_type = resource_type.clone();
    let path = path.to_owned();
    Field::new(identity, move |entry| {
        let resource = caravel_registry::resource(&resource_type);
        let decoded = offload::run_now(entry.json.len(), || {
            let object = resource.decode_stored(&entry.json);
            object.map(|object| resource.field(&*object, &path).unwrap_or_default())
        });
        let value = decoded.inspect_err(
            |error| tracing::error!(key = %entry.key, %error, "a stored object cannot be read"),
        );
        Some(digest(&value.ok()?))
    })
}

fn requires_listed_value(requirement: &Requirement) -> bool {
    matches!(requirement.operator, Operator::Equals | Operator::In)
}

/// Ranks a field for the choice of an index, where the lowest rank is preferred. UIDs, IPs and
/// names rank lowest, because few objects share one value.
fn index_rank(path: &str) -> usize {
    let narrow = ["uid", "IP", "name", "Name"]
        .iter()
        .position(|end| path.ends_with(end));
    narrow.unwrap_or(usize::MAX)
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
                Selector::parse(text).map_err(|bad| ApiError::bad_request(bad.to_string()))?
            }
            None => Selector::everything(),
        };
        if let Some(bad) = &context.info.field_selector_error {
            return Err(ApiError::bad_request(bad.to_string()));
        }
        let mut fields = context.info.fields.clone();
        // The deprecated `/watch/` path of one object has its name in the path instead of a selector.
        if !context.info.name.is_empty() && fields.is_empty() {
            fields.push(FieldRequirement {
                path: NAME.to_owned(),
                equal: true,
                value: context.info.name.clone(),
            });
        }
        for field in &fields {
            if !resource.selectable(&field.path) {
                return Err(ApiError::bad_request(format!(
                    "field label not supported: {}",
                    field.path
                )));
            }
        }
        let has_conversion_webhook =
            custom::rules(resource_type).is_some_and(|rules| rules.conversion_webhook().is_some());
        let conditions = fields
            .into_iter()
            .map(|field| Condition::new(resource_type, has_conversion_webhook, field));
        let mut fields: Vec<_> = conditions.collect();
        // The conditions that need decoding are tested last.
        fields.sort_by_key(|field| matches!(field.source, Source::Decoded(..)));
        Ok(Self {
            resource_type: resource_type.clone(),
            labels,
            fields,
        })
    }

    /// Whether everything is selected.
    pub(crate) fn is_everything(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// The field conditions with `=`, as opposed to `!=`.
    fn equalities(&self) -> impl Iterator<Item = &Condition> {
        self.fields.iter().filter(|field| field.requirement.equal)
    }

    /// The value that the field at `path` must have.
    fn required(&self, path: &str) -> Option<&str> {
        let mut known = self
            .equalities()
            .filter(|field| !matches!(field.source, Source::Converted));
        let found = known.find(|field| field.requirement.path == path)?;
        Some(&found.requirement.value)
    }

    /// The keys that a request for the collection in `namespace` covers.
    pub(crate) fn range(&self, namespace: &str) -> KeyRange {
        let resource_type: &ResourceType = &self.resource_type;
        match self.required(NAME) {
            Some(name) if !resource_type.is_namespaced() || !namespace.is_empty() => {
                KeyRange::one(&resource_type.key(namespace, name))
            }
            _ => resource_type.prefix((!namespace.is_empty()).then_some(namespace)),
        }
    }

    /// Whether some fields are skipped by [`matches`](Self::matches), and must be tested with
    /// [`matches_converted`](Self::matches_converted).
    pub(crate) fn needs_conversion(&self) -> bool {
        self.fields
            .iter()
            .any(|field| matches!(field.source, Source::Converted))
    }

    /// Whether the fields of a custom resource match, once its conversion webhook has brought it into the requested version.
    pub(crate) fn matches_converted(&self, json: &[u8]) -> bool {
        let resource = caravel_registry::resource(&self.resource_type);
        !self.needs_conversion()
            || resource.decode_stored(json).is_ok_and(|object| {
                let value = |path| resource.field(&*object, path).unwrap_or_default();
                self.fields
                    .iter()
                    .map(|field| &field.requirement)
                    .all(|field| (value(&field.path) == field.value) == field.equal)
            })
    }

    /// Whether an entry is selected.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        self.labels.matches(&entry.meta.labels)
            && self.fields.iter().all(|field| field.holds(entry))
    }

    /// An upper bound for the cost of [`matches`](Self::matches), in the units of [`offload`].
    pub(crate) fn cost(&self, entry: &Entry) -> usize {
        let decodes = self.fields.iter().any(
            |field| matches!(&field.source, Source::Decoded(field, _) if !field.is_cached(entry)),
        );
        let tests = 1 + self.labels.requirements.len() + self.fields.len();
        tests * VISIT_COST + if decodes { entry.json.len() } else { 0 }
    }

    /// The conditions by which the store routes events to a watch of this selection.
    pub(crate) fn watch_filter(&self) -> WatchFilter {
        let mut filter = WatchFilter::default();
        for field in self.equalities() {
            let value = &field.requirement.value;
            filter = match &field.source {
                Source::Name => filter.name(value),
                Source::Namespace => filter.namespace(value),
                Source::Node => filter.node(value),
                Source::Decoded(field, _) => filter.field(field, value),
                Source::Converted => filter,
            };
        }
        for label in self
            .labels
            .requirements
            .iter()
            .filter(|label| requires_listed_value(label))
        {
            filter = filter.label(&label.key, label.values.iter().map(String::as_str));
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
        let Some(namespace) = self.required(NAMESPACE) else {
            return range.clone();
        };
        let selected = self.range(namespace);
        KeyRange {
            start: selected.start.max(range.start.clone()),
            end: selected.end.min(range.end.clone()),
        }
    }

    /// A superset of the selected objects, from the index that is likely to be the narrowest.
    async fn candidates<'a>(
        &self,
        snapshot: &'a Snapshot,
        range: &'a KeyRange,
        labels: &'a Selector,
    ) -> Entries<'a> {
        let is_indexed = !labels.is_empty() || self.equalities().next().is_some();
        if !is_indexed || snapshot.list(range).nth(SCAN_LIMIT).is_none() {
            return Box::new(snapshot.list(range));
        }
        // `search` looks up one value in a named index. The closure `terms` returns the values
        // under which an object is indexed.
        if let Some(name) = self.required(NAME) {
            let terms = |entry: &Arc<Entry>| vec![entry.meta.name.clone()];
            return Box::new(snapshot.search(range, NAME, &terms, name));
        }
        match self.required(NODE) {
            Some("") | None if !labels.is_empty() => {
                return Box::new(snapshot.select(range, labels));
            }
            Some("") => {
                let terms = |entry: &Arc<Entry>| {
                    Vec::from_iter(node_of(entry).is_empty().then(String::new))
                };
                return Box::new(snapshot.search(range, "unbound", &terms, ""));
            }
            Some(node) => {
                let bound = snapshot.on_node(node);
                return Box::new(bound.filter(|entry| range.contains(&entry.key)));
            }
            None => {}
        }
        let decoded = self
            .equalities()
            .filter_map(|condition| match &condition.source {
                Source::Decoded(field, value) => {
                    Some((index_rank(&condition.requirement.path), field, value))
                }
                _ => None,
            });
        let Some((_, field, value)) = decoded.min_by_key(|(rank, ..)| *rank) else {
            return Box::new(snapshot.list(range));
        };
        // Reading the index decodes every object that has changed since the index was last read.
        offload::reserve(offload::LARGE).await;
        let name = format!("field {:x}", field.id());
        let field = field.clone();
        let terms = move |entry: &Arc<Entry>| {
            Vec::from_iter(field.of(entry).map(|value| format!("{value:x}")))
        };
        Box::new(snapshot.search(range, &name, &terms, &format!("{value:x}")))
    }
}
