//! Answers a DNS question from local data, or decides what to forward to the upstream nameservers.
//! This module does no I/O.

use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use crate::hosts::Hosts;
use crate::message::{Question, Reply};
use crate::settings::Settings;
use crate::zone::{Answer, Data, QueryType, Zone};

/// The TTL of local answers in seconds, as in CoreDNS's `kubernetes` plugin.
const TTL: u32 = 5;
/// The most ExternalName Services that one query follows. This also stops CNAME loops.
const MAX_CNAME_CHAIN: usize = 8;
/// An answer with more SRV records than this gets no glue (the addresses of their targets), because
/// so many records would not fit in a datagram anyway.
const MAX_GLUE_TARGETS: usize = 32;

/// A snapshot of the names that this server answers itself.
#[derive(Clone, Debug, Default)]
pub struct View {
    domain: String,
    soa: Option<Record>,
    /// The DNS names of Services, or `None` until Services and EndpointSlices have been listed
    /// once.
    pub zone: Option<Arc<Zone>>,
    /// The names and addresses of the nodes.
    pub(crate) nodes: Arc<Hosts>,
    pub settings: Arc<Settings>,
}

#[derive(Debug)]
pub enum Lookup {
    Local(Reply),
    /// `question` must be forwarded. `aliases` are the CNAME records that led to this question.
    /// They precede the upstream answer in the response.
    Forward {
        aliases: Vec<Record>,
        question: Question,
    },
}

impl View {
    pub fn new(domain: &str) -> Self {
        let domain = domain.trim_end_matches('.').to_lowercase();
        Self {
            soa: soa(&domain),
            domain,
            ..Self::default()
        }
    }

    /// Answers a question. Each iteration of the loop looks up one name, and continues with the
    /// target if the name is an alias. For an ExternalName Service `out`, the steps are:
    ///
    /// ```text
    /// out.ns.svc.cluster.local   a CNAME record for example.org, which is added to the answers
    /// example.org                not a local name, so it is forwarded, with the CNAME as an alias
    /// ```
    pub fn lookup(&self, mut question: Question) -> Lookup {
        let mut reply = Reply::empty(ResponseCode::NoError);
        reply.authoritative = true;
        for _ in 0..=MAX_CNAME_CHAIN {
            let Some(answer) = self.answer(&question) else {
                break;
            };
            match answer {
                Answer::NotOurs => {
                    let aliases = reply.answers;
                    return Lookup::Forward { aliases, question };
                }
                Answer::Found(data) => {
                    let records = data
                        .iter()
                        .filter_map(|value| record(&question.name, value));
                    reply.answers.extend(records);
                    // Follow an alias, unless the client requested the CNAME record itself.
                    if let [Data::Cname(target)] = &data[..]
                        && question.kind != RecordType::CNAME
                        && let Some(target) = absolute(target)
                    {
                        question.name = target;
                        continue;
                    }
                    reply.additionals = self.glue(&data);
                }
                Answer::NoData => reply.authorities.extend(self.soa.clone()),
                Answer::NoName => {
                    reply.code = ResponseCode::NXDomain;
                    reply.authorities.extend(self.soa.clone());
                }
            }
            return Lookup::Local(reply);
        }
        // The chain of aliases is too long, or the Services have not been listed yet.
        Lookup::Local(Reply::empty(ResponseCode::ServFail))
    }

    /// Looks up one name in the configured hosts, then in the Services, and then in the nodes.
    ///
    /// Returns `None` for a name in the cluster domain before the Services have been listed. Such a
    /// name gets SERVFAIL, because NXDOMAIN could be wrong.
    fn answer(&self, question: &Question) -> Option<Answer> {
        let name = question.text();
        let query_type = query_type(question);
        // The hosts that the administrator has configured take precedence.
        if let Some(fixed) = self.settings.hosts.answer(&name, query_type) {
            return Some(fixed);
        }
        let Some(zone) = &self.zone else {
            let rest = name.strip_suffix(&self.domain);
            let is_ours = rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
            return (!is_ours).then_some(Answer::NotOurs);
        };
        // The reverse lookup of a node's address returns the node's name, even if the address is
        // also an endpoint of a Service.
        if query_type == QueryType::Ptr
            && let Some(node) = self.nodes.answer(&name, query_type)
        {
            return Some(node);
        }
        Some(match zone.answer(&name, query_type) {
            unknown @ (Answer::NotOurs | Answer::NoName) => {
                self.nodes.answer(&name, query_type).unwrap_or(unknown)
            }
            known => known,
        })
    }

    /// Returns the glue records: the addresses of the targets of SRV and NS records.
    fn glue(&self, data: &[Data]) -> Vec<Record> {
        if data.len() > MAX_GLUE_TARGETS {
            return Vec::new();
        }
        let mut targets = Vec::new();
        for value in data {
            if let Data::Srv { target, .. } | Data::Ns(target) = value {
                targets.push(target);
            }
        }
        targets.dedup();
        let mut records = Vec::new();
        for target in targets {
            for query_type in [QueryType::A, QueryType::Aaaa] {
                if let (Some(zone), Some(name)) = (&self.zone, absolute(target))
                    && let Answer::Found(addresses) = zone.answer(target, query_type)
                {
                    records.extend(addresses.iter().filter_map(|value| record(&name, value)));
                }
            }
        }
        records
    }
}

fn query_type(question: &Question) -> QueryType {
    match question.kind {
        _ if !matches!(question.class, DNSClass::IN | DNSClass::ANY) => QueryType::Other,
        RecordType::A => QueryType::A,
        RecordType::AAAA => QueryType::Aaaa,
        RecordType::SRV => QueryType::Srv,
        RecordType::PTR => QueryType::Ptr,
        RecordType::TXT => QueryType::Txt,
        RecordType::CNAME => QueryType::Cname,
        RecordType::NS => QueryType::Ns,
        RecordType::SOA => QueryType::Soa,
        _ => QueryType::Other,
    }
}

fn absolute(name: &str) -> Option<Name> {
    Name::from_ascii(format!("{name}.")).ok()
}

fn record(name: &Name, data: &Data) -> Option<Record> {
    let data = match data {
        Data::A(ip) => RData::A(A(*ip)),
        Data::Aaaa(ip) => RData::AAAA(AAAA(*ip)),
        Data::Cname(target) => RData::CNAME(CNAME(absolute(target)?)),
        Data::Ns(target) => RData::NS(NS(absolute(target)?)),
        Data::Soa => return soa(name.to_lowercase().to_ascii().trim_end_matches('.')),
        Data::Ptr(target) => RData::PTR(PTR(absolute(target)?)),
        Data::Srv { port, target } => RData::SRV(SRV::new(0, 100, *port, absolute(target)?)),
        Data::Txt(text) => RData::TXT(TXT::try_from(text.clone()).ok()?),
    };
    Some(Record::from_rdata(name.clone(), TTL, data))
}

/// Builds the SOA record, which tells clients how long to cache a negative answer.
fn soa(domain: &str) -> Option<Record> {
    let server = absolute(&format!("ns.dns.{domain}"))?;
    let mail = absolute(&format!("hostmaster.{domain}"))?;
    let (serial, refresh, retry, expire) = (1, 7200, 1800, 86400);
    let data = RData::SOA(SOA::new(server, mail, serial, refresh, retry, expire, TTL));
    Some(Record::from_rdata(absolute(domain)?, TTL, data))
}
