//! The frames of a read at the proxy.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

use crate::header::{Frame, FrameLimits};
use crate::heads::Head;

#[pyfunction]
pub fn cut_frames(data: &Bound<PyBytes>, limits: (usize, usize), make: &Bound<PyAny>, frames: &Bound<PyList>) -> PyResult<usize> {
    let (bytes, limits) = (data.as_bytes(), FrameLimits { frame_bytes_max: limits.0, header_bytes_max: limits.1 });
    let mut at = 0;
    while let Some(frame) = Frame::read(bytes, at, limits)
        && let Some(head) = Head::of(&frame)
        && let Some(whole) = bytes.get(frame.whole)
    {
        at += whole.len();
        let whole = if whole.len() == bytes.len() { data.clone() } else { PyBytes::new(data.py(), whole) };
        frames.append(make.call1((head.code, head.opaque, head.flag, whole))?)?;
    }
    Ok(at)
}
