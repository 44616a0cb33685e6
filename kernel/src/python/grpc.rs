//! gRPC's calls, for Python.

use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::{PyBytes, PyString, PyTuple};

use crate::grpc::{Rules, ack, receive, send, stored};
use crate::properties::Names;

type Bytes<'py> = Bound<'py, PyBytes>;
type Ack<'py> = (String, String, Bound<'py, PyString>, Bound<'py, PyTuple>, i64, Bytes<'py>);

type Part<'a> = (&'a str, Vec<Option<&'a str>>, usize);
type Headers<'py> = (Bytes<'py>, Option<Bytes<'py>>, Bound<'py, PyTuple>, usize);

#[pyclass(frozen)]
pub struct HeaderReader([Vec<u8>; 6]);

#[pymethods]
impl HeaderReader {
    #[new]
    fn new(names: [Vec<u8>; 6]) -> Self {
        Self(names)
    }

    fn read<'py>(&self, fields: &Bound<'py, PyTuple>) -> PyResult<Headers<'py>> {
        let empty = PyBytes::new(fields.py(), b"");
        let (mut path, mut timeout, mut values) = (empty.clone(), None, self.0.each_ref().map(|_| empty.clone()));
        for field in fields.iter_borrowed() {
            let field = field.cast::<PyTuple>()?;
            let name = field.get_borrowed_item(0)?.cast::<PyBytes>()?;
            let value = || field.get_item(1)?.extract::<Bytes>().map_err(PyErr::from);
            match name.as_bytes() {
                b":path" => path = value()?,
                b"grpc-timeout" => timeout = Some(value()?),
                name => {
                    if let Some((_, slot)) = self.0.iter().zip(&mut values).find(|(wanted, _)| *wanted == name) {
                        *slot = value()?;
                    }
                }
            }
        }
        let size = values.iter().map(|value| value.as_bytes().len()).sum();
        Ok((path, timeout, PyTuple::new(fields.py(), values)?, size))
    }
}

#[pyclass(frozen)]
pub struct GrpcSends {
    #[pyo3(get)]
    count: usize,
    run: Vec<send::Send>,
}

#[pymethods]
impl GrpcSends {
    fn parts(&self) -> Vec<Part<'_>> {
        let parts = send::parts(&self.run).filter_map(|part| {
            let body_size = part.iter().map(send::Send::body_size).max()?;
            Some((part.first()?.topic.as_str(), part.iter().map(send::Send::message_group).collect(), body_size))
        });
        parts.collect()
    }

    fn frames<'py>(&self, py: Python<'py>, numbers: Vec<usize>, queue_ids: Vec<i32>, tail: &[u8], first: i32) -> Bytes<'py> {
        let size = numbers.iter().filter_map(|&number| self.run.get(number)).map(|send| send.body_size() + 512).sum();
        let mut out = Vec::with_capacity(size);
        for (opaque, (number, queue_id)) in (first..=i32::MAX).zip(numbers.into_iter().zip(queue_ids)) {
            if let Some(send) = self.run.get(number) {
                send.write(&mut out, queue_id, opaque, tail);
            }
        }
        PyBytes::new(py, &out)
    }

    fn name(&self, number: usize) -> Option<(&str, &str, Option<&str>)> {
        let send = self.run.get(number)?;
        Some((&send.topic, &send.message_id, send.message_group()))
    }

    fn message_id(&self, number: usize) -> Option<&str> {
        Some(&self.run.get(number)?.message_id)
    }

    fn stored<'py>(&self, py: Python<'py>, numbers: Vec<usize>, queue_offsets: Vec<i64>) -> Option<Vec<Bytes<'py>>> {
        let response = |(number, offset)| Some(PyBytes::new(py, &send::stored(self.message_id(number)?.into(), offset)));
        numbers.into_iter().zip(queue_offsets).map(response).collect()
    }
}

#[pyclass(frozen)]
pub struct SendAnswers {
    #[pyo3(get)]
    end: usize,
    #[pyo3(get)]
    count: usize,
    run: Vec<stored::Answer>,
    data: PyBackedBytes,
}

#[pymethods]
impl SendAnswers {
    fn frame<'py>(&self, py: Python<'py>, number: usize) -> Option<Bytes<'py>> {
        Some(PyBytes::new(py, self.data.get(self.run.get(number)?.frame.clone())?))
    }

    fn offsets(&self) -> (Vec<i32>, Vec<i64>) {
        self.run.iter().map(|answer| (answer.opaque, answer.queue_offset)).unzip()
    }
}

#[pyfunction]
pub fn cut_send_answers(data: Bytes, at: usize) -> Option<SendAnswers> {
    let run = stored::cut(data.as_bytes(), at);
    Some(SendAnswers { end: run.last()?.frame.end, count: run.len(), run, data: data.into() })
}

#[pyclass(frozen)]
pub struct GrpcTranslator(Rules);

#[pymethods]
impl GrpcTranslator {
    #[new]
    fn new(system: Vec<Vec<u8>>, rare: Vec<Vec<u8>>, limits: [usize; 5]) -> Self {
        let [properties_max, keys_max, text_bytes_max, group_bytes_max, id_bytes_max] = limits;
        Self(Rules { system: Names(system), rare: Names(rare), properties_max, keys_max, text_bytes_max, group_bytes_max, id_bytes_max })
    }

    fn sends(&self, requests: Vec<(Bound<PyAny>, Bytes)>) -> Option<GrpcSends> {
        let run = send::read_run(requests.iter().map(|(_, request)| request.as_bytes()), &self.0);
        (!run.is_empty()).then_some(GrpcSends { count: run.len(), run })
    }

    fn ack<'py>(&self, py: Python<'py>, request: &[u8]) -> Option<Ack<'py>> {
        let ack = ack::read(request)?;
        let (pop, offset) = ack::split(&ack.receipt)?;
        Some((ack.group, ack.topic, PyString::new(py, &ack.receipt), pop.into_pyobject(py).ok()?, offset, PyBytes::new(py, &ack.response)))
    }

    fn deliver<'py>(
        &self,
        records: &Bytes<'py>,
        topic: &[u8],
        pop: (PyBackedStr, i64, i64, i64, PyBackedStr),
        tags: Vec<String>,
        retries_max: i32,
        now_ms: i64,
    ) -> Option<(Bytes<'py>, Vec<(String, i32)>)> {
        let (starts, pop_ms, invisible_ms, revive_qid, broker) = pop;
        let receipts = receive::receipts(&starts, [pop_ms, invisible_ms, revive_qid], &broker)?;
        let done = receive::deliver(records.as_bytes(), &receive::Pop { topic, receipts, tags, retries_max, now_ms }, &self.0)?;
        Some((PyBytes::new(records.py(), &done.responses), done.receipts))
    }
}
