//! Any bytes as a read from a consumer. The bytes behind its pulls are units, and the read itself is a write of the log.
#![no_main]

use trmq_kernel::header::FrameLimits;
use trmq_kernel::pulls::{Pulls, RecentWrites, Wish};
use trmq_kernel::select::Room;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some(run) = Pulls::cut(data, 0, FrameLimits { frame_bytes_max: 4096, header_bytes_max: 2048 }) else { return };
    assert!(run.pulls.iter().all(|pull| pull.shape.end <= run.shapes.len() && pull.shape.len() < pull.frame.len()));

    let (units, mut recent) = (&data[run.pulls.last().unwrap().frame.end..], RecentWrites::new(8192));
    recent.add(0, data);
    recent.add(10_000, data);
    for tags_codes in [None, Some(vec![0, 1])] {
        let wish = Wish { room: Room { messages: 3, bytes: 500, is_empty: true }, tags_codes, unpacks: true };
        if let Some(found) = recent.find(units, 0, 0, &wish) {
            assert!(found.records.len() as i64 <= found.messages.min(3) && found.messages <= found.next_offset);
        }
    }
});
