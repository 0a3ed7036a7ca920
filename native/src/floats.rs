//! Fast paths for `sum`, `**` and `math` in `agentworld.emulation.floats`.
//!
//! Rust only adds and subtracts. All other results come from `libc.wasm`, so that they are the same on every CPU.
//! Infinities and NaN are left to Python.

use std::sync::OnceLock;

use pyo3::prelude::*;
use pyo3::types::{PyFloat, PyFrozenSet, PyList, PyNone, PySet};
use pyo3::IntoPyObjectExt;

use crate::calls::WASMTIME;
use crate::cbor::{Abort, FastResult};
use crate::fast_paths::{small_int, Object, Original};
use crate::writing::{exact_type, require};

#[derive(Clone, Copy)]
enum Number {
    Int(i64),
    Float(f64),
}

impl Number {
    #[inline]
    fn of(item: &Object<'_>) -> FastResult<Self> {
        match item.cast_exact::<PyFloat>() {
            Ok(number) => Ok(Number::Float(number.value())),
            Err(_) => small_int(item).map(Number::Int),
        }
    }

    fn to_float(self) -> f64 {
        match self {
            Number::Int(number) => number as f64, // rounds to even, as Python does
            Number::Float(number) => number,
        }
    }
}

#[pyfunction]
pub fn accelerate_sum(original: Original<'_>) -> PyResult<Object<'_>> {
    let fallback = original.0.clone().unbind();
    original.accelerate(move |py, arguments| {
        let [items] = arguments else { return Err(Abort::Fallback) };
        if let Ok(items) = items.cast_exact() {
            return add_up(items);
        }
        require(!items.is_instance_of::<PySet>() && !items.is_instance_of::<PyFrozenSet>())?;
        let items = py.get_type::<PyList>().call1((items,))?;
        match add_up(exact_type(&items)?) {
            Err(Abort::Fallback) => Ok(fallback.bind(py).call1((items,))?), // an iterator is used up by now
            result => result,
        }
    })
}

fn add_up<'py>(items: &Bound<'py, PyList>) -> FastResult<Object<'py>> {
    let (mut total, mut compensation) = (Number::Int(0), 0.0);
    for item in items {
        total = match (total, Number::of(&item)?) {
            (Number::Int(a), Number::Int(b)) => Number::Int(a.checked_add(b).ok_or(Abort::Fallback)?),
            (Number::Float(a), Number::Float(b)) => {
                let sum = a + b;
                compensation += if a.abs() >= b.abs() { a - sum + b } else { b - sum + a };
                Number::Float(sum)
            }
            (a, b) => Number::Float(a.to_float() + b.to_float()),
        };
    }
    match total {
        Number::Int(total) => Ok(total.into_bound_py_any(items.py())?),
        Number::Float(total) => finite(items.py(), total + compensation), // a sum that starts at 0 is never -0.0
    }
}

fn finite(py: Python<'_>, number: f64) -> FastResult<Object<'_>> {
    require(number.is_finite()).map(|()| PyFloat::new(py, number).into_any())
}

/// A function of `libc.wasm`, which is loaded on first use.
struct Export {
    /// Returns the addresses of the store's context and of the function, and an object that keeps both alive.
    locate: Py<PyAny>,
    location: OnceLock<(usize, usize, Py<PyAny>)>,
}

impl Export {
    fn call(&self, py: Python<'_>, x: f64, y: f64) -> FastResult<f64> {
        require(x.is_finite() && y.is_finite())?;
        let (context, function, _) = match self.location.get() {
            Some(location) => location,
            None => {
                let location = self.locate.bind(py).call0()?.extract()?;
                self.location.get_or_init(|| location)
            }
        };
        // SAFETY: `location` keeps the store alive, the export takes floats, and the GIL excludes its other callers.
        unsafe { WASMTIME.get().ok_or(Abort::Fallback)?.call_with_floats(*context, *function, [x, y]) }
    }
}

#[pyfunction]
pub fn accelerate_power(original: Original<'_>, locate: Py<PyAny>) -> PyResult<Object<'_>> {
    let pow = Export { locate, location: OnceLock::new() };
    original.accelerate(move |py, arguments| {
        let [base, exponent] = arguments else { return Err(Abort::Fallback) };
        match (Number::of(base)?, Number::of(exponent)?) {
            (Number::Int(_), Number::Int(0..)) => Ok(base.pow(exponent, PyNone::get(py))?),
            (base, exponent) => {
                let result = pow.call(py, base.to_float(), exponent.to_float())?;
                // Near the ends of the range, CPython's own power decides whether there is an OverflowError.
                require(base.to_float() == 0.0 || (1e-300..1e300).contains(&result.abs()))?;
                finite(py, result)
            }
        }
    })
}

/// Accelerates the calls of a function of `math` that have `arity` arguments.
#[pyfunction]
pub fn accelerate_math(original: Original<'_>, locate: Py<PyAny>, arity: usize) -> PyResult<Object<'_>> {
    let export = Export { locate, location: OnceLock::new() };
    original.accelerate(move |py, arguments| {
        require(arguments.len() == arity)?;
        let mut numbers = [0.0; 2];
        for (number, argument) in numbers.iter_mut().zip(arguments) {
            *number = Number::of(argument)?.to_float();
        }
        finite(py, export.call(py, numbers[0], numbers[1])?)
    })
}
