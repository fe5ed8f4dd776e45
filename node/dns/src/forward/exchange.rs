//! Sends one query to one upstream nameserver.
//!
//! The response goes into a cache that all pods share. To prevent cache poisoning, the query's ID
//! and source port are random rather than copied from the client's query, and the response must
//! repeat the question.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use caravel_net::Family;
use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::message::{MAX_DATAGRAM, Question, Reply, Transport};

/// The advertised EDNS payload size, which fits every link without fragmentation.
const EDNS_PAYLOAD_BYTES: u16 = 1232;
/// The timeout of the TCP retry after a truncated response. If a firewall drops TCP, the
/// truncated response is used.
const TCP_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the nameserver's reply, and its size on the wire.
pub(super) async fn exchange(
    question: &Question,
    nameserver: SocketAddr,
    transport: Transport,
) -> io::Result<(Reply, usize)> {
    let mut query = build_query(question);
    let (mut response, mut size) = send(&query, nameserver, transport).await?;
    if response.metadata.response_code == ResponseCode::FormErr {
        // The nameserver may not support EDNS, so retry without it.
        query.edns = None;
        (response, size) = send(&query, nameserver, transport).await?;
    }
    if response.metadata.truncation
        && transport == Transport::Udp
        && let Ok(Ok(complete)) = timeout(TCP_RETRY_TIMEOUT, over_tcp(&query, nameserver)).await
    {
        (response, size) = complete;
    }
    let reply = Reply {
        code: response.metadata.response_code,
        authoritative: false,
        authentic: response.metadata.authentic_data,
        truncated: response.metadata.truncation,
        answers: response.answers,
        authorities: response.authorities,
        additionals: response.additionals,
    };
    Ok((reply, size))
}

fn build_query(question: &Question) -> Message {
    let mut entry = Query::query(question.name.to_lowercase(), question.kind);
    entry.query_class = question.class;
    let mut edns = Edns::new();
    edns.set_max_payload(EDNS_PAYLOAD_BYTES)
        .set_dnssec_ok(question.dnssec_ok);
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.metadata.authentic_data = true;
    query.metadata.checking_disabled = question.checking_disabled;
    query.add_query(entry).set_edns(edns);
    query
}

/// Parses `bytes`, and returns `None` unless they are the response to `query`.
fn response_to(query: &Message, bytes: &[u8]) -> Option<(Message, usize)> {
    if *bytes.first_chunk()? != query.metadata.id.to_be_bytes() {
        return None;
    }
    let response = Message::from_vec(bytes)
        .ok()
        .or_else(|| empty_if_truncated(bytes, query))?;
    // A nameserver that rejects a query may omit the question from its response.
    let is_rejection = response.queries.is_empty()
        && matches!(
            response.metadata.response_code,
            ResponseCode::FormErr | ResponseCode::Refused | ResponseCode::NotImp
        );
    let is_ours = response.queries == query.queries || is_rejection;
    (is_ours && response.metadata.message_type == MessageType::Response)
        .then_some((response, bytes.len()))
}

/// Turns an unparsable response with the TC bit into an empty truncated one. Some nameservers
/// truncate in the middle of a record.
fn empty_if_truncated(bytes: &[u8], query: &Message) -> Option<Message> {
    const FLAGS_OFFSET: usize = 2;
    const TC_BIT: u8 = 0x02;
    let mut empty = query.clone().into_response();
    empty.metadata.truncation = true;
    (bytes.get(FLAGS_OFFSET)? & TC_BIT != 0).then_some(empty)
}

async fn send(
    query: &Message,
    to: SocketAddr,
    transport: Transport,
) -> io::Result<(Message, usize)> {
    match transport {
        Transport::Udp => over_udp(query, to).await,
        Transport::Tcp => match over_tcp(query, to).await {
            // Many home routers serve only UDP.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                over_udp(query, to).await
            }
            received => received,
        },
    }
}

async fn over_udp(query: &Message, nameserver: SocketAddr) -> io::Result<(Message, usize)> {
    let socket = UdpSocket::bind((Family::of(nameserver.ip()).unspecified(), 0)).await?;
    socket.connect(nameserver).await?;
    socket
        .send(&query.to_vec().map_err(io::Error::other)?)
        .await?;
    let mut buffer = vec![0; MAX_DATAGRAM.into()];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(response) = response_to(query, &buffer[..length]) {
            return Ok(response);
        }
    }
}

async fn over_tcp(query: &Message, nameserver: SocketAddr) -> io::Result<(Message, usize)> {
    let mut stream = caravel_host::net::connect(nameserver).await?;
    write_frame(&mut stream, &query.to_vec().map_err(io::Error::other)?).await?;
    let bytes = read_frame(&mut stream).await?;
    response_to(query, &bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

pub(crate) async fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

pub(crate) async fn write_frame(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes()[..], bytes].concat())
        .await
}
