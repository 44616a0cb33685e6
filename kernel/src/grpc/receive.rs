//! The responses of ReceiveMessage, from the records of a pop.
//!
//! The meaning: `trmq.grpc.messages.fill`, `trmq.grpc.handlers.receive`.
//!
//! A message is written field by field, with the numbers of `schema`. Its struct would need thirty allocations and a copy of the body.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use md5::{Digest as _, Md5};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int32, int64, message};

use super::Rules;
use super::schema::{self, FIFO, IDENTITY, MD5, NORMAL, ReceiveMessageResponse, Resource, Time};
use crate::bytes::{need, put};
use crate::json::long;
use crate::properties::pairs;
use crate::record::Record;

/// The bits of sysFlag for a compressed body, and for an inner batch.
const PACKED_FLAGS: i32 = 0x81;
/// The year 9999, where a Timestamp ends.
const TIME_MS_MAX: i64 = 253_402_300_799_000;
/// The flag of a queue that is not of a retry topic.
const PLAIN: &str = "0";

pub struct Pop<'a> {
    /// A `Resource`, as the request has it.
    pub topic: &'a [u8],
    /// For each queue, how its receipts begin.
    pub receipts: BTreeMap<i32, String>,
    /// Python takes a message with another tag, unless this is empty.
    pub tags: Vec<String>,
    /// Python takes a message with more retries.
    pub retries_max: i32,
    pub now_ms: i64,
}

#[derive(Default)]
pub struct Deliveries {
    /// Each is behind gRPC's flag and length.
    pub responses: Vec<u8>,
    /// The receipt of each message, and its retries.
    pub receipts: Vec<(String, i32)>,
}

/// `Pop::receipts`, from the answer's startOffsetInfo. `shared` has the pop time, the invisible time and the revive queue.
pub fn receipts(starts: &str, shared: [i64; 3], broker: &str) -> Option<BTreeMap<i32, String>> {
    let mut found = BTreeMap::new();
    for entry in starts.split(';') {
        let (queue_id, start) = entry.strip_prefix(PLAIN)?.strip_prefix(' ')?.split_once(' ')?;
        let mut receipt = with_numbers(itoa::Buffer::new().format(long(start.as_bytes())?), &shared);
        receipt.extend([" ", PLAIN, " ", broker, " ", queue_id]);
        found.insert(long(queue_id.as_bytes())?.try_into().ok()?, receipt);
    }
    Some(found)
}

fn with_numbers(start: &str, numbers: &[i64]) -> String {
    let mut text = String::with_capacity(start.len() + 64);
    text.push_str(start);
    for &number in numbers {
        text.extend([" ", itoa::Buffer::new().format(number)]);
    }
    text
}

/// The status, a response for each record, and the delivery time. All records or none.
pub fn deliver(mut records: &[u8], pop: &Pop, rules: &Rules) -> Option<Deliveries> {
    let topic = Resource::decode(pop.topic).ok()?;
    let mut done = Deliveries { responses: Vec::with_capacity(records.len() * 5 / 4 + 256), receipts: Vec::new() };
    let (mut head, mut system) = (Vec::with_capacity(1024), Vec::with_capacity(512));
    schema::write(&mut done.responses, &ReceiveMessageResponse { status: schema::ok(), delivery_timestamp: None });
    while !records.is_empty() {
        let record = Record::read(records)?;
        records = records.get(record.size..)?;
        need(record.topic == topic.name.as_bytes() && record.sys_flag & PACKED_FLAGS == 0 && record.body_matches())?;
        need((0..=pop.retries_max.min(1 << 30)).contains(&record.reconsume_times))?;
        let properties = properties_of(&record, rules)?;
        need(pop.tags.is_empty() || pop.tags.iter().any(|tag| tag == properties.tag))?;
        let receipt = with_numbers(pop.receipts.get(&record.queue_id)?, &[record.queue_offset, record.phy]);
        system.clear();
        write_system_properties(&mut system, &record, &properties, &receipt)?;
        head.clear();
        write_head(&mut head, pop.topic, &properties, &system);
        write_response(&mut done.responses, &head, record.body);
        done.receipts.push((receipt, record.reconsume_times));
    }
    schema::write(&mut done.responses, &ReceiveMessageResponse { status: None, delivery_timestamp: Some(time_of(pop.now_ms)?) });
    Some(done)
}

/// A missing value is empty.
#[derive(Default)]
struct Properties<'a> {
    own: BTreeMap<&'a str, &'a str>,
    message_id: &'a str,
    tag: &'a str,
    keys: &'a str,
    born_host: &'a str,
    trace_context: &'a str,
    message_group: &'a str,
}

fn properties_of<'a>(record: &Record<'a>, rules: &Rules) -> Option<Properties<'a>> {
    let mut found = Properties::default();
    for (name, value) in pairs(record.properties) {
        let value = str::from_utf8(value?).ok()?;
        match name {
            _ if name.is_empty() || value.is_empty() => {}
            b"UNIQ_KEY" => found.message_id = value,
            b"TAGS" => found.tag = value,
            b"KEYS" => found.keys = value,
            b"__BORNHOST" => found.born_host = value,
            b"TRACE_CONTEXT" => found.trace_context = value,
            b"__SHARDINGKEY" => found.message_group = value,
            _ if rules.rare.contains(name) => return None,
            _ if rules.system.contains(name) => {}
            _ => _ = found.own.insert(str::from_utf8(name).ok()?, value),
        }
    }
    need(!found.message_id.is_empty()).map(|()| found)
}

fn write_system_properties(out: &mut Vec<u8>, record: &Record, properties: &Properties, receipt: &str) -> Option<()> {
    field(out, 1, properties.tag);
    properties.keys.split(' ').for_each(|key| field(out, 2, key));
    field(out, 3, properties.message_id);
    write_digest(out, 4, record.body);
    int32::encode(5, &IDENTITY, out);
    int32::encode(6, if properties.message_group.is_empty() { &NORMAL } else { &FIFO }, out);
    message::encode(7, &time_of(record.born_ms)?, out);
    match properties.born_host {
        "" => field(out, 8, host_text(record.born_host)?),
        named => field(out, 8, named),
    }
    message::encode(9, &time_of(record.store_ms)?, out);
    field(out, 10, host_text(record.store_host)?);
    field(out, 12, receipt);
    int32::encode(13, &record.queue_id, out);
    int64::encode(14, &record.queue_offset, out);
    int32::encode(16, &(record.reconsume_times + 1), out);
    field(out, 17, properties.message_group);
    field(out, 18, properties.trace_context);
    Some(())
}

fn write_digest(out: &mut Vec<u8>, number: u32, body: &[u8]) {
    let digest = u128::from_be_bytes(Md5::digest(body).into());
    let hex: [u8; 32] = std::array::from_fn(|at| match (digest >> (124 - 4 * at)) as u8 & 15 {
        digit @ 0..10 => b'0' + digit,
        digit => b'A' + digit - 10,
    });
    begin_field(out, number, int32::encoded_len(1, &MD5) + field_size(hex.len()));
    int32::encode(1, &MD5, out);
    field(out, 2, hex);
}

/// A `Message` without its body.
fn write_head(out: &mut Vec<u8>, topic: &[u8], properties: &Properties, system: &[u8]) {
    field(out, 1, topic);
    for (name, value) in &properties.own {
        begin_field(out, 2, field_size(name.len()) + field_size(value.len()));
        field(out, 1, name);
        field(out, 2, value);
    }
    field(out, 3, system);
}

fn write_response(out: &mut Vec<u8>, head: &[u8], body: &[u8]) {
    let (start, size) = (out.len(), head.len() + field_size(body.len()));
    out.extend([0; 5]);
    put(out, start + 1, field_size(size) as u32);
    begin_field(out, 2, size);
    out.extend_from_slice(head);
    field(out, 4, body);
}

/// A text, bytes or an encoded message. An empty one is left out.
fn field(out: &mut Vec<u8>, number: u32, value: impl AsRef<[u8]>) {
    let value = value.as_ref();
    if !value.is_empty() {
        begin_field(out, number, value.len());
        out.extend_from_slice(value);
    }
}

fn begin_field(out: &mut Vec<u8>, number: u32, size: usize) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(size as u64, out);
}

/// What `field` writes for a value of this size and a number below 16.
fn field_size(size: usize) -> usize {
    if size == 0 { 0 } else { 1 + encoded_len_varint(size as u64) + size }
}

fn time_of(ms: i64) -> Option<Time> {
    need((0..=TIME_MS_MAX).contains(&ms)).map(|()| Time { seconds: Some(ms / 1000), nanos: Some((ms % 1000 * 1_000_000) as i32) })
}

fn host_text(host: &[u8]) -> Option<String> {
    let (ip, port) = host.split_last_chunk()?;
    let ip = <[u8; 4]>::try_from(ip).map(IpAddr::from).or(<[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?;
    need(ip == ip.to_canonical())?; // Python's versions differ in how they print IPv4 in IPv6
    Some(SocketAddr::new(ip, u32::from_be_bytes(*port).try_into().ok()?).to_string())
}
