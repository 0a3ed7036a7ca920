//! Puts a fast path in front of a Python function that rules call in their inner loops.
//!
//! The result is a built-in function. It passes every call that the fast path declines, and every call with keywords,
//! to the Python function, which therefore raises all errors. A fast path must decline before it changes anything.
//! The C API is used directly, because PyO3's wrapper for `*args` takes longer than most of these fast paths.

use std::cell::{RefCell, RefMut};
use std::ffi::CString;
use std::ptr::null_mut;

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyInt, PyTuple, PyType};

use crate::cbor::{Abort, FastResult};
use crate::writing::require;

pub type Object<'py> = Bound<'py, PyAny>;
type Attempt = dyn for<'py> Fn(Python<'py>, &[Object<'py>]) -> FastResult<Object<'py>> + Send + Sync;

/// Mutable data that the GIL protects, without the cost of a lock.
pub struct GilCell<T>(RefCell<T>);

// SAFETY: only the holder of the GIL reaches the cell. A Python without a GIL cannot load an extension for this ABI.
unsafe impl<T: Send> Sync for GilCell<T> {}

impl<T> GilCell<T> {
    pub const fn new(value: T) -> Self {
        Self(RefCell::new(value))
    }

    /// Falls back if the data is in use, which happens if an allocation has started the garbage collector.
    #[inline(always)]
    pub fn borrow<'a>(&'a self, _py: Python<'a>) -> FastResult<RefMut<'a, T>> {
        self.0.try_borrow_mut().map_err(|_| Abort::Fallback)
    }
}

/// The description of a built-in function, with the texts that it points to.
struct Definition {
    method: ffi::PyMethodDef,
    _texts: [CString; 2],
}

// SAFETY: the pointers refer to the definition's own texts, and neither is ever changed.
unsafe impl Send for Definition {}
unsafe impl Sync for Definition {}

/// The `__self__` of a built-in function. The garbage collector cannot see its parts, so a cycle through it would leak.
#[pyclass(frozen)]
struct FastPath {
    attempt: Box<Attempt>,
    #[pyo3(get)]
    fallback: Py<PyAny>,
    definition: Definition,
}

#[pymethods]
impl FastPath {
    fn __deepcopy__<'py>(this: Bound<'py, Self>, _memo: Object<'py>) -> Bound<'py, Self> {
        this
    }

    /// Pickles as the fallback's module, because a built-in function is pickled as an attribute of its `__self__`.
    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<(Object<'py>, (Object<'py>,))> {
        Ok((py.import("importlib")?.getattr("import_module")?, (self.fallback.bind(py).getattr("__module__")?,)))
    }
}

/// A Python function, and the docstring for its replacement.
#[derive(FromPyObject)]
pub struct Original<'py>(pub Object<'py>, String);

impl<'py> Original<'py> {
    /// Returns a function of the same name that tries `attempt` first.
    pub fn accelerate(
        self,
        attempt: impl for<'a> Fn(Python<'a>, &[Object<'a>]) -> FastResult<Object<'a>> + Send + Sync + 'static,
    ) -> PyResult<Object<'py>> {
        let Original(fallback, doc) = self;
        let (py, module) = (fallback.py(), fallback.getattr("__module__")?);
        let (name, doc) = (CString::new(fallback.getattr("__name__")?.extract::<String>()?)?, CString::new(doc)?);
        let method = ffi::PyMethodDef {
            ml_name: name.as_ptr(),
            ml_meth: ffi::PyMethodDefPointer { PyCFunctionFastWithKeywords: enter },
            ml_flags: ffi::METH_FASTCALL | ffi::METH_KEYWORDS,
            ml_doc: doc.as_ptr(),
        };
        let definition = Definition { method, _texts: [name, doc] };
        let path = Bound::new(py, FastPath { attempt: Box::new(attempt), fallback: fallback.unbind(), definition })?;
        let method = (&raw const path.get().definition.method).cast_mut();
        // SAFETY: the function keeps `path` alive, and with it the definition, which Python only reads.
        unsafe { Bound::from_owned_ptr_or_err(py, ffi::PyCFunction_NewEx(method, path.as_ptr(), module.as_ptr())) }
    }
}

unsafe extern "C" fn enter(
    path: *mut ffi::PyObject,
    values: *const *mut ffi::PyObject,
    positional: ffi::Py_ssize_t,
    names: *mut ffi::PyObject,
) -> *mut ffi::PyObject {
    // SAFETY: Python holds the GIL, and lends the `FastPath`, a tuple of keywords or null, and a value for each
    // argument. `Bound` is a transparent wrapper of a pointer to an object.
    let (py, path, names, values) = unsafe {
        let py = Python::assume_attached();
        let names = Borrowed::from_ptr_or_opt(py, names).map(|names| names.cast_unchecked::<PyTuple>());
        let count = positional as usize + names.map_or(0, |names| names.len());
        let values: &[Object] = if count == 0 { &[] } else { std::slice::from_raw_parts(values.cast(), count) };
        (py, Borrowed::from_ptr(py, path).cast_unchecked::<FastPath>(), names, values)
    };
    let attempt = if names.is_none() { (path.get().attempt)(py, values) } else { Err(Abort::Fallback) };
    let result = match attempt {
        Ok(value) => return value.into_ptr(),
        Err(Abort::Raised(error)) => Err(error),
        Err(Abort::Fallback) => call(path.get().fallback.bind(py), values, names.as_deref()),
    };
    result.map_or_else(|error| raise(py, error), Bound::into_ptr)
}

/// Returns a subclass whose `[]` runs the `FastPath` in the attribute `_lookup` of the instance, which must not change.
#[pyfunction]
pub fn create_subclass<'py>(base: &Bound<'py, PyType>) -> PyResult<Object<'py>> {
    let mut slots = [ffi::PyType_Slot { slot: ffi::Py_mp_subscript, pfunc: get_item as *mut _ }, Default::default()];
    let mut spec =
        ffi::PyType_Spec { name: c"agentworld.Rows".as_ptr(), slots: slots.as_mut_ptr(), ..Default::default() };
    // SAFETY: the name is static, the list of slots ends with zeros, and a size of zero inherits the base's layout.
    unsafe { Bound::from_owned_ptr_or_err(base.py(), ffi::PyType_FromSpecWithBases(&mut spec, base.as_ptr())) }
}

unsafe extern "C" fn get_item(instance: *mut ffi::PyObject, key: *mut ffi::PyObject) -> *mut ffi::PyObject {
    // SAFETY: Python holds the GIL, and lends both objects. `enter` gets a `FastPath`, and one argument.
    unsafe {
        let py = Python::assume_attached();
        match find_lookup(&Borrowed::from_ptr(py, instance)) {
            Ok(path) => enter(path.as_ptr(), &key, 1, null_mut()),
            Err(error) => raise(py, error),
        }
    }
}

#[inline(always)]
fn find_lookup<'py>(instance: &Object<'py>) -> PyResult<Bound<'py, FastPath>> {
    static LAST: GilCell<Option<(Py<PyAny>, Py<FastPath>)>> = GilCell::new(None);
    let py = instance.py();
    let mut last = LAST.borrow(py).ok();
    if let Some((_, path)) = last.as_deref().and_then(Option::as_ref).filter(|(owner, _)| owner.is(instance)) {
        return Ok(path.bind(py).clone());
    }
    let path = instance.getattr(pyo3::intern!(py, "_lookup"))?.cast_into_exact::<FastPath>()?;
    if let Some(old) = last.as_mut().and_then(|last| last.replace((instance.clone().unbind(), path.clone().unbind()))) {
        old.0.drop_ref(py);
        old.1.drop_ref(py);
    }
    Ok(path)
}

fn raise(py: Python<'_>, error: PyErr) -> *mut ffi::PyObject {
    error.restore(py);
    null_mut()
}

/// Calls a function. The last values belong to the keywords in `names`.
#[cold]
fn call<'py>(
    function: &Object<'py>,
    values: &[Object<'py>],
    names: Option<&Bound<'py, PyTuple>>,
) -> PyResult<Object<'py>> {
    let py = function.py();
    let Some(names) = names else { return function.call1(PyTuple::new(py, values)?) };
    let (positional, named) = values.split_at(values.len() - names.len());
    let keywords = PyDict::new(py);
    for (name, value) in names.iter().zip(named) {
        keywords.set_item(name, value)?;
    }
    function.call(PyTuple::new(py, positional)?, Some(&keywords))
}

/// Returns the value of an `int` or a `bool`. Falls back for a subclass, and for more than 64 bits.
#[inline]
pub fn small_int(item: &Object<'_>) -> FastResult<i64> {
    require(item.is_exact_instance_of::<PyInt>() || item.is_exact_instance_of::<PyBool>())?;
    let mut overflow = 0;
    // SAFETY: the object is a live integer, for which this function sets no error.
    let number = unsafe { ffi::PyLong_AsLongLongAndOverflow(item.as_ptr(), &mut overflow) };
    require(overflow == 0).map(|()| number)
}

/// Looks up a key like `get_item`, which takes two more function calls.
#[inline(always)]
pub fn find<'py>(dict: &Bound<'py, PyDict>, key: &Object<'py>) -> PyResult<Option<Object<'py>>> {
    // SAFETY: both objects are alive. The function lends the value, or returns null and may set an error.
    unsafe {
        let value = ffi::PyDict_GetItemWithError(dict.as_ptr(), key.as_ptr());
        if value.is_null() && !ffi::PyErr_Occurred().is_null() {
            return Err(PyErr::fetch(dict.py()));
        }
        Ok(Bound::from_borrowed_ptr_or_opt(dict.py(), value))
    }
}
