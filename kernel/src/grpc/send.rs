//! SendMessage with one message that is normal, or has a message group.
//!
//! The meaning: `trmq.grpc.messages.properties_of`, `trmq.grpc.handlers.produce`.

use std::collections::BTreeMap;

use prost::Message as _;
use prost::bytes::Bytes;

use super::schema::{self, FIFO, IDENTITY, Message, Property, SendMessageRequest, SendMessageResponse, SendResultEntry};
use super::{REQUEST_BYTES_MAX, Rules};
use crate::bytes::{need, put};
use crate::properties::{NAME_END, VALUE_END};
use crate::record::PROPERTIES_BYTES_MAX;

pub struct Send {
    pub topic: String,
    /// Empty for a normal message.
    pub group: String,
    pub message_id: String,
    /// Encoded, as a record has them.
    properties: String,
    born_ms: i64,
    body: Bytes,
}

impl Send {
    /// Appends the request of the remoting protocol. `tail` is its JSON header after the opaque.
    pub fn write(&self, out: &mut Vec<u8>, queue_id: i32, opaque: i32, tail: &[u8]) {
        let (start, mut queue, mut born) = (out.len(), itoa::Buffer::new(), itoa::Buffer::new());
        out.extend([0; 8]);
        out.extend(br#"{"code":310,"extFields":{"#);
        let topic = self.topic.as_str();
        let values = [topic, topic, topic, "1", queue.format(queue_id), "0", born.format(self.born_ms), "0", &self.properties];
        for (letter, value) in (b'a'..).zip(values) {
            out.extend([b'"', letter, b'"', b':', b'"']);
            for byte in value.bytes() {
                match byte {
                    b'"' | b'\\' => out.extend([b'\\', byte]),
                    NAME_END | VALUE_END => out.extend([b'\\', b'u', b'0', b'0', b'0', b'0' + byte]),
                    _ => out.push(byte),
                }
            }
            out.extend(b"\",");
        }
        out.pop(); // the last comma
        out.extend(br#"},"flag":0,"language":"PYTHON","opaque":"#);
        out.extend(itoa::Buffer::new().format(opaque).as_bytes());
        out.extend(tail);
        let header_size = (out.len() - start - 8) as u32;
        out.extend(&self.body);
        put(out, start, 4 + header_size + self.body.len() as u32);
        put(out, start + 4, header_size);
    }

    pub fn message_group(&self) -> Option<&str> {
        (!self.group.is_empty()).then_some(&self.group)
    }

    pub fn body_size(&self) -> usize {
        self.body.len()
    }
}

fn is_printable(text: &str) -> bool {
    text.bytes().fold(true, |plain, byte| plain & (b' '..=b'~').contains(&byte)) || !text.chars().any(char::is_control)
}

fn is_name(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && !text.trim().is_empty() && is_printable(text)
}

/// The first requests, as far as they are plain.
pub fn read_run<'a>(requests: impl Iterator<Item = &'a [u8]>, rules: &Rules) -> Vec<Send> {
    requests.map_while(|request| read(request, rules)).collect()
}

/// Consecutive sends for one topic, all with a message group or all without.
pub fn parts(run: &[Send]) -> impl Iterator<Item = &[Send]> {
    run.chunk_by(|one, next| one.topic == next.topic && one.group.is_empty() == next.group.is_empty())
}

/// Python's protobuf drops an entry that has an unknown field.
fn property(entry: &[u8]) -> Option<(String, String)> {
    let property = Property::decode(entry).ok().filter(|property| property.encoded_len() == entry.len())?;
    Some((property.name.unwrap_or_default(), property.value.unwrap_or_default()))
}

fn read(data: &[u8], rules: &Rules) -> Option<Send> {
    need(data.len() <= REQUEST_BYTES_MAX)?;
    let [message] = SendMessageRequest::decode(data).ok()?.messages.try_into().ok()?;
    let message = Message::decode(message).ok()?;
    let own: BTreeMap<_, _> = message.user_properties.iter().map(|entry| property(entry)).collect::<Option<_>>()?;
    let system = message.system_properties?;
    need((0..=FIFO).contains(&system.message_type) && (0..=IDENTITY).contains(&system.body_encoding) && !message.body.is_empty())?;
    need(system.lite_topic.is_empty() && system.delivery_timestamp.is_none() && system.priority.is_none())?;

    let texts = || own.keys().chain(own.values()).chain(&system.keys).chain([&system.tag]);
    need(own.len() <= rules.properties_max && system.keys.len() <= rules.keys_max)?;
    need(texts().map(String::len).sum::<usize>() <= rules.text_bytes_max)?;
    need(texts().chain([&system.born_host, &system.trace_context]).all(|text| is_printable(text)))?;
    need(!own.keys().any(|name| rules.system.contains(name.as_bytes())) && system.keys.iter().all(|key| !key.trim().is_empty()))?;
    need(system.tag.is_empty() || !(system.tag.trim().is_empty() || system.tag.contains('|')))?;
    need(system.message_group.is_empty() || is_name(&system.message_group, rules.group_bytes_max))?;
    need(is_name(&system.message_id, rules.id_bytes_max))?;

    let (mut properties, keys) = (String::with_capacity(256), system.keys.join(" "));
    let known = [
        ("TAGS", &system.tag),
        ("KEYS", &keys),
        ("UNIQ_KEY", &system.message_id),
        ("__BORNHOST", &system.born_host),
        ("TRACE_CONTEXT", &system.trace_context),
        ("__SHARDINGKEY", &system.message_group),
    ];
    let given = own.iter().map(|(name, value)| (name.as_str(), value));
    for (name, value) in given.chain(known.into_iter().filter(|(_, value)| !value.is_empty())) {
        properties.push_str(name);
        properties.push(NAME_END.into());
        properties.push_str(value);
        properties.push(VALUE_END.into());
    }
    need(properties.len() <= PROPERTIES_BYTES_MAX)?;
    let born = system.born_timestamp.unwrap_or_default();
    let born_ms = born.seconds().checked_mul(1000)?.checked_add(born.nanos().div_euclid(1_000_000).into())?;
    let (topic, group, message_id) = (message.topic?.name, system.message_group, system.message_id);
    need(born_ms != 0 && is_printable(&topic))?;
    Some(Send { topic, group, message_id, properties, born_ms, body: message.body })
}

/// The response for a stored message, behind gRPC's flag and length.
pub fn stored(message_id: String, queue_offset: i64) -> Vec<u8> {
    let entry = SendResultEntry { status: schema::ok(), message_id, offset: Some(queue_offset) };
    schema::framed(&SendMessageResponse { status: schema::ok(), entry: Some(entry) })
}
