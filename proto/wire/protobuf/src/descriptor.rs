//! The protobuf message descriptors of the Kubernetes API, parsed from `messages.tsv` on first use.
//! `tests/round_trip.rs` fails if a served kind has a field that is missing from that file.
//!
//! A line `@API_VERSION<tab>PACKAGE` names the package of a group version. A line
//! `PACKAGE.Message<tab>FIELD;FIELD` describes a message.
//!
//! A field is `NUMBER JSON_NAME`, followed by one character for its [`Form`] and one for its
//! [`Type`]. The characters are listed at the variants of those enums. The type `m` is followed by
//! a message's name, in which a leading dot means the same package. An optional last word says what
//! Go writes in JSON if the field is unset ([`JsonIfUnset`]). For example:
//!
//! ```text
//! 3 restartPolicy ?s               a string that JSON omits if it is empty
//! 2 containers *m.Container null   a list of messages that is null if unset
//! ```

use std::collections::HashMap;
use std::sync::LazyLock;

/// The descriptor of a message, as an index into the table.
#[derive(Clone, Copy)]
pub(crate) struct Descriptor(usize);

#[derive(Clone, Copy)]
pub(crate) enum Type {
    /// `s`
    String,
    /// `b`
    Bool,
    /// `i`
    Integer,
    /// `y`: base64 in JSON.
    Bytes,
    /// `d`
    Double,
    /// `Q`
    Quantity,
    /// `O`
    IntOrString,
    /// `T`
    Time,
    /// `U`
    MicroTime,
    /// `R`: a message that wraps JSON bytes (FieldsV1, RawExtension, JSON).
    Raw,
    /// `V`: a message that wraps a list of strings (ExtraValue, Verbs).
    Strings,
    /// `A`: in a CRD, a schema or a list of schemas.
    SchemaOrArray,
    /// `B`: in a CRD, a schema or a boolean.
    SchemaOrBool,
    /// `S`: in a CRD, a schema or a list of strings.
    SchemaOrStrings,
    /// `m`
    Message(Descriptor),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// `=`
    Single,
    /// `?`: Go sends its zero value in protobuf and omits it in JSON.
    OmitEmpty,
    /// `^`: a message whose fields are members of the surrounding JSON object.
    Inline,
    /// `*`
    Repeated,
    /// `<`: a map with string keys.
    Map,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JsonIfUnset {
    /// No word: `omitzero`, or `omitempty` on anything but a struct.
    Omitted,
    /// `null`: a time, a raw value, or a pointer, list or map without `omitempty`.
    Null,
    /// `zero`: any other struct, or a scalar without `omitempty`.
    Zero,
}

pub(crate) struct Field {
    pub number: u32,
    pub name: &'static str,
    pub form: Form,
    pub ty: Type,
    pub json_if_unset: JsonIfUnset,
}

struct Table {
    packages: HashMap<&'static str, &'static str>,
    names: HashMap<&'static str, Descriptor>,
    /// Each message's fields, by ascending number.
    fields: Vec<Vec<Field>>,
}

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let lines = include_str!("messages.tsv")
        .lines()
        .filter_map(|line| line.split_once('\t'));
    let (packages, messages): (Vec<_>, Vec<_>) = lines.partition(|(name, _)| name.starts_with('@'));
    let names = messages
        .iter()
        .enumerate()
        .map(|(at, (name, _))| (*name, Descriptor(at)))
        .collect();
    let fields = messages.iter().map(|(name, fields)| {
        let package = name.rsplit_once('.').map_or("", |(package, _)| package);
        let fields = fields.split(';').filter(|field| !field.is_empty());
        fields
            .map(|field| parse(field, package, &names).expect("the tests parse the table"))
            .collect()
    });
    Table {
        packages: packages
            .into_iter()
            .map(|(name, package)| (&name[1..], package))
            .collect(),
        fields: fields.collect(),
        names,
    }
});

static SCHEMA: LazyLock<Descriptor> =
    LazyLock::new(|| TABLE.names["apiextensions.v1.JSONSchemaProps"]);

fn parse(text: &'static str, package: &str, names: &HashMap<&str, Descriptor>) -> Option<Field> {
    let mut parts = text.split(' ');
    let (number, name, letters) = (parts.next()?.parse().ok()?, parts.next()?, parts.next()?);
    let (form, ty) = letters.split_at_checked(1)?;
    let form = match form {
        "=" => Form::Single,
        "?" => Form::OmitEmpty,
        "^" => Form::Inline,
        "*" => Form::Repeated,
        "<" => Form::Map,
        _ => return None,
    };
    let ty = match ty {
        "s" => Type::String,
        "b" => Type::Bool,
        "i" => Type::Integer,
        "y" => Type::Bytes,
        "d" => Type::Double,
        "Q" => Type::Quantity,
        "O" => Type::IntOrString,
        "T" => Type::Time,
        "U" => Type::MicroTime,
        "R" => Type::Raw,
        "V" => Type::Strings,
        "A" => Type::SchemaOrArray,
        "B" => Type::SchemaOrBool,
        "S" => Type::SchemaOrStrings,
        _ => {
            let message = ty.strip_prefix('m')?;
            let descriptor = if message.starts_with('.') {
                names.get(&*format!("{package}{message}"))?
            } else {
                names.get(message)?
            };
            Type::Message(*descriptor)
        }
    };
    let json_if_unset = match parts.next() {
        None => JsonIfUnset::Omitted,
        Some("null") => JsonIfUnset::Null,
        Some("zero") => JsonIfUnset::Zero,
        Some(_) => return None,
    };
    Some(Field {
        json_if_unset,
        number,
        name,
        form,
        ty,
    })
}

impl Descriptor {
    /// Returns the message of a kind. The kinds of `meta.k8s.io`, such as Status and DeleteOptions,
    /// exist in every built-in group.
    pub(crate) fn of(api_version: &str, kind: &str) -> Option<Descriptor> {
        let named = |package: &str| TABLE.names.get(&*format!("{package}.{kind}")).copied();
        match TABLE.packages.get(api_version) {
            Some(package) => named(package).or_else(|| named("meta.v1")),
            None => named("meta.v1").filter(|_| kind == "DeleteOptions"),
        }
    }

    /// Returns the message for an OpenAPI definition. The message's name is the last three parts of
    /// the definition's name: `io.k8s.api.core.v1.Pod` is `core.v1.Pod`.
    pub(crate) fn defined_as(definition: &str) -> Option<Descriptor> {
        let (dot, _) = definition.rmatch_indices('.').nth(2)?;
        TABLE.names.get(&definition[dot + 1..]).copied()
    }

    /// Returns `JSONSchemaProps`, the message of a CRD's schema.
    pub(crate) fn schema() -> Descriptor {
        *SCHEMA
    }

    pub(crate) fn fields(self) -> &'static [Field] {
        &TABLE.fields[self.0]
    }

    /// Returns the field with this JSON name, or the inline field whose message has such a field.
    pub(crate) fn member(self, name: &str) -> Option<&'static Field> {
        self.fields()
            .iter()
            .find(|field| match (field.form, field.ty) {
                (Form::Inline, Type::Message(inner)) => inner.member(name).is_some(),
                _ => field.name == name,
            })
    }
}
