//! Reads the typed records of `agentworld_core.world.state` from a state tree, and encodes changed ones.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyString, PyTuple, PyType};

use crate::cbor::{self, write_head, Abort, FastResult, Reader};
use crate::instances::Instances;
use crate::messages::{decode_value, decode_with};
use crate::nodes::TreeNode;
use crate::writing::{encode_value, exact_type, require, write_text};

/// The encoding of one field of a record.
enum Form {
    /// A value of exactly this type, or of any type.
    Value(Option<Py<PyType>>),
    /// Only this object is handled here. Its encoding is given; without one, the field is left out of the map.
    Constant(Py<PyAny>, Option<Vec<u8>>),
}

struct Field {
    name: String,
    slot: Py<PyAny>,
    form: Form,
}

impl Field {
    fn is_encoded(&self) -> bool {
        !matches!(self.form, Form::Constant(_, None))
    }
}

/// Reads and encodes the records of one class.
#[pyclass(frozen)]
pub struct RecordCodec {
    instances: Instances,
    /// The text of a key around its placeholders.
    key_parts: Vec<String>,
    /// In the order of the canonical encoding.
    fields: Vec<Field>,
    encoded_count: u64,
    /// Whether the record is stored as the value of its only field, instead of a map.
    is_bare: bool,
    /// Whether the only field has the bytes that are stored.
    is_encoded: bool,
}

type EncodedEntry = (Vec<u8>, Option<Vec<u8>>);

type Constant = (Py<PyAny>, Option<Vec<u8>>);

type FieldDescription<'py> = (String, Bound<'py, PyAny>, Option<Py<PyType>>, Option<Constant>);

#[pymethods]
impl RecordCodec {
    /// Each field has its encoded name, its slot descriptor, its type or None, and its constant or None.
    #[new]
    fn new(
        class: Bound<'_, PyType>,
        key_parts: Vec<String>,
        fields: Vec<FieldDescription<'_>>,
        is_bare: bool,
        is_encoded: bool,
    ) -> PyResult<Self> {
        if !(1..=3).contains(&key_parts.len()) || ((is_bare || is_encoded) && fields.len() != 1) {
            return Err(PyValueError::new_err("not a record"));
        }
        let instances = Instances::new(&class, fields.iter().map(|field| &field.1))?;
        let mut fields: Vec<_> = fields
            .into_iter()
            .map(|(name, slot, kind, constant)| {
                let form = constant.map_or(Form::Value(kind), |(value, encoding)| Form::Constant(value, encoding));
                Field { name, slot: slot.unbind(), form }
            })
            .collect();
        fields.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
        let encoded_count = fields.iter().filter(|field| field.is_encoded()).count() as u64;
        Ok(Self { instances, key_parts, fields, encoded_count, is_bare, is_encoded })
    }

    /// Returns the record with these names, None if the tree has none, or False if the caller must fall back to Python.
    fn read<'py>(
        &self,
        root: &TreeNode,
        name: &Bound<'py, PyAny>,
        second: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = name.py();
        let fallback = || PyBool::new(py, false).to_owned().into_any();
        let Ok(key) = self.key(name, second) else { return Ok(fallback()) };
        let Some(data) = root.0.get(&key) else { return Ok(py.None().into_bound(py)) };
        if self.is_encoded {
            let record = self.instances.allocate(py)?;
            self.instances.set(&self.fields[0].slot, &record, &PyBytes::new(py, data))?;
            return Ok(record);
        }
        Ok(decode_with(data, |reader| self.decode(py, reader))?.unwrap_or_else(fallback))
    }
}

impl RecordCodec {
    fn key(&self, name: &Bound<'_, PyAny>, second: &Bound<'_, PyAny>) -> FastResult<Vec<u8>> {
        let mut key = Vec::with_capacity(128);
        key.extend_from_slice(self.key_parts[0].as_bytes());
        for (item, part) in [name, second].into_iter().zip(&self.key_parts[1..]) {
            let text = exact_type::<PyString>(item)?.to_str().map_err(|_| Abort::Fallback)?;
            key.extend_from_slice(text.as_bytes());
            key.extend_from_slice(part.as_bytes());
        }
        Ok(key)
    }

    fn decode<'py>(&self, py: Python<'py>, reader: &mut Reader<'_>) -> FastResult<Bound<'py, PyAny>> {
        if !self.is_bare {
            require(reader.argument(cbor::MAP)? == self.encoded_count)?;
        }
        let record = self.instances.allocate(py)?;
        for field in &self.fields {
            if !self.is_bare && field.is_encoded() {
                require(reader.text()? == field.name)?;
            }
            let item = match &field.form {
                Form::Value(kind) => {
                    let item = decode_value(py, reader, usize::from(!self.is_bare))?;
                    require(kind.as_ref().is_none_or(|kind| item.get_type().is(kind)))?;
                    item
                }
                Form::Constant(value, encoding) => {
                    if let Some(encoding) = encoding {
                        require(reader.content(encoding.len() as u64)? == encoding.as_slice())?;
                    }
                    value.bind(py).clone()
                }
            };
            self.instances.set(&field.slot, &record, &item)?;
        }
        Ok(record)
    }

    fn encode(&self, record: &Bound<'_, PyAny>, out: &mut Vec<u8>) -> FastResult<()> {
        require(record.get_type().is(&self.instances.class))?;
        if self.is_encoded {
            let data = self.instances.get(&self.fields[0].slot, record).ok_or(Abort::Fallback)?;
            out.extend_from_slice(exact_type::<PyBytes>(&data)?.as_bytes());
            return Ok(());
        }
        if !self.is_bare {
            write_head(out, cbor::MAP, self.encoded_count);
        }
        for field in &self.fields {
            if !self.is_bare && field.is_encoded() {
                write_text(out, &field.name);
            }
            let item = self.instances.get(&field.slot, record).ok_or(Abort::Fallback)?;
            match &field.form {
                Form::Value(_) => encode_value(&item, out, isize::from(!self.is_bare))?,
                Form::Constant(value, encoding) => {
                    require(item.is(value))?;
                    out.extend_from_slice(encoding.as_deref().unwrap_or_default());
                }
            }
        }
        Ok(())
    }

    /// Returns the key of a record, and its encoding unless it is None. Returns None if Python must do this.
    pub fn entry(&self, id: &Bound<'_, PyTuple>, record: &Bound<'_, PyAny>) -> PyResult<Option<EncodedEntry>> {
        let Ok(key) = self.key(&id.get_item(1)?, &id.get_item(2)?) else { return Ok(None) };
        if record.is_none() {
            return Ok(Some((key, None)));
        }
        let mut data = Vec::with_capacity(128);
        match self.encode(record, &mut data) {
            Ok(()) => Ok(Some((key, Some(data)))),
            Err(Abort::Fallback) => Ok(None),
            Err(Abort::Raised(error)) => Err(error),
        }
    }
}

/// Converts changed records, given by (class, name, second), to their encodings by state key. None stays None.
///
/// `codecs` maps a class to its codec or None. `fallback` is called in Python for each record that is not handled here,
/// with its id and its value, and returns its key and its encoding.
#[pyfunction]
pub fn encode_records<'py>(
    changed: &Bound<'py, PyDict>,
    codecs: &Bound<'py, PyAny>,
    fallback: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyDict>> {
    let entries = PyDict::new(changed.py());
    for (id, record) in changed {
        let id = id.cast::<PyTuple>()?;
        let codec = codecs.get_item(id.get_item(0)?)?;
        let entry = codec.cast_exact::<RecordCodec>().map_or(Ok(None), |codec| codec.get().entry(id, &record))?;
        if let Some((key, data)) = entry {
            entries.set_item(key, data)?;
        } else {
            let (key, data): (Bound<'py, PyAny>, Bound<'py, PyAny>) = fallback.call1((id, record))?.extract()?;
            entries.set_item(key, data)?;
        }
    }
    Ok(entries)
}
