//! The header of a send, in JSON or in the binary form.
//!
//! The meaning: `trmq.wire.command`, `trmq.wire.headers.send`.

use std::borrow::Cow;

use crate::bytes::{Reader, need};
use crate::json::{Json, int, long};

const SEND_MESSAGE: i32 = 10;
const SEND_MESSAGE_V2: i32 = 310;
const SEND_BATCH_MESSAGE: i32 = 320;
const FLAG_ONEWAY: i32 = 2;
const FIELDS_MAX: usize = 100;
/// The fields `a` to `h`, one bit each.
const REQUIRED: u16 = 0xFF;

#[derive(Default)]
pub struct Header<'a> {
    pub binary: bool,
    pub opaque: i32,
    pub oneway: bool,
    pub topic: Cow<'a, [u8]>,
    pub queue_id: i32,
    pub sys_flag: i32,
    pub born_ms: i64,
    pub flag: i32,
    pub properties: Cow<'a, [u8]>,
    pub reconsume_times: i32,
    pub batch: bool,
    /// 0 until it is read.
    code: i32,
    seen: u16,
}

impl<'a> Header<'a> {
    pub fn from_json(text: &'a [u8]) -> Option<Self> {
        let (mut json, mut header, mut opaque) = (Json(Reader(text)), Header::default(), None);
        json.object(|json, name| match name {
            b"code" => header.set_code(json.int()?),
            b"opaque" => need(opaque.replace(json.int()?).is_none()),
            b"flag" => header.set_flag(json.int()?),
            b"version" => json.int().map(drop),
            b"language" | b"remark" | b"serializeTypeCurrentRPC" => json.string().map(drop),
            b"extFields" if header.code != 0 && header.seen == 0 => json.object(|json, name| header.set_field(name, json.string()?)),
            _ => None,
        })?;
        need(json.is_at_end() && (text.is_ascii() || str::from_utf8(text).is_ok()))?;
        header.opaque = opaque?;
        header.complete()
    }

    pub fn from_binary(data: &'a [u8]) -> Option<Self> {
        let utf8 = |text: &'a [u8]| need(text.is_ascii() || str::from_utf8(text).is_ok()).map(|()| text);
        let (mut fixed, mut header) = (Reader(data), Header { binary: true, ..Header::default() });
        header.set_code(fixed.i16()?.into())?;
        let _language_and_version = fixed.take(3)?;
        header.opaque = fixed.i32()?;
        header.set_flag(fixed.i32()?)?;
        let _remark = utf8(fixed.field()?)?;
        let mut fields = Reader(fixed.field()?);
        for _ in 0..FIELDS_MAX {
            header.set_field(utf8(fields.short_field()?)?, utf8(fields.field()?)?.into())?;
            if fields.0.is_empty() {
                return header.complete();
            }
        }
        None
    }

    fn set_code(&mut self, code: i32) -> Option<()> {
        need(self.code == 0 && matches!(code, SEND_MESSAGE | SEND_MESSAGE_V2 | SEND_BATCH_MESSAGE)).map(|()| self.code = code)
    }

    fn set_flag(&mut self, flag: i32) -> Option<()> {
        need(flag & !FLAG_ONEWAY == 0).map(|()| self.oneway = flag != 0)
    }

    fn set_field(&mut self, name: &[u8], value: Cow<'a, [u8]>) -> Option<()> {
        let boolean = |text: &[u8]| need(text == b"true" || text == b"false").map(|()| text == b"true");
        let Some(letter) = self.letter_of(name) else { return Some(()) };
        match letter {
            b'b' => self.topic = value,
            b'd' | b'l' => _ = int(&value)?,
            b'e' => self.queue_id = int(&value)?,
            b'f' => self.sys_flag = int(&value)?,
            b'g' => self.born_ms = long(&value)?,
            b'h' => self.flag = int(&value)?,
            b'i' => self.properties = value,
            b'j' => self.reconsume_times = int(&value)?,
            b'k' => _ = boolean(&value)?,
            b'm' => self.batch = boolean(&value)?,
            _ => {}
        }
        self.seen |= 1 << (letter - b'a');
        Some(())
    }

    /// The name of the field under the newer codes. `None` for a field that a send ignores.
    fn letter_of(&self, name: &[u8]) -> Option<u8> {
        Some(match (self.code, name) {
            (SEND_MESSAGE, b"producerGroup") => b'a',
            (SEND_MESSAGE, b"topic") => b'b',
            (SEND_MESSAGE, b"defaultTopic") => b'c',
            (SEND_MESSAGE, b"defaultTopicQueueNums") => b'd',
            (SEND_MESSAGE, b"queueId") => b'e',
            (SEND_MESSAGE, b"sysFlag") => b'f',
            (SEND_MESSAGE, b"bornTimestamp") => b'g',
            (SEND_MESSAGE, b"flag") => b'h',
            (SEND_MESSAGE, b"properties") => b'i',
            (SEND_MESSAGE, b"reconsumeTimes") => b'j',
            (SEND_MESSAGE, b"unitMode") => b'k',
            (SEND_MESSAGE, b"maxReconsumeTimes") => b'l',
            (SEND_MESSAGE, b"batch") => b'm',
            (SEND_MESSAGE_V2 | SEND_BATCH_MESSAGE, [letter @ b'a'..=b'm']) => *letter,
            _ => return None,
        })
    }

    fn complete(mut self) -> Option<Self> {
        self.batch |= self.code == SEND_BATCH_MESSAGE;
        need(self.seen & REQUIRED == REQUIRED).map(|()| self)
    }
}
