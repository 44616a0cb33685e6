//! Any bytes as a request of gRPC, as answers to sends, and as the records of a pop. A translated send must be one whole frame.
#![no_main]

use trmq_kernel::grpc::{Rules, ack, receive, send, stored};
use trmq_kernel::properties::Names;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let (system, rare) = (Names(vec![b"KEYS".into()]), Names(vec![b"DELAY".into()]));
    let rules = Rules { system, rare, properties_max: 8, keys_max: 8, text_bytes_max: 999, group_bytes_max: 63, id_bytes_max: 255 };
    for one in send::read_run([data].into_iter(), &rules) {
        let mut frame = Vec::new();
        one.write(&mut frame, 1, 2, b"}");
        assert_eq!(frame[..4], (frame.len() as u32 - 4).to_be_bytes());
        assert!(frame[8..frame.len() - one.body_size()].iter().all(|byte| *byte >= b' '));
    }
    assert!(stored::cut(data, 0).iter().all(|answer| answer.frame.end <= data.len()));
    if let Some(ack) = ack::read(data) {
        ack::split(&ack.receipt);
    }
    let pop = receive::Pop { topic: b"\x12\x01T", receipts: [(0, "0".into())].into(), tags: vec![], retries_max: i32::MAX, now_ms: 0 };
    receive::deliver(data, &pop, &rules);
});
