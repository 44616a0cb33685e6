//! The fields of a send, and of the end of a transaction.
//!
//! The meaning: `trmq.wire.headers.send`.

use std::borrow::Cow;
use std::ops::Range;

use crate::bytes::need;
use crate::header::{Fields, boolean};
use crate::json::{int, long};

const SEND_MESSAGE: i32 = 10;
const END_TRANSACTION: i32 = 37;
const SEND_MESSAGE_V2: i32 = 310;
const SEND_BATCH_MESSAGE: i32 = 320;
/// The fields `a` to `h`, one bit each.
const REQUIRED: u16 = 0xFF;

#[derive(Default)]
pub struct SendFields<'a> {
    pub topic: Cow<'a, [u8]>,
    pub queue_id: i32,
    pub sys_flag: i32,
    pub born_ms: i64,
    pub flag: i32,
    pub properties: Cow<'a, [u8]>,
    pub reconsume_times: i32,
    batch: bool,
    code: i32,
    seen: u16,
}

impl<'a> Fields<'a> for SendFields<'a> {
    fn set_code(&mut self, code: i32) -> Option<()> {
        need(matches!(code, SEND_MESSAGE | SEND_MESSAGE_V2 | SEND_BATCH_MESSAGE)).map(|()| self.code = code)
    }

    fn set_field(&mut self, name: &[u8], value: Cow<'a, [u8]>, _: Range<usize>) -> Option<()> {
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
}

impl SendFields<'_> {
    pub fn is_complete(&self) -> bool {
        self.seen & REQUIRED == REQUIRED
    }

    pub fn is_batch(&self) -> bool {
        self.batch || self.code == SEND_BATCH_MESSAGE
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
}

/// A field that is missing is `None`.
#[derive(Default)]
pub struct EndFields<'a> {
    pub group: Option<Cow<'a, [u8]>>,
    pub half_offset: Option<i64>,
    pub half_phy: Option<i64>,
    pub outcome: Option<i32>,
    pub message_id: Option<Cow<'a, [u8]>>,
    pub transaction_id: Option<Cow<'a, [u8]>>,
    pub topic: Option<Cow<'a, [u8]>>,
}

impl<'a> Fields<'a> for EndFields<'a> {
    fn set_code(&mut self, code: i32) -> Option<()> {
        need(code == END_TRANSACTION)
    }

    fn set_field(&mut self, name: &[u8], value: Cow<'a, [u8]>, _: Range<usize>) -> Option<()> {
        match name {
            b"producerGroup" => self.group = Some(value),
            b"tranStateTableOffset" => self.half_offset = Some(long(&value)?),
            b"commitLogOffset" => self.half_phy = Some(long(&value)?),
            b"commitOrRollback" => self.outcome = Some(int(&value)?),
            b"msgId" => self.message_id = Some(value),
            b"transactionId" => self.transaction_id = Some(value),
            b"topic" => self.topic = Some(value),
            b"fromTransactionCheck" => _ = boolean(&value)?,
            _ => {}
        }
        Some(())
    }
}
