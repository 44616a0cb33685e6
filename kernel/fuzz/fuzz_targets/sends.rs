//! Any bytes as a read from a client. What the kernel stores, it must accept again as a slave would, with the same indexes. The bytes behind
//! the requests are the half message of each commit, and timers that are due.
#![no_main]

use std::borrow::Cow;

use trmq_kernel::answer::Form;
use trmq_kernel::append::{Appended, Appender, Decisions, Intake, Place, PlainTopic, Queues, Stamp};
use trmq_kernel::header::FrameLimits;
use trmq_kernel::properties::Names;
use trmq_kernel::sends::{Limits, Sends};
use trmq_kernel::waiting::TimerRules;
use trmq_kernel::walk::{Unusual, Window};

const PHY: i64 = 1 << 40;
const PLACE: Place = Place { phy: PHY, room: PHY + 6000, store_ms: 1 << 40 };

struct AnyPlainTopic;

impl Queues for AnyPlainTopic {
    fn plain_topic(&mut self, topic: &[u8]) -> Option<PlainTopic> {
        let is_name = !topic.is_empty() && topic.iter().all(u8::is_ascii_alphanumeric);
        is_name.then_some(PlainTopic { write_queues: 100, read_queues: 100, deleted_below: 0, is_batch_topic: topic.len() % 2 == 0 })
    }

    fn next_offset(&mut self, _: &[u8], queue_id: i32) -> Option<i64> {
        Some(queue_id.into())
    }
}

struct AdmitsAll<'a> {
    half: &'a [u8],
}

impl<'a> Decisions<'a> for AdmitsAll<'a> {
    fn admit(&mut self, _: usize, _: &[u8], unique: Option<&'a [u8]>, _: i64) -> Option<Cow<'a, [u8]>> {
        Some(unique.unwrap_or(&[b'F'; 56]).into())
    }

    fn open_half(&mut self, _: usize, _: i64, _: i64) -> Option<&'a [u8]> {
        Some(self.half)
    }
}

fn names(all: &[&str]) -> Names {
    Names(all.iter().map(|name| name.as_bytes().into()).collect())
}

fn check(out: &Appended) {
    let end = PHY + out.records.len() as i64;
    assert!(out.ends.last().copied().unwrap_or(PHY) == end && end <= PLACE.room);
    let window = Window { data: &out.records, base: PHY, room: PLACE.room, checked_from: end };
    assert_eq!(window.sound_end(PHY), end);
    let walked = window.gather(PHY, end, usize::MAX, &Unusual { topics: Names::NONE, properties: Names::NONE });
    assert!(out.gathered.checksums.starts_with(&walked.gathered.checksums) && out.gathered.keys.starts_with(&walked.gathered.keys));
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let frame = FrameLimits { frame_bytes_max: 4096, header_bytes_max: 2048 };
    let limits =
        Limits { frame, rare: names(&["DELAY", "TRAN_MSG", "TIMER_DELAY_MS", "TIMER_DELIVER_MS"]), rare_in_waiting: names(&["DELAY"]) };
    let Some(run) = Sends::cut(data, 0, &limits) else { return };
    let rest = &data[run.requests.last().unwrap().frame().end..];

    let answer = Form { id_prefix: b"7F00000100002A9F".into(), fields: Vec::new(), version: 513 };
    let (store_host, suffix) = (vec![1; 8], b"CLUSTER\x01C\x02".into());
    let stamp = Stamp { store_host, suffix, body_bytes_max: 1000, batch_bytes_max: 3000, answer, rare_in_copies: names(&["DELAY"]) };
    let timers = Some(TimerRules { slot_ms: 1000, delay_ms_max: 1 << 30, broker_name: b"a".into() });
    let intake = Intake { born_host: &[2; 20], now_ms: PLACE.store_ms, timers, takes_halves: true };
    check(&Appender::new(&stamp, PLACE, &mut AnyPlainTopic).append(&run, data, 0, &intake, &mut AdmitsAll { half: rest }));
    check(&Appender::new(&stamp, PLACE, &mut AnyPlainTopic).deliver(rest));
});
