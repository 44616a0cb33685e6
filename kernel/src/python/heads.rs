//! The frames of a read at the proxy. The open requests stay in Python's tables, so Python can take over at any frame.
//!
//! The meaning: `trmq.relay.frames` and `trmq.relay.session`.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyFrozenSet, PyInt, PyList};

use crate::header::{Frame, FrameLimits};
use crate::heads::Head;

const FLAG_RESPONSE: i32 = 1;
const FLAG_ONEWAY: i32 = 2;

/// Of a frame and of a header.
type Limits = (usize, usize);
/// The usual codes, and a part of them.
type Codes<'py> = (Bound<'py, PyFrozenSet>, Bound<'py, PyFrozenSet>);
/// The open requests by their opaques. The second table has the polls.
type Tables<'py> = (Bound<'py, PyDict>, Bound<'py, PyDict>);
/// The number of a send, and its answer.
type Stored<'py> = (Bound<'py, PyAny>, Bound<'py, PyBytes>);

pub fn register(module: &Bound<PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(cut_frames, module)?)?;
    module.add_function(wrap_pyfunction!(open_requests, module)?)?;
    module.add_function(wrap_pyfunction!(close_requests, module)?)
}

fn frame_at(data: &[u8], at: usize, (frame_bytes_max, header_bytes_max): Limits) -> Option<(Head, &[u8])> {
    let frame = Frame::read(data, at, FrameLimits { frame_bytes_max, header_bytes_max })?;
    Some((Head::of(&frame)?, data.get(frame.whole)?))
}

fn part_of<'py>(data: &Bound<'py, PyBytes>, part: &[u8]) -> Bound<'py, PyBytes> {
    if part.len() == data.as_bytes().len() { data.clone() } else { PyBytes::new(data.py(), part) }
}

#[pyfunction]
fn cut_frames(data: &Bound<PyBytes>, limits: Limits, make: &Bound<PyAny>, frames: &Bound<PyList>) -> PyResult<usize> {
    let (bytes, mut at) = (data.as_bytes(), 0);
    while let Some((head, whole)) = frame_at(bytes, at, limits) {
        frames.append(make.call1((head.code, head.opaque, head.flag, part_of(data, whole)))?)?;
        at += whole.len();
    }
    Ok(at)
}

#[pyfunction]
fn open_requests(
    data: &Bound<PyBytes>,
    limits: Limits,
    codes: Codes,
    tables: Tables,
    make: &Bound<PyAny>,
    last_number: u64,
    now: &Bound<PyAny>,
) -> PyResult<(usize, u64)> {
    let (py, bytes, (usual_codes, poll_codes), (open, polls)) = (data.py(), data.as_bytes(), codes, tables);
    let (mut at, mut count) = (0, 0);
    while let Some((head, whole)) = frame_at(bytes, at, limits) {
        let (code, opaque) = (PyInt::new(py, head.code), PyInt::new(py, head.opaque));
        let table = if poll_codes.contains(&code)? { &polls } else { &open };
        if head.flag & (FLAG_RESPONSE | FLAG_ONEWAY) != 0 || !usual_codes.contains(&code)? || table.contains(&opaque)? {
            break;
        }
        (at, count) = (at + whole.len(), count + 1);
        table.set_item(&opaque, make.call1((code, &opaque, head.flag, part_of(data, whole), last_number + count, now, true))?)?;
    }
    Ok((at, count))
}

#[pyfunction]
fn close_requests<'py>(
    data: &Bound<'py, PyBytes>,
    limits: Limits,
    codes: Codes<'py>,
    tables: Tables<'py>,
    overhead_bytes: usize,
) -> PyResult<(usize, usize, Option<Stored<'py>>)> {
    let (py, bytes, (usual_codes, send_codes), (open, polls)) = (data.py(), data.as_bytes(), codes, tables);
    let (mut at, mut freed_bytes, mut last_send) = (0, 0, None);
    while let Some((head, whole)) = frame_at(bytes, at, limits)
        && head.flag & FLAG_RESPONSE != 0
        && head.code == 0
    {
        let opaque = PyInt::new(py, head.opaque);
        let table = if open.contains(&opaque)? { &open } else { &polls };
        let Some(request) = table.get_item(&opaque)? else { break };
        let (code, flag) = (request.getattr(intern!(py, "code"))?, request.getattr(intern!(py, "flag"))?.extract::<i32>()?);
        if flag & FLAG_ONEWAY != 0 || !usual_codes.contains(&code)? {
            break;
        }
        table.del_item(opaque)?;
        at += whole.len();
        freed_bytes += request.getattr(intern!(py, "data"))?.len()? + overhead_bytes;
        if send_codes.contains(code)? {
            last_send = Some((request, whole));
        }
    }
    let stored = last_send.map(|(send, answer)| send.getattr(intern!(py, "number")).map(|number| (number, part_of(data, answer))));
    Ok((at, freed_bytes, stored.transpose()?))
}
