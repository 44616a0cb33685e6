//! Any bytes as a read from a client. What the kernel stores, it must accept again as a slave would, with the same indexes.
#![no_main]

use std::borrow::Cow;

use trmq_kernel::answer::Form;
use trmq_kernel::append::{Broker, Place, Stamp, append};
use trmq_kernel::properties::Names;
use trmq_kernel::sends::{Limits, Sends};
use trmq_kernel::walk::{Unusual, Window};

const PHY: i64 = 1 << 40;

struct AnyPlainTopic;

impl Broker for AnyPlainTopic {
    fn next_offset(&mut self, topic: &[u8], queue_id: i32) -> Option<i64> {
        (!topic.is_empty() && topic.iter().all(u8::is_ascii_alphanumeric)).then_some(queue_id.into())
    }

    fn admit<'a>(&mut self, _: usize, _: &[u8], unique: Option<&'a [u8]>, _: i64) -> Option<Cow<'a, [u8]>> {
        Some(unique.unwrap_or(&[b'F'; 56]).into())
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let limits = Limits { frame_bytes_max: 4096, header_bytes_max: 2048, rare: Names(vec![b"DELAY".into()]) };
    let Some(run) = Sends::cut(data, 0, &limits) else { return };
    assert!(run.sends.iter().all(|send| send.frame.end <= data.len()));

    let answer = Form { id_prefix: b"7F00000100002A9F".into(), fields: Vec::new(), version: 513 };
    let stamp = Stamp { store_host: vec![1; 8], suffix: b"CLUSTER\x01C\x02".into(), body_bytes_max: 1000, batch_bytes_max: 3000, answer };
    let place = Place { phy: PHY, room: PHY + 6000, store_ms: 1, born_host: &[2; 20] };
    let out = append(&run, data, 0, &stamp, &place, &mut AnyPlainTopic);
    let end = PHY + out.records.len() as i64;
    assert!(out.ends.last().copied().unwrap_or(PHY) == end && end <= place.room);

    let window = Window { data: &out.records, base: PHY, room: place.room, checked_from: end };
    assert_eq!(window.sound_end(PHY), end);
    let walked = window.gather(PHY, end, usize::MAX, &Unusual { topics: Names(Vec::new()), properties: Names(Vec::new()) });
    assert!(out.gathered.checksums.starts_with(&walked.gathered.checksums) && out.gathered.keys.starts_with(&walked.gathered.keys));
});
