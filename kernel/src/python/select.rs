//! `Program`, `walk_units` and `sift_records`.

use std::io::Write;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyFrozenSet};

use crate::select::{self, Room};
use crate::sql::{self, Step, Value};

pub fn register(module: &Bound<PyModule>) -> PyResult<()> {
    module.add_class::<Program>()?;
    module.add_function(wrap_pyfunction!(walk_units, module)?)?;
    module.add_function(wrap_pyfunction!(sift_records, module)?)
}

#[pyclass(frozen, module = "trmq._kernel")]
struct Program(sql::Program);

#[pymethods]
impl Program {
    #[new]
    fn new(steps: Vec<(String, Bound<PyAny>)>) -> PyResult<Self> {
        let steps = steps.iter().map(|(operator, operand)| match operator.as_str() {
            "constant" => constant(operand).map(Step::Constant),
            _ => Step::new(operator, operand.extract()?).ok_or_else(|| PyValueError::new_err(format!("{operator:?} is no valid step"))),
        });
        Ok(Self(sql::Program::new(steps.collect::<PyResult<_>>()?)))
    }

    fn accepts(&self, record: &[u8]) -> Option<bool> {
        select::accepts(&self.0, record)
    }
}

fn constant(value: &Bound<PyAny>) -> PyResult<Value<'static>> {
    Ok(if value.is_none() {
        Value::Null
    } else if value.is_instance_of::<PyBool>() {
        Value::Bool(value.extract()?)
    } else if value.is_instance_of::<PyFloat>() {
        Value::Float(value.extract()?)
    } else {
        Value::Int(value.extract()?)
    })
}

type Walk = (Vec<i64>, Vec<i64>, usize, usize, i64);

#[pyfunction]
fn walk_units(units: &[u8], min_phy: i64, codes: Option<&Bound<PyFrozenSet>>, messages: i64, bytes: i64, kib_max: i64) -> Option<Walk> {
    let is_wanted = |code| codes.map_or(Some(true), |codes| codes.contains(code).ok());
    let walk = select::walk(units, min_phy, Room { messages, bytes, is_empty: true }, kib_max, is_wanted)?;
    Some((walk.starts, walk.sizes, walk.count, walk.passed, walk.kib))
}

type Sifted<'py> = (Bound<'py, PyBytes>, usize, Option<usize>);

#[pyfunction]
fn sift_records<'py>(
    py: Python<'py>,
    program: &Program,
    units: &[u8],
    records: &[u8],
    room: (i64, i64, bool),
) -> PyResult<Option<Sifted<'py>>> {
    let room = Room { messages: room.0, bytes: room.1, is_empty: room.2 };
    let Some(select::Sifted { found, full_at }) = select::sift(&program.0, units, records, room) else {
        return Ok(None);
    };
    let size = found.iter().map(|record| record.len()).sum();
    let joined = PyBytes::new_with(py, size, |mut out| Ok(found.iter().try_for_each(|record| out.write_all(record))?))?;
    Ok(Some((joined, found.len(), full_at)))
}
