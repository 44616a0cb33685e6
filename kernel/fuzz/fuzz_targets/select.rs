//! Any steps, limits, units and records. `select_seeds` in `tests/simulated/kernel/test_fuzz.py` writes this input.
#![no_main]

use trmq_kernel::bytes::Reader;
use trmq_kernel::select::{Room, UNIT_SIZE, accepts, sift, walk};
use trmq_kernel::sql::{Program, Step, Value};

fn step(input: &mut Reader) -> Option<Step> {
    let (operator, mut operand) = (str::from_utf8(input.short_field()?).ok()?, Reader(input.short_field()?));
    Some(Step::Constant(match operator {
        "NoneType" => Value::Null,
        "bool" => Value::Bool(operand.u8()? != 0),
        "int" => Value::Int(i128::from_be_bytes(operand.array()?)),
        "float" => Value::Float(f64::from_be_bytes(operand.array()?)),
        _ => return Step::new(operator, std::iter::from_fn(|| operand.short_field().map(Vec::from)).collect()),
    }))
}

fn run(mut input: Reader) -> Option<()> {
    let mut steps = Reader(input.short_field()?);
    let program = Program::new(std::iter::from_fn(|| step(&mut steps)).collect());
    let (min_phy, kib_max, code) = (input.i64()?, input.i64()?, input.i64()?);
    let room = Room { messages: input.i64()?, bytes: input.i64()?, is_empty: input.u8()? != 0 };
    let (units, records) = (input.short_field()?, input.0);
    program.accepts(records);

    if let Some(walk) = walk(units, min_phy, room, kib_max, |its| Some(its != code)) {
        assert!(walk.starts.len() <= walk.count && walk.count <= walk.passed && walk.passed <= units.len() / UNIT_SIZE);
        assert!(walk.count <= 1 || (walk.count as i64 <= room.messages && walk.sizes.iter().sum::<i64>() <= room.bytes));
        let edges: Vec<_> = walk.starts.iter().zip(&walk.sizes).flat_map(|(start, size)| [*start, start + size]).collect();
        assert!(edges.is_sorted_by(|one, next| one < next) && edges.iter().all(|edge| *edge >= min_phy));
    }

    let sifted = sift(&program, units, records, room)?;
    assert!(sifted.full_at <= Some(units.len() / UNIT_SIZE));
    assert!(sifted.found.iter().all(|record| accepts(&program, record) == Some(true)));
    let (count, bytes) = (sifted.found.len() as i64, sifted.found.concat().len() as i64);
    assert!(count <= 1 || (count <= room.messages && bytes <= room.bytes));
    Some(())
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    run(Reader(data));
});
