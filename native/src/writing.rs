//! Encodes messages and schemaless data as canonical CBOR.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

use crate::cbor::{self, write_head, Abort, FastResult};
use crate::messages::{Form, Schema, MAX_DEPTH};

/// Encodes schemaless data canonically. Returns None if the caller must fall back to Python.
///
/// `depth` is the nesting level to start at. `codec.encode_nested` passes a negative one to allow deeper data.
#[pyfunction]
pub fn write_value<'py>(data: &Bound<'py, PyAny>, depth: isize) -> PyResult<Option<Bound<'py, PyBytes>>> {
    encode_with(data.py(), |out| encode_value(data, out, depth))
}

/// Runs an encoder, and returns its output as Python bytes. Returns None if it falls back.
pub fn encode_with<'py>(
    py: Python<'py>,
    write: impl FnOnce(&mut Vec<u8>) -> FastResult<()>,
) -> PyResult<Option<Bound<'py, PyBytes>>> {
    let mut out = Vec::with_capacity(512);
    match write(&mut out) {
        Ok(()) => Ok(Some(PyBytes::new(py, &out))),
        Err(Abort::Fallback) => Ok(None),
        Err(Abort::Raised(error)) => Err(error),
    }
}

pub fn require(condition: bool) -> FastResult<()> {
    if condition {
        Ok(())
    } else {
        Err(Abort::Fallback)
    }
}

/// Casts an object to exactly the type `T`. Falls back for any other type, including subclasses.
#[inline]
pub fn exact_type<'a, 'py, T: pyo3::PyTypeInfo>(item: &'a Bound<'py, PyAny>) -> FastResult<&'a Bound<'py, T>> {
    item.cast_exact::<T>().map_err(|_| Abort::Fallback)
}

impl Form {
    fn write(&self, item: &Bound<'_, PyAny>, out: &mut Vec<u8>) -> FastResult<()> {
        match self {
            Form::Text(rules) => {
                let text = text_of(exact_type(item)?)?;
                require(rules.allow_text(text))?;
                write_text(out, text);
            }
            Form::Bytes(rules) => {
                let bytes = exact_type::<PyBytes>(item)?.as_bytes();
                require(rules.allow_bytes(bytes))?;
                write_bytes(out, bytes);
            }
            Form::Int(rules) => {
                let (major, argument) = int_of(exact_type(item)?)?;
                require(if major == cbor::UNSIGNED { rules.allow_unsigned(argument) } else { rules.allow_negative() })?;
                write_head(out, major, argument);
            }
            Form::Bool => write_bool(out, exact_type(item)?),
            Form::Value => encode_value(item, out, 0)?,
            Form::Optional(_) if item.is_none() => out.push(cbor::NULL_BYTE),
            Form::Optional(inner) => inner.write(item, out)?,
            Form::List(inner, rules) => {
                let items = exact_type::<PyTuple>(item)?;
                require(rules.allow_items(items.len()))?;
                write_head(out, cbor::LIST, items.len() as u64);
                for item in items {
                    inner.write(&item, out)?;
                }
            }
            Form::Message(schemas) => {
                let schema =
                    schemas.iter().find(|schema| item.get_type().is(&schema.instances.class)).ok_or(Abort::Fallback)?;
                schema.write_nested(item, out)?;
            }
        }
        Ok(())
    }
}

impl Schema {
    /// Writes a nested message. If its class caches encodings, the cache is used and filled, as in `codec.encode`.
    fn write_nested(&self, message: &Bound<'_, PyAny>, out: &mut Vec<u8>) -> FastResult<()> {
        let Some(slot) = &self.encoding else { return self.write(message, &[], out) };
        if let Some(cached) = self.instances.get(slot, message) {
            out.extend_from_slice(exact_type::<PyBytes>(&cached)?.as_bytes());
            return Ok(());
        }
        let start = out.len();
        self.write(message, &[], out)?;
        Ok(self.instances.set(slot, message, &PyBytes::new(message.py(), &out[start..]))?)
    }

    pub fn write<'py>(
        &self,
        message: &Bound<'py, PyAny>,
        overrides: &[(usize, Bound<'py, PyAny>)],
        out: &mut Vec<u8>,
    ) -> FastResult<()> {
        require(message.get_type().is(&self.instances.class))?;
        let start = out.len();
        write_head(out, cbor::LIST, self.fields.len() as u64 + 1);
        write_head(out, cbor::UNSIGNED, self.number);
        let required = self.fields.len() - self.appended.len();
        // The number of fields that must be encoded, and the offset at which they end. Later fields have their
        // defaults, and are cut off below.
        let (mut needed_count, mut needed_end) = (required, out.len());
        for (index, field) in self.fields.iter().enumerate() {
            let item = match overrides.iter().find(|(other, _)| *other == index) {
                Some((_, item)) => item.clone(),
                None => self.instances.get(&field.slot, message).ok_or(Abort::Fallback)?,
            };
            field.form.write(&item, out)?;
            if index < required || item.ne(&self.appended[index - required])? {
                needed_count = index + 1;
                needed_end = out.len();
            }
        }
        if needed_count < self.fields.len() {
            require(self.fields.len() < 23)?; // the list head must be a single byte to be patched in place
            out.truncate(needed_end);
            out[start] = cbor::LIST << 5 | (needed_count as u8 + 1);
        }
        Ok(())
    }
}

pub fn encode_value(item: &Bound<'_, PyAny>, out: &mut Vec<u8>, depth: isize) -> FastResult<()> {
    require(depth <= MAX_DEPTH as isize)?;
    if let Ok(text) = item.cast_exact::<PyString>() {
        write_text(out, text_of(text)?);
    } else if let Ok(number) = item.cast_exact::<PyInt>() {
        let (major, argument) = int_of(number)?;
        write_head(out, major, argument);
    } else if let Ok(map) = item.cast_exact::<PyDict>() {
        write_map(map, out, depth)?;
    } else if let Ok(number) = item.cast_exact::<PyFloat>() {
        cbor::write_float(out, number.value())?;
    } else if let Ok(items) = item.cast_exact::<PyList>() {
        write_head(out, cbor::LIST, items.len() as u64);
        for item in items {
            encode_value(&item, out, depth + 1)?;
        }
    } else if item.is_none() {
        out.push(cbor::NULL_BYTE);
    } else if let Ok(bytes) = item.cast_exact::<PyBytes>() {
        write_bytes(out, bytes.as_bytes());
    } else if let Ok(items) = item.cast_exact::<PyTuple>() {
        write_head(out, cbor::LIST, items.len() as u64);
        for item in items {
            encode_value(&item, out, depth + 1)?;
        }
    } else {
        write_bool(out, exact_type(item)?);
    }
    Ok(())
}

/// Writes the entries in the order of their encoded keys: the shorter first, then by their bytes.
fn write_map(map: &Bound<'_, PyDict>, out: &mut Vec<u8>, depth: isize) -> FastResult<()> {
    let entries: Vec<_> = map.iter().collect();
    let mut ordered = Vec::with_capacity(entries.len());
    for (key, item) in &entries {
        let key = text_of(exact_type(key)?)?;
        ordered.push(((key.len(), key), item));
    }
    if !ordered.is_sorted_by_key(|entry| entry.0) {
        ordered.sort_unstable_by_key(|entry| entry.0);
    }
    write_head(out, cbor::MAP, ordered.len() as u64);
    for ((_, key), item) in ordered {
        write_text(out, key);
        encode_value(item, out, depth + 1)?;
    }
    Ok(())
}

/// Returns the UTF-8 of a string. Falls back if it contains a lone surrogate, which cannot be encoded.
pub fn text_of<'a>(text: &'a Bound<'_, PyString>) -> FastResult<&'a str> {
    text.to_str().map_err(|_| Abort::Fallback)
}

/// Returns the CBOR major type and argument of an integer. Falls back if it does not fit into 64 bits.
fn int_of(number: &Bound<'_, PyInt>) -> FastResult<(u8, u64)> {
    match number.extract::<i64>() {
        Ok(small @ 0..) => Ok((cbor::UNSIGNED, small as u64)),
        Ok(negative) => Ok((cbor::NEGATIVE, !negative as u64)),
        Err(_) => Ok((cbor::UNSIGNED, number.extract().map_err(|_| Abort::Fallback)?)),
    }
}

#[inline]
pub fn write_text(out: &mut Vec<u8>, text: &str) {
    write_head(out, cbor::TEXT, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

pub fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_head(out, cbor::BYTES, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn write_bool(out: &mut Vec<u8>, flag: &Bound<'_, PyBool>) {
    write_head(out, cbor::SIMPLE, if flag.is_true() { cbor::TRUE } else { cbor::FALSE });
}
