//! AckMessage with one entry.
//!
//! The meaning: `trmq.grpc.handlers.settle`, `trmq.grpc.receipts`.

use prost::Message as _;

use super::REQUEST_BYTES_MAX;
use super::schema::{self, AckMessageRequest, AckMessageResponse, AckMessageResultEntry};
use crate::bytes::need;

const RECEIPT_PARTS: usize = 9;

pub struct Ack {
    pub group: String,
    pub topic: String,
    pub receipt: String,
    /// For a success, behind gRPC's flag and length.
    pub response: Vec<u8>,
}

pub fn read(data: &[u8]) -> Option<Ack> {
    need(data.len() <= REQUEST_BYTES_MAX)?;
    let request = AckMessageRequest::decode(data).ok()?;
    let [entry] = request.entries.try_into().ok()?;
    let result = AckMessageResultEntry { message_id: entry.message_id, receipt_handle: entry.receipt_handle.clone(), status: schema::ok() };
    let response = schema::framed(&AckMessageResponse { status: schema::ok(), entry: Some(result) });
    Some(Ack { group: request.group?.name, topic: request.topic?.name, receipt: entry.receipt_handle, response })
}

/// The start offset, the pop time, the invisible time, the revive queue, the flag, the broker group and the queue id.
pub type PopOfReceipt<'a> = (i64, i64, i64, i64, &'a str, &'a str, i64);

/// What the messages of one pop in one queue share, and the message's queue offset. `None` for a lite topic.
pub fn split(receipt: &str) -> Option<(PopOfReceipt<'_>, i64)> {
    let parts: Vec<&str> = receipt.splitn(RECEIPT_PARTS, ' ').collect();
    let [start, pop_ms, invisible_ms, revive_qid, flag, broker, queue_id, offset, phy] = parts.try_into().ok()?;
    let number = |text: &str| crate::json::long(text.as_bytes());
    number(phy)?;
    // A broker of this process gets these numbers without a decoder, which would check their range.
    let int = |text: &str| number(text).filter(|&value| i32::try_from(value).is_ok());
    Some(((number(start)?, number(pop_ms)?, number(invisible_ms)?, int(revive_qid)?, flag, broker, int(queue_id)?), number(offset)?))
}
