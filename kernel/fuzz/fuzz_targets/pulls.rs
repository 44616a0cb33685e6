//! Any bytes as a read from a consumer. The bytes behind its pulls are units, and the read itself is a write of the log.
#![no_main]

use trmq_kernel::header::FrameLimits;
use trmq_kernel::pulls::{Pulls, RecentWrites};
use trmq_kernel::select::{Room, UNIT_SIZE};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some(run) = Pulls::cut(data, 0, FrameLimits { frame_bytes_max: 4096, header_bytes_max: 2048 }) else { return };
    assert!(run.pulls.iter().all(|pull| pull.shape.end <= run.shapes.len() && pull.shape.len() < pull.frame.len()));

    let (units, mut recent) = (&data[run.pulls.last().unwrap().frame.end..], RecentWrites::new(8192));
    recent.add(0, data);
    recent.add(10_000, data);
    if let Some(found) = recent.find(units, 0, Room { messages: 3, bytes: 500, is_empty: true }, |code| Some(code % 3 != 0)) {
        assert!(found.records.len() <= found.passed.min(3) && found.passed * UNIT_SIZE <= units.len());
    }
});
