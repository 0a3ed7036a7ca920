//! Accesses the cache of a call in a fast world, which is a `DraftReading` in `agentworld.fast.tables`.
//!
//! A rule on a network looks up many rows for each agent, so the slots of that object are accessed at their offsets.

use std::ffi::CStr;

use pyo3::exceptions::PyValueError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyType};

use crate::cbor::{Abort, FastResult};
use crate::fast_paths::Object;
use crate::spare_rows::SpareRows;
use crate::writing::require;

/// The class, and the offset of each slot in its instances.
pub struct Layout {
    class: Py<PyType>,
    now: isize,
    had: isize,
    last_row: isize,
    spare_rows: isize,
}

impl Layout {
    pub fn new(class: &Bound<'_, PyType>) -> PyResult<Self> {
        Ok(Self {
            class: class.clone().unbind(),
            now: find_offset(class, c"now")?,
            had: find_offset(class, c"had")?,
            last_row: find_offset(class, c"last_row")?,
            spare_rows: find_offset(class, c"spare_rows")?,
        })
    }

    /// Falls back for an object of another class, such as the cache of a view.
    #[inline(always)]
    pub fn open<'a, 'py>(&'a self, call: &'a Object<'py>) -> FastResult<CallCache<'a, 'py>> {
        require(call.get_type_ptr().cast() == self.class.as_ptr()).map(|()| CallCache { layout: self, call })
    }
}

fn find_offset(class: &Bound<'_, PyType>, name: &CStr) -> PyResult<isize> {
    // SAFETY: the class is alive. Its members are null, or an array whose last entry has no name.
    unsafe {
        let mut members = ffi::PyType_GetSlot(class.as_type_ptr(), ffi::Py_tp_members).cast::<ffi::PyMemberDef>();
        while let Some(member) = members.as_ref().filter(|member| !member.name.is_null()) {
            if CStr::from_ptr(member.name) == name && member.type_code == ffi::Py_T_OBJECT_EX {
                return Ok(member.offset);
            }
            members = members.add(1);
        }
    }
    Err(PyValueError::new_err(format!("{class} has no slot {name:?}")))
}

pub struct CallCache<'a, 'py> {
    layout: &'a Layout,
    call: &'a Object<'py>,
}

impl<'py> CallCache<'_, 'py> {
    #[inline(always)]
    pub fn now(&self) -> FastResult<Borrowed<'_, 'py, PyDict>> {
        self.get(self.layout.now).ok_or(Abort::Fallback)
    }

    #[inline(always)]
    pub fn had(&self) -> FastResult<Borrowed<'_, 'py, PyDict>> {
        self.get(self.layout.had).ok_or(Abort::Fallback)
    }

    pub fn spare_rows(&self) -> Option<PyRefMut<'py, SpareRows>> {
        self.get::<SpareRows>(self.layout.spare_rows)?.try_borrow_mut().ok()
    }

    #[inline(always)]
    pub fn set_last_row(&self, state_key: Object<'py>) {
        // SAFETY: the slot is null or owns a reference, which is released after it has been replaced.
        unsafe { ffi::Py_XDECREF(self.slot(self.layout.last_row).replace(state_key.into_ptr())) }
    }

    #[inline(always)]
    fn get<T: pyo3::PyTypeInfo>(&self, offset: isize) -> Option<Borrowed<'_, 'py, T>> {
        // SAFETY: the slot is null or owns a reference. Only the constructor assigns the slots that are read here.
        unsafe { Borrowed::from_ptr_or_opt(self.call.py(), *self.slot(offset)) }?.cast_exact().ok()
    }

    /// Returns a valid pointer for each offset of the layout, because `Layout::open` has checked the class.
    #[inline(always)]
    fn slot(&self, offset: isize) -> *mut *mut ffi::PyObject {
        self.call.as_ptr().wrapping_byte_offset(offset).cast()
    }
}
