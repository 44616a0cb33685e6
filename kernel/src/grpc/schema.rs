//! The messages of `trmq.grpc.schema` that the kernel reads or writes. A request has all its fields, so that the same bytes are invalid.

use prost::Message as Proto;
use prost::bytes::Bytes;

use crate::bytes::put;

pub const NORMAL: i32 = 1;
pub const FIFO: i32 = 2;
pub const IDENTITY: i32 = 1;
pub const MD5: i32 = 2;
const OK: i32 = 20000;

/// Appends a message behind gRPC's flag and length.
pub fn write(out: &mut Vec<u8>, message: &impl Proto) {
    let start = out.len();
    out.extend([0; 5]);
    message.encode_raw(out);
    let size = (out.len() - start - 5) as u32;
    put(out, start + 1, size);
}

pub fn framed(message: &impl Proto) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    write(&mut out, message);
    out
}

#[derive(Proto)]
pub struct Time {
    #[prost(int64, optional, tag = 1)]
    pub seconds: Option<i64>,
    #[prost(int32, optional, tag = 2)]
    pub nanos: Option<i32>,
}

#[derive(Proto)]
pub struct Status {
    #[prost(int32, tag = 1)]
    code: i32,
    #[prost(string, tag = 2)]
    message: String,
}

pub fn ok() -> Option<Status> {
    Some(Status { code: OK, message: "OK".into() })
}

#[derive(Proto, Clone)]
pub struct Resource {
    #[prost(string, optional, tag = 1)]
    pub resource_namespace: Option<String>,
    #[prost(string, tag = 2)]
    pub name: String,
}

#[derive(Proto)]
pub struct Digest {
    #[prost(int32, tag = 1)]
    pub kind: i32,
    #[prost(string, tag = 2)]
    pub checksum: String,
}

#[derive(Proto)]
pub struct DeadLetterQueue {
    #[prost(string, tag = 1)]
    topic: String,
    #[prost(string, tag = 2)]
    message_id: String,
}

#[derive(Proto)]
pub struct SystemProperties {
    #[prost(string, tag = 1)]
    pub tag: String,
    #[prost(string, repeated, tag = 2)]
    pub keys: Vec<String>,
    #[prost(string, tag = 3)]
    pub message_id: String,
    #[prost(message, optional, tag = 4)]
    pub body_digest: Option<Digest>,
    #[prost(int32, tag = 5)]
    pub body_encoding: i32,
    #[prost(int32, tag = 6)]
    pub message_type: i32,
    #[prost(message, optional, tag = 7)]
    pub born_timestamp: Option<Time>,
    #[prost(string, tag = 8)]
    pub born_host: String,
    #[prost(message, optional, tag = 9)]
    pub store_timestamp: Option<Time>,
    #[prost(string, tag = 10)]
    pub store_host: String,
    #[prost(message, optional, tag = 11)]
    pub delivery_timestamp: Option<Time>,
    #[prost(string, tag = 12)]
    pub receipt_handle: String,
    #[prost(int32, optional, tag = 13)]
    pub queue_id: Option<i32>,
    #[prost(int64, optional, tag = 14)]
    pub queue_offset: Option<i64>,
    #[prost(int32, tag = 16)]
    pub delivery_attempt: i32,
    #[prost(string, tag = 17)]
    pub message_group: String,
    #[prost(string, tag = 18)]
    pub trace_context: String,
    #[prost(message, optional, tag = 19)]
    pub orphaned_transaction_recovery_duration: Option<Time>,
    #[prost(message, optional, tag = 20)]
    pub dead_letter_queue: Option<DeadLetterQueue>,
    #[prost(string, tag = 21)]
    pub lite_topic: String,
    #[prost(int32, optional, tag = 22)]
    pub priority: Option<i32>,
}

#[derive(Proto)]
pub struct Property {
    #[prost(string, optional, tag = 1)]
    pub name: Option<String>,
    #[prost(string, optional, tag = 2)]
    pub value: Option<String>,
}

#[derive(Proto)]
pub struct Message {
    #[prost(message, optional, tag = 1)]
    pub topic: Option<Resource>,
    /// Each is a `Property`.
    #[prost(bytes = "bytes", repeated, tag = 2)]
    pub user_properties: Vec<Bytes>,
    #[prost(message, optional, tag = 3)]
    pub system_properties: Option<SystemProperties>,
    #[prost(bytes = "bytes", tag = 4)]
    pub body: Bytes,
}

#[derive(Proto)]
pub struct SendMessageRequest {
    /// Each is a `Message`, which is large even when it is empty.
    #[prost(bytes = "bytes", repeated, tag = 1)]
    pub messages: Vec<Bytes>,
}

#[derive(Proto)]
pub struct SendResultEntry {
    #[prost(message, optional, tag = 1)]
    pub status: Option<Status>,
    #[prost(string, tag = 2)]
    pub message_id: String,
    #[prost(int64, optional, tag = 4)]
    pub offset: Option<i64>,
}

#[derive(Proto)]
pub struct SendMessageResponse {
    #[prost(message, optional, tag = 1)]
    pub status: Option<Status>,
    #[prost(message, optional, tag = 2)]
    pub entry: Option<SendResultEntry>,
}

/// Without its message, which `receive` writes.
#[derive(Proto)]
pub struct ReceiveMessageResponse {
    #[prost(message, optional, tag = 1)]
    pub status: Option<Status>,
    #[prost(message, optional, tag = 3)]
    pub delivery_timestamp: Option<Time>,
}

#[derive(Proto)]
pub struct AckMessageEntry {
    #[prost(string, tag = 1)]
    pub message_id: String,
    #[prost(string, tag = 2)]
    pub receipt_handle: String,
}

#[derive(Proto)]
pub struct AckMessageRequest {
    #[prost(message, optional, tag = 1)]
    pub group: Option<Resource>,
    #[prost(message, optional, tag = 2)]
    pub topic: Option<Resource>,
    #[prost(message, repeated, tag = 3)]
    pub entries: Vec<AckMessageEntry>,
}

#[derive(Proto)]
pub struct AckMessageResultEntry {
    #[prost(string, tag = 1)]
    pub message_id: String,
    #[prost(string, tag = 2)]
    pub receipt_handle: String,
    #[prost(message, optional, tag = 3)]
    pub status: Option<Status>,
}

#[derive(Proto)]
pub struct AckMessageResponse {
    #[prost(message, optional, tag = 1)]
    pub status: Option<Status>,
    #[prost(message, optional, tag = 2)]
    pub entry: Option<AckMessageResultEntry>,
}
