//! Shares the short strings of decoded rows.
//!
//! A fast world decodes the same field names and keys at every step. A shared string needs no allocation, and Python
//! has already computed its hash.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::cbor::{Abort, FastResult};

const SLOT_BITS: u32 = 15;
/// Some versions of Python never free an interned string, and the keys of maps may be data instead of field names.
const MAX_INTERNED: usize = 4096;

/// A source of Python strings. It falls back if the bytes are not UTF-8.
pub trait Texts {
    fn text<'py>(&mut self, py: Python<'py>, bytes: &[u8], is_key: bool) -> FastResult<Bound<'py, PyString>>;
}

/// Allocates every string.
pub struct NewTexts;

impl Texts for NewTexts {
    #[inline]
    fn text<'py>(&mut self, py: Python<'py>, bytes: &[u8], _is_key: bool) -> FastResult<Bound<'py, PyString>> {
        Ok(PyString::new(py, parse(bytes)?))
    }
}

/// A cache of strings of up to 15 bytes. Each has one possible slot, in which it replaces the previous string.
pub struct SharedTexts {
    slots: Vec<Option<([u64; 2], Py<PyString>)>>,
    interned: usize,
}

impl Default for SharedTexts {
    fn default() -> Self {
        Self { slots: (0..1 << SLOT_BITS).map(|_| None).collect(), interned: 0 }
    }
}

impl Texts for SharedTexts {
    #[inline]
    fn text<'py>(&mut self, py: Python<'py>, bytes: &[u8], is_key: bool) -> FastResult<Bound<'py, PyString>> {
        if bytes.len() > 15 {
            return NewTexts.text(py, bytes, is_key);
        }
        // The leading 1 tells apart strings that differ only in leading zero bytes.
        let packed = bytes.iter().fold(1, |packed, byte| packed << 8 | u128::from(*byte));
        let tag = [(packed >> 64) as u64, packed as u64];
        let hash = tag.iter().fold(0u64, |hash, half| (hash ^ half).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let slot = &mut self.slots[(hash >> (64 - SLOT_BITS)) as usize];
        if let Some((_, text)) = slot.as_ref().filter(|(other, _)| *other == tag) {
            return Ok(text.bind(py).clone());
        }
        let text = if is_key && self.interned < MAX_INTERNED {
            self.interned += 1;
            PyString::intern(py, parse(bytes)?) // a dict finds the literal in row["gold"] by identity then
        } else {
            PyString::new(py, parse(bytes)?)
        };
        if let Some((_, old)) = slot.replace((tag, text.clone().unbind())) {
            old.drop_ref(py);
        }
        Ok(text)
    }
}

fn parse(bytes: &[u8]) -> FastResult<&str> {
    std::str::from_utf8(bytes).map_err(|_| Abort::Fallback)
}
