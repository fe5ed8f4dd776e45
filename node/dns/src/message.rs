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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    pub(crate) size: usize,
}

#[derive(Clone, Debug)]
pub struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) authoritative: bool,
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
        text.truncate(text.strip_suffix('.').map_or(text.len(), str::len));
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

impl Request {
    /// Returns `None` for a packet that gets no response: one that is too short, or itself a
    /// response. A malformed query becomes a request without a question.
    pub fn parse(bytes: &[u8], transport: Transport) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        // This is the QR bit, which marks a response.
        if header[2] & 0x80 != 0 {
            return None;
        }
        let word = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
        // The header has the number of questions at offset 4, and the sizes of the other three
        // sections at 6, 8 and 10. Allow only one question, and at most two records in each other
        // section. Check that before parsing, because the DNS library reserves memory for as many
        // records as the header claims.
        let is_plausible = word(4) == 1 && [6, 8, 10].into_iter().all(|at| word(at) <= 2);
        let parsed = is_plausible.then(|| Message::from_vec(bytes).ok());
        let message = parsed.flatten().unwrap_or_else(|| {
            let mut blank = Message::query();
            blank.metadata.id = word(0);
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
        let datagram = request.max_payload().min(MAX_DATAGRAM);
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
            edns.set_max_payload(datagram)
                .set_dnssec_ok(self.is_dnssec_ok());
            response.edns = Some(edns);
        }
        match self.transport {
            Transport::Udp => encode(response, datagram.into()),
            Transport::Tcp => encode(response, MAX_TCP_RESPONSE),
        }
    }
}

/// Encodes the message, and drops whole records until it fits into `max_size` bytes. The additional
/// records are dropped first, because a client can do without them.
fn encode(mut response: Message, max_size: usize) -> Vec<u8> {
    // Start with a lower bound of the size, to avoid encoding a message that cannot fit.
    let mut size = response.answers.len() * MIN_RECORD_BYTES;
    loop {
        if size <= max_size {
            let Ok(bytes) = response.to_vec() else {
                response.metadata.response_code = ResponseCode::ServFail;
                drop(response.take_all_sections());
                return response.to_vec().unwrap_or_default();
            };
            if bytes.len() <= max_size || response.all_sections().next().is_none() {
                return bytes;
            }
            size = bytes.len();
        }
        if response.additionals.is_empty() {
            // Keep as many answers as should fit, and drop at least an eighth, so that the loop
            // ends soon.
            let count = response.answers.len();
            response.metadata.truncation = true;
            response.authorities.clear();
            response
                .answers
                .truncate((count * max_size / size).min(count * 7 / 8));
        }
        response.additionals.clear();
        // The size is unknown again, so the next iteration encodes the message.
        size = 0;
    }
}
