//! Encodes and decodes whole objects, lists and watch events. A *document* is an object in its
//! envelope: a magic number followed by a `runtime.Unknown`, which has the kind in field 1 and the
//! object's message in field 2.

use caravel_codec::passes::{self, Pass};
use caravel_codec::source::Source;
use caravel_codec::splice;

use crate::decode::Decoder;
use crate::descriptor::Descriptor;
use crate::source::ProtobufSource;
use crate::wire::{FieldReader, WireValue, Writer};
use crate::{Error, encode};

const MAGIC: &[u8] = b"k8s\0";

fn message_of(api_version: &str, kind: &str) -> Result<Descriptor, Error> {
    Descriptor::of(api_version, kind).ok_or_else(|| Error::UnknownKind {
        api_version: api_version.chars().take(256).collect(),
        kind: kind.chars().take(256).collect(),
    })
}

/// Whether a kind has a protobuf encoding. Custom resources have none.
pub fn is_known(api_version: &str, kind: &str) -> bool {
    Descriptor::of(api_version, kind).is_some()
}

struct Envelope<'a> {
    type_meta: [(&'static str, &'a str); 2],
    message: Descriptor,
    bytes: &'a [u8],
}

fn open(document: &[u8]) -> Result<Envelope<'_>, Error> {
    let unknown = WireValue::Bytes(document.strip_prefix(MAGIC).ok_or(Error::Magic)?);
    let type_meta = unknown.field(1)?.unwrap_or(WireValue::Bytes(&[]));
    let (api_version, kind) = (type_meta.text_field(1)?, type_meta.text_field(2)?);
    Ok(Envelope {
        type_meta: [("apiVersion", api_version), ("kind", kind)],
        message: message_of(api_version, kind)?,
        bytes: unknown.field(2)?.map_or(Ok(&[][..]), WireValue::bytes)?,
    })
}

/// Returns the JSON tokens of a document without transcoding it. Reading the tokens fails for some
/// unusual documents that [`to_json`] accepts.
pub fn tokens(document: &[u8]) -> Result<impl Source<'_>, Error> {
    let Envelope {
        type_meta,
        message,
        bytes,
    } = open(document)?;
    Ok(ProtobufSource::new(type_meta, message, bytes))
}

/// Transcodes a protobuf document to JSON. Fails if the JSON exceeds about `limit` bytes.
pub fn to_json(document: &[u8], limit: usize) -> Result<Vec<u8>, Error> {
    passes::count(Pass::Transcode);
    let envelope = open(document)?;
    let mut decoder = Decoder::new(limit);
    decoder.json.push(b'{');
    for (name, value) in envelope.type_meta {
        decoder.key(name)?;
        decoder.scalar(value)?;
    }
    decoder.members(envelope.message, envelope.bytes)?;
    decoder.json.push(b'}');
    Ok(decoder.json)
}

/// Transcodes a JSON object to a protobuf document. The object's `apiVersion` and `kind` select the
/// message.
pub fn from_json(json: &[u8]) -> Result<Vec<u8>, Error> {
    let mut out = Writer(Vec::with_capacity(json.len()));
    write_document(&mut out, json)?;
    Ok(out.0)
}

fn write_document(out: &mut Writer, json: &[u8]) -> Result<(), Error> {
    passes::count(Pass::Transcode);
    let text = |name| serde_json::from_slice::<&str>(splice::find(json, &[name])?).ok();
    // Discovery documents have no apiVersion.
    let (api_version, kind) = (
        text("apiVersion").unwrap_or("v1"),
        text("kind").unwrap_or_default(),
    );
    let message = message_of(api_version, kind)?;
    write_magic_and_kind(out, api_version, kind);
    encode::message(out, 2, message, json)
}

fn write_magic_and_kind(out: &mut Writer, api_version: &str, kind: &str) {
    out.0.extend_from_slice(MAGIC);
    out.message(1, |out| {
        out.bytes(1, api_version.as_bytes());
        out.bytes(2, kind.as_bytes());
    });
}

/// Encodes a watch frame: a big-endian length, then a `WatchEvent` whose object is a whole
/// document.
pub fn watch_frame(event: &str, object: &[u8]) -> Result<Vec<u8>, Error> {
    watch_frame_of(event, &from_json(object)?)
}

/// Like [`watch_frame`], for an object that is already protobuf.
pub fn watch_frame_of(event: &str, document: &[u8]) -> Result<Vec<u8>, Error> {
    let mut out = Writer(Vec::with_capacity(document.len() + 32));
    out.0.extend([0; 4]);
    out.bytes(1, event.as_bytes());
    out.message(2, |out| out.bytes(1, document));
    let length = u32::try_from(out.0.len() - 4).map_err(|_| Error::TooLarge)?;
    out.0[..4].copy_from_slice(&length.to_be_bytes());
    Ok(out.0)
}

/// Encodes a list in parts, so that its items need not be joined first. The list's document is the
/// result of [`List::head`], followed by the items.
pub struct List<'a> {
    api_version: &'a str,
    kind: &'a str,
    item: Descriptor,
}

impl<'a> List<'a> {
    /// Creates an encoder for a list whose items are of `kind`.
    pub fn new(api_version: &'a str, kind: &'a str) -> Result<Self, Error> {
        let item = message_of(api_version, kind)?;
        Ok(Self {
            api_version,
            kind,
            item,
        })
    }

    /// Extracts a list item from a document that [`from_json`] returned. The result equals what
    /// [`List::push`] would append for the same object.
    pub fn item_of(document: &[u8]) -> Result<&[u8], Error> {
        let mut fields = FieldReader(document.strip_prefix(MAGIC).ok_or(Error::Magic)?);
        // Skip the kind. The remaining field has the number 2, like the items of a list.
        fields.next()?;
        Ok(fields.0)
    }

    /// Appends one item to `items`.
    pub fn push(&self, items: &mut Vec<u8>, json: &[u8]) -> Result<(), Error> {
        passes::count(Pass::Transcode);
        let mut out = Writer(std::mem::take(items));
        let result = encode::message(&mut out, 2, self.item, json);
        *items = out.0;
        result
    }

    /// Encodes the bytes that precede the items. `items_length` is their total length, and
    /// `metadata` is the list's metadata as JSON.
    pub fn head(&self, metadata: &[u8], items_length: usize) -> Result<Vec<u8>, Error> {
        let (mut out, mut meta) = (Writer::default(), Writer::default());
        encode::message(&mut meta, 1, message_of("v1", "ListMeta")?, metadata)?;
        write_magic_and_kind(&mut out, self.api_version, &format!("{}List", self.kind));
        out.header(2, meta.0.len() + items_length);
        out.0.extend(meta.0);
        Ok(out.0)
    }
}
