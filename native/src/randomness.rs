//! Fast paths for `agentworld.randomness`, which defines the stream of random words.
//!
//! The state of the stream stays in Python: in `script.draw`, and in that module's `_prefix` and `_words`. Draws in
//! Rust and in Python can therefore alternate within one call of a rule.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyInt, PyList, PyRange, PyString, PyTuple};
use pyo3::{ffi, intern, IntoPyObjectExt};
use sha2::{Digest, Sha256};

use crate::cbor::{Abort, FastResult};
use crate::fast_paths::{find, small_int, Object, Original};
use crate::writing::{exact_type, require, text_of};

/// The global variables of the modules `agentworld` and `agentworld.randomness`.
struct Stream {
    api: Py<PyDict>,
    state: Py<PyDict>,
}

/// Accelerates `chance`, `random`, `choice` or `shuffle`, depending on the name of the original.
#[pyfunction]
pub fn accelerate_draw(original: Original<'_>, api: Py<PyDict>) -> PyResult<Object<'_>> {
    let stream = Stream { api, state: original.0.getattr("__globals__")?.extract()? };
    let draw = match original.0.getattr("__name__")?.extract()? {
        "chance" => Stream::chance,
        "choice" => Stream::choice,
        "random" => Stream::random,
        "shuffle" => Stream::shuffle,
        name => return Err(PyValueError::new_err(format!("no fast path for {name}"))),
    };
    original.accelerate(move |py, arguments| draw(&stream, py, arguments))
}

impl Stream {
    fn chance<'py>(&self, py: Python<'py>, arguments: &[Object<'py>]) -> FastResult<Object<'py>> {
        let [sides] = arguments else { return Err(Abort::Fallback) };
        let sides = small_int(sides)?;
        require((1..=1 << 32).contains(&sides))?;
        let [word] = self.draw(py, [0])?;
        Ok((word % sides as u64 + 1).into_bound_py_any(py)?)
    }

    fn random<'py>(&self, py: Python<'py>, arguments: &[Object<'py>]) -> FastResult<Object<'py>> {
        require(arguments.is_empty())?;
        let [high, low] = self.draw(py, [0; 2])?;
        let bits = (high & 0x3ff_ffff) << 27 | low & 0x7ff_ffff;
        Ok(PyFloat::new(py, bits as f64 / (1u64 << 53) as f64).into_any())
    }

    fn choice<'py>(&self, py: Python<'py>, arguments: &[Object<'py>]) -> FastResult<Object<'py>> {
        let [items] = arguments else { return Err(Abort::Fallback) };
        require(
            items.is_exact_instance_of::<PyList>()
                || items.is_exact_instance_of::<PyTuple>()
                || items.is_exact_instance_of::<PyRange>()
                || items.is_exact_instance_of::<PyString>(),
        )?;
        let length = items.len()? as u64;
        require(length > 0)?;
        let [word] = self.draw(py, [0])?;
        Ok(items.get_item(word % length)?)
    }

    fn shuffle<'py>(&self, py: Python<'py>, arguments: &[Object<'py>]) -> FastResult<Object<'py>> {
        let [list] = arguments else { return Err(Abort::Fallback) };
        let list = exact_type::<PyList>(list)?;
        let mut items: Vec<_> = list.iter().collect();
        require(items.len() > 1)?;
        let words = self.draw(py, vec![0; items.len() - 1])?;
        for (last, word) in (1..items.len()).rev().zip(words) {
            items.swap(last, (word % (last as u64 + 1)) as usize);
        }
        for (index, item) in items.into_iter().enumerate() {
            list.set_item(index, item)?;
        }
        Ok(py.None().into_bound(py))
    }

    /// Fills a buffer with the next words of the stream.
    fn draw<T: AsMut<[u64]>>(&self, py: Python<'_>, mut buffer: T) -> FastResult<T> {
        let (state, words) = (self.state.bind(py), buffer.as_mut());
        let script = find(self.api.bind(py), intern!(py, "script"))?.ok_or(Abort::Fallback)?;
        let start = usize::try_from(small_int(&script.getattr(intern!(py, "draw"))?)?).map_err(|_| Abort::Fallback)?;
        let end = start + words.len();
        let (old, new) = words.split_at_mut(start.next_multiple_of(4).min(end) - start);
        if !old.is_empty() {
            let block = find(state, intern!(py, "_words"))?.ok_or(Abort::Fallback)?;
            for (word, offset) in old.iter_mut().zip(start % 4..) {
                let item = exact_type::<PyTuple>(&block)?.get_borrowed_item(offset)?;
                // SAFETY: the object is a live integer, for which this function cannot fail. `extract` is much slower.
                *word = unsafe { ffi::PyLong_AsUnsignedLongLongMask(exact_type::<PyInt>(&item)?.as_ptr()) };
            }
        }
        if !new.is_empty() {
            if start == 0 {
                state.set_item(intern!(py, "_prefix"), build_prefix(&script)?)?;
            }
            let prefix = find(state, intern!(py, "_prefix"))?.ok_or(Abort::Fallback)?;
            let hash = Sha256::new_with_prefix(exact_type::<PyBytes>(&prefix)?.as_bytes());
            let mut block = [0; 4];
            for (chunk, index) in new.chunks_mut(4).zip(start.div_ceil(4)..) {
                let digest = hash.clone().chain_update(index.to_string()).finalize();
                block = std::array::from_fn(|word| u64::from_be_bytes(std::array::from_fn(|at| digest[8 * word + at])));
                chunk.copy_from_slice(&block[..chunk.len()]);
            }
            state.set_item(intern!(py, "_words"), PyTuple::new(py, block)?)?;
        }
        script.setattr(intern!(py, "draw"), end)?;
        Ok(buffer)
    }
}

/// Returns the start of each block's input. Falls back if the script may not draw.
fn build_prefix<'py>(script: &Object<'py>) -> FastResult<Bound<'py, PyBytes>> {
    let py = script.py();
    let mut prefix = Vec::with_capacity(256);
    prefix.extend(exact_type::<PyBytes>(&script.getattr(intern!(py, "chance"))?)?.as_bytes());
    for name in [intern!(py, "cause"), intern!(py, "module_id")] {
        prefix.extend(text_of(&script.getattr(name)?.str()?)?.as_bytes());
        prefix.push(b'/');
    }
    Ok(PyBytes::new(py, &prefix))
}
