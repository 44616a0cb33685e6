//! Code, opaque and flag of any frame, for the proxy.
//!
//! The meaning: `trmq.relay.frames`.

use crate::bytes::{Reader, need};
use crate::header::Frame;
use crate::json::Json;

const BINARY_FIXED_BYTES: usize = 21;

pub struct Head {
    pub code: i32,
    pub opaque: i32,
    pub flag: i32,
}

impl Head {
    pub fn of(frame: &Frame) -> Option<Self> {
        if frame.binary { Self::of_binary(frame.header) } else { Self::of_json(frame.header) }
    }

    fn of_binary(header: &[u8]) -> Option<Self> {
        need(header.len() >= BINARY_FIXED_BYTES)?;
        let mut rest = Reader(header);
        let (code, _language_and_version) = (rest.i16()?.into(), rest.take(3)?);
        Some(Head { code, opaque: rest.i32()?, flag: rest.i32()? })
    }

    fn of_json(header: &[u8]) -> Option<Self> {
        let (mut json, mut code, mut opaque, mut flag) = (Json(Reader(header)), None, None, 0);
        json.object(|json, name| match name {
            b"code" => json.int().map(|number| code = Some(number)),
            b"opaque" => json.int().map(|number| opaque = Some(number)),
            b"flag" => json.int().map(|number| flag = number),
            b"version" => json.int().map(drop),
            b"language" | b"remark" | b"serializeTypeCurrentRPC" => json.skip_string(),
            b"extFields" => json.skip_texts(),
            _ => None,
        })?;
        need(json.is_at_end())?;
        Some(Head { code: code?, opaque: opaque?, flag })
    }
}
