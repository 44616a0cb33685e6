//! The answers to a stored send and to a pull with messages, in the header form of their request.
//!
//! The meaning: `send_ok` and `pull_answer` in `trmq.wire.command`.

use crate::bytes::put;
use crate::sends::Send;

const FLAG_RESPONSE: i32 = 1;
const JAVA: u8 = 0;

/// The parts that all answers to sends share.
pub struct Form {
    /// The store host in hex.
    pub id_prefix: Vec<u8>,
    /// Further fields: name, value, and the value in JSON without its quotes.
    pub fields: Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>,
    pub version: i16,
}

/// Where a send is stored.
pub struct Stored<'a> {
    /// It needs no escapes, and may be empty.
    pub unique: &'a [u8],
    /// Of its records in the log.
    pub offsets: &'a [i64],
    pub queue_offset: i64,
    pub recall_handle: Option<String>,
    pub is_inner_batch: bool,
}

/// Appends the frame.
pub fn send_ok(out: &mut Vec<u8>, form: &Form, send: &Send, stored: &Stored) {
    let head = Head { binary: send.binary, opaque: send.opaque, version: form.version, remark: b"" };
    head.write(out, 0, |out| {
        head.number(out, b"queueId", send.queue_id.into());
        if !stored.unique.is_empty() {
            head.field(out, b"transactionId", |out| out.extend(stored.unique));
        }
        head.field(out, b"msgId", |out| write_ids(out, &form.id_prefix, stored.offsets));
        for (name, value, in_json) in &form.fields {
            head.field(out, name, |out| out.extend(if head.binary { value } else { in_json }));
        }
        head.number(out, b"queueOffset", stored.queue_offset);
        if let Some(handle) = &stored.recall_handle {
            head.field(out, b"recallHandle", |out| out.extend(handle.as_bytes()));
        }
        if stored.is_inner_batch {
            head.field(out, b"batchUniqId", |out| out.extend(stored.unique));
        }
    });
}

fn write_ids(out: &mut Vec<u8>, prefix: &[u8], offsets: &[i64]) {
    for phy in offsets {
        out.extend(prefix);
        out.extend(
            (0..16).rev().map(|place| (phy >> (4 * place) & 15) as u8).map(|digit| digit + if digit < 10 { b'0' } else { b'A' - 10 }),
        );
        out.push(b',');
    }
    out.pop();
}

/// The offsets that the answer to a pull has.
pub struct Offsets {
    pub next: i64,
    pub min: i64,
    pub max: i64,
}

/// Appends the frame of a master's answer FOUND, up to its records.
pub fn found(out: &mut Vec<u8>, binary: bool, opaque: i32, version: i16, offsets: &Offsets, records_size: usize) {
    let head = Head { binary, opaque, version, remark: b"FOUND" };
    head.write(out, records_size, |out| {
        head.number(out, b"suggestWhichBrokerId", 0);
        head.number(out, b"nextBeginOffset", offsets.next);
        head.number(out, b"maxOffset", offsets.max);
        head.number(out, b"minOffset", offsets.min);
    });
}

/// The header of an answer with the code SUCCESS. The remark needs no escapes, and may be empty.
struct Head {
    binary: bool,
    opaque: i32,
    version: i16,
    remark: &'static [u8],
}

impl Head {
    /// Appends the frame up to its body. `fields` must write at least one.
    fn write(&self, out: &mut Vec<u8>, body_size: usize, fields: impl FnOnce(&mut Vec<u8>)) {
        let start = out.len();
        out.extend([0; 8]);
        if self.binary {
            out.extend([0, 0, JAVA]);
            out.extend(self.version.to_be_bytes());
            out.extend(self.opaque.to_be_bytes());
            out.extend(FLAG_RESPONSE.to_be_bytes());
            with_length(out, |out| out.extend(self.remark));
            with_length(out, fields);
        } else {
            out.extend(br#"{"code":0,"extFields":{"#);
            fields(out);
            out.pop(); // the last comma
            out.extend(br#"},"flag":1,"language":"JAVA","opaque":"#);
            write_number(out, self.opaque.into());
            out.push(b',');
            if !self.remark.is_empty() {
                self.field(out, b"remark", |out| out.extend(self.remark));
            }
            out.extend(br#""serializeTypeCurrentRPC":"JSON","version":"#);
            write_number(out, self.version.into());
            out.push(b'}');
        }
        let size = out.len() - start - 8;
        put(out, start, (4 + size + body_size) as u32);
        put(out, start + 4, u32::from(self.binary) << 24 | size as u32);
    }

    #[inline(always)] // a name of known length is copied without a call
    fn field(&self, out: &mut Vec<u8>, name: &[u8], value: impl FnOnce(&mut Vec<u8>)) {
        if self.binary {
            out.extend((name.len() as u16).to_be_bytes());
            out.extend(name);
            with_length(out, value);
        } else {
            out.push(b'"');
            out.extend(name);
            out.extend(br#"":""#);
            value(out);
            out.extend(br#"","#);
        }
    }

    #[inline(always)]
    fn number(&self, out: &mut Vec<u8>, name: &[u8], number: i64) {
        self.field(out, name, |out| write_number(out, number));
    }
}

fn with_length(out: &mut Vec<u8>, content: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0; 4]);
    content(out);
    let size = (out.len() - start - 4) as u32;
    put(out, start, size);
}

fn write_number(out: &mut Vec<u8>, number: i64) {
    out.extend(itoa::Buffer::new().format(number).as_bytes());
}
