//! Parses a client's query, and encodes the response to fit its transport.

use hickory_proto::op::{Edns, Message, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use rand::seq::SliceRandom as _;

const HEADER_BYTES: usize = 12;
/// The largest UDP response, for clients that advertise this much with EDNS.
pub(crate) const MAX_DATAGRAM: u16 = 4096;
/// The largest TCP response. It stays below 65,535 bytes, because at that size the DNS library
/// would cut a message in the middle of a record.
const MAX_TCP_RESPONSE: usize = 64_000;
/// The size of an A record with a compressed name.
const MIN_RECORD_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The parts of a query that its answer depends on. This struct is the cache key. A client's EDNS
/// options are never forwarded, so they cannot influence what other clients get from the cache.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    pub(crate) name: Name,
    pub(crate) kind: RecordType,
    pub(crate) class: DNSClass,
    pub(crate) dnssec_ok: bool,
    pub(crate) checking_disabled: bool,
}

#[derive(Debug)]
pub struct Request {
    message: Message,
    pub(crate) transport: Transport,
    /// The size of the query on the wire, in bytes.
    pub(crate) size: usize,
}

#[derive(Clone, Debug)]
pub struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) authoritative: bool,
    /// The AD flag, which says that the answer has passed DNSSEC validation.
    pub(crate) authentic: bool,
    pub(crate) truncated: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

impl Question {
    pub(crate) fn new(name: Name, kind: RecordType) -> Self {
        Self {
            name,
            kind,
            class: DNSClass::IN,
            dnssec_ok: false,
            checking_disabled: false,
        }
    }

    /// The name in lower case, without a trailing dot.
    pub(crate) fn text(&self) -> String {
        let mut text = self.name.to_ascii();
        text.make_ascii_lowercase();
        if text.ends_with('.') {
            text.pop();
        }
        text
    }
}

impl Reply {
    pub fn empty(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: false,
            authentic: false,
            truncated: false,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
        }
    }

    pub(crate) fn records(&mut self) -> impl Iterator<Item = &mut Record> {
        let first = self.answers.iter_mut().chain(&mut self.authorities);
        first.chain(&mut self.additionals)
    }
}

/// The fields of a packet's header that are needed before the packet is parsed.
struct Header {
    id: u16,
    is_response: bool,
    questions: u16,
    answers: u16,
    authorities: u16,
    additionals: u16,
}

impl Header {
    /// Returns `None` if the packet is too short. RFC 1035, section 4.1.1, has the layout.
    fn parse(packet: &[u8]) -> Option<Self> {
        const QR_BIT: u8 = 0x80;
        let bytes: &[u8; HEADER_BYTES] = packet.first_chunk()?;
        let u16_at = |offset: usize| u16::from_be_bytes([bytes[offset], bytes[offset + 1]]);
        Some(Self {
            id: u16_at(0),
            is_response: bytes[2] & QR_BIT != 0,
            questions: u16_at(4),
            answers: u16_at(6),
            authorities: u16_at(8),
            additionals: u16_at(10),
        })
    }

    fn has_plausible_counts(&self) -> bool {
        self.questions == 1 && self.answers <= 2 && self.authorities <= 2 && self.additionals <= 2
    }
}

impl Request {
    /// Returns `None` for a packet that gets no response: one that is too short, or itself a
    /// response. A malformed query becomes a request without a question.
    pub fn parse(bytes: &[u8], transport: Transport) -> Option<Self> {
        let header = Header::parse(bytes)?;
        if header.is_response {
            return None;
        }
        // The counts are checked before parsing, because the DNS library reserves memory for as
        // many records as the header claims.
        let parsed = if header.has_plausible_counts() {
            Message::from_vec(bytes).ok()
        } else {
            None
        };
        let message = parsed.unwrap_or_else(|| {
            let mut blank = Message::query();
            blank.metadata.id = header.id;
            blank
        });
        Some(Self {
            message,
            transport,
            size: bytes.len(),
        })
    }

    /// Returns the query's question.
    ///
    /// # Errors
    /// The response code with which the query is refused.
    pub fn question(&self) -> Result<Question, ResponseCode> {
        let message = &self.message;
        let query = message.queries.first().ok_or(ResponseCode::FormErr)?;
        if message.metadata.op_code != OpCode::Query {
            return Err(ResponseCode::NotImp);
        }
        if message.version() != 0 {
            return Err(ResponseCode::BADVERS);
        }
        if matches!(query.query_type, RecordType::AXFR | RecordType::IXFR) {
            return Err(ResponseCode::Refused);
        }
        Ok(Question {
            name: query.name.clone(),
            kind: query.query_type,
            class: query.query_class,
            dnssec_ok: self.is_dnssec_ok(),
            checking_disabled: message.metadata.checking_disabled,
        })
    }

    pub(crate) fn kind(&self) -> Option<RecordType> {
        Some(self.message.queries.first()?.query_type)
    }

    pub(crate) fn is_dnssec_ok(&self) -> bool {
        (self.message.edns.as_ref()).is_some_and(|edns| edns.flags().dnssec_ok)
    }

    /// Encodes the response, with each record set shuffled as by CoreDNS's `loadbalance`.
    pub fn respond(&self, mut reply: Reply) -> Vec<u8> {
        let same_set =
            |a: &Record, b: &Record| a.record_type() == b.record_type() && a.name == b.name;
        for set in reply
            .answers
            .chunk_by_mut(same_set)
            .filter(|set| set.len() > 1)
        {
            set.shuffle(&mut caravel_host::random::rng());
        }
        let request = &self.message;
        let max_datagram = request.max_payload().min(MAX_DATAGRAM);
        let mut response = Message::response(request.metadata.id, request.metadata.op_code);
        response.metadata = Metadata::response_from_request(&request.metadata);
        response.metadata.response_code = reply.code;
        response.metadata.authoritative = reply.authoritative;
        response.metadata.truncation = reply.truncated;
        response.metadata.recursion_available = true;
        response.metadata.authentic_data =
            reply.authentic && (request.metadata.authentic_data || self.is_dnssec_ok());
        response.queries.clone_from(&request.queries);
        response.answers = reply.answers;
        response.authorities = reply.authorities;
        response.additionals = reply.additionals;
        if request.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(max_datagram)
                .set_dnssec_ok(self.is_dnssec_ok());
            response.edns = Some(edns);
        }
        match self.transport {
            Transport::Udp => encode(response, max_datagram.into()),
            Transport::Tcp => encode(response, MAX_TCP_RESPONSE),
        }
    }
}

/// Encodes the message, and drops whole records until it fits into `max_size` bytes.
fn encode(mut response: Message, max_size: usize) -> Vec<u8> {
    // Avoid encoding a message that certainly does not fit.
    let smallest_possible_size = response.answers.len() * MIN_RECORD_BYTES;
    if smallest_possible_size > max_size {
        drop_records(&mut response, smallest_possible_size, max_size);
    }
    loop {
        let Ok(bytes) = response.to_vec() else {
            response.metadata.response_code = ResponseCode::ServFail;
            drop(response.take_all_sections());
            return response.to_vec().unwrap_or_default();
        };
        let has_records = response.all_sections().next().is_some();
        if bytes.len() <= max_size || !has_records {
            return bytes;
        }
        drop_records(&mut response, bytes.len(), max_size);
    }
}

/// Drops some records of a response whose `size` exceeds `max_size`. The additional records are
/// dropped first, because a client can do without them.
fn drop_records(response: &mut Message, size: usize, max_size: usize) {
    if !response.additionals.is_empty() {
        response.additionals.clear();
        return;
    }
    response.metadata.truncation = true;
    response.authorities.clear();
    // Keep as many answers as should fit, but drop at least an eighth, so that `encode` ends soon.
    let count = response.answers.len();
    let should_fit = count * max_size / size;
    response.answers.truncate(should_fit.min(count * 7 / 8));
}
