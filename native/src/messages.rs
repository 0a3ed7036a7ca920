//! Decodes canonical CBOR into instances of Python's message dataclasses, using the schemas that Python declares.

use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyList, PyString, PyTuple, PyType};

use crate::cbor::{self, Abort, FastResult, Reader};
use crate::instances::Instances;
use crate::rules::Rules;
use crate::texts::{NewTexts, Texts};
use crate::writing::encode_with;

/// The maximum nesting depth of schemaless data. It must equal `codec_plans.MAX_DEPTH`.
pub const MAX_DEPTH: usize = 16;

/// The type of a message field, with its validation rules.
pub enum Form {
    Int(Rules),
    Text(Rules),
    Bytes(Rules),
    Bool,
    /// Schemaless data.
    Value,
    Optional(Box<Form>),
    List(Box<Form>, Rules),
    /// One of several messages, told apart by their schema numbers.
    Message(Vec<Arc<Schema>>),
}

/// A field of a message, with the slot descriptor that gets and sets it in an instance.
pub struct Field {
    pub slot: Py<PyAny>,
    pub form: Form,
}

/// The schema of one message class.
pub struct Schema {
    pub instances: Instances,
    pub number: u64,
    pub fields: Vec<Field>,
    /// The defaults of the trailing optional fields. Trailing fields that have their default are not encoded.
    pub appended: Vec<Py<PyAny>>,
    /// The slots in which an instance caches its encoding and the content id of that encoding, if the class has them.
    pub encoding: Option<Py<PyAny>>,
    content_id: Option<Py<PyAny>>,
}

/// Reads and writes messages of one class.
#[pyclass(frozen)]
pub struct MessageCodec(Arc<Schema>);

#[pymethods]
impl MessageCodec {
    /// Creates the codec of a class. `fields` are pairs of a slot descriptor and a form, as `agentworld_core.native`
    /// builds them. Raises ValueError for an unknown form or rule.
    #[new]
    fn new(
        class: Bound<'_, PyType>,
        number: u64,
        fields: Vec<(Bound<'_, PyAny>, Bound<'_, PyTuple>)>,
        appended: Vec<Py<PyAny>>,
        encoding: Option<Bound<'_, PyAny>>,
        content_id: Option<Bound<'_, PyAny>>,
    ) -> PyResult<Self> {
        let slots = fields.iter().map(|(slot, _)| slot).chain(&encoding).chain(&content_id);
        let instances = Instances::new(&class, slots)?;
        let is_tuple = |default: &Py<PyAny>| default.bind(class.py()).is_instance_of::<PyTuple>();
        if appended.len() > fields.len() || appended.iter().any(is_tuple) {
            return Err(PyValueError::new_err("not a message"));
        }
        let fields = fields.into_iter().map(|(slot, form)| Ok(Field { slot: slot.unbind(), form: parse_form(&form)? }));
        Ok(MessageCodec(Arc::new(Schema {
            instances,
            number,
            fields: fields.collect::<PyResult<_>>()?,
            appended,
            encoding: encoding.map(Bound::unbind),
            content_id: content_id.map(Bound::unbind),
        })))
    }

    /// Decodes a message from its canonical encoding. Returns None if the caller must fall back to Python.
    fn read<'py>(&self, data: &Bound<'py, PyBytes>) -> PyResult<Option<Bound<'py, PyAny>>> {
        decode_with(data.as_bytes(), |reader| self.0.read(data.py(), reader, Some(data)))
    }

    /// Encodes a message canonically. Returns None if the caller must fall back to Python.
    ///
    /// `instead` lists (field index, value) pairs that override the message's own fields.
    fn write<'py>(
        &self,
        message: &Bound<'py, PyAny>,
        instead: Vec<(usize, Bound<'py, PyAny>)>,
    ) -> PyResult<Option<Bound<'py, PyBytes>>> {
        encode_with(message.py(), |out| self.0.write(message, &instead, out))
    }
}

/// Decodes schemaless data, and returns it in a 1-tuple. Returns None if the caller must fall back to Python.
#[pyfunction]
pub fn read_value<'py>(data: &Bound<'py, PyBytes>) -> PyResult<Option<(Bound<'py, PyAny>,)>> {
    decode_with(data.as_bytes(), |reader| Ok((decode_value(data.py(), reader, 0)?,)))
}

/// Runs a decoder on `data`. Returns None if it falls back or leaves trailing bytes.
pub fn decode_with<'a, T>(data: &'a [u8], read: impl FnOnce(&mut Reader<'a>) -> FastResult<T>) -> PyResult<Option<T>> {
    let mut reader = Reader::new(data);
    match read(&mut reader) {
        Ok(decoded) => Ok(reader.is_at_end().then_some(decoded)),
        Err(Abort::Fallback) => Ok(None),
        Err(Abort::Raised(error)) => Err(error),
    }
}

fn parse_form(form: &Bound<'_, PyTuple>) -> PyResult<Form> {
    let unknown = || PyValueError::new_err(format!("no form known here: {form}"));
    let name: String = form.get_item(0)?.extract()?;
    let rules = |index| Rules::from_names(&form.get_item(index)?.extract::<Vec<String>>()?).ok_or_else(unknown);
    let inner = || PyResult::Ok(Box::new(parse_form(form.get_item(1)?.cast()?)?));
    Ok(match name.as_str() {
        "int" => Form::Int(rules(1)?),
        "str" => Form::Text(rules(1)?),
        "bytes" => Form::Bytes(rules(1)?),
        "bool" => Form::Bool,
        "value" => Form::Value,
        "optional" => Form::Optional(inner()?),
        "list" => Form::List(inner()?, rules(2)?),
        "message" => {
            let codecs: Vec<PyRef<'_, MessageCodec>> = form.get_item(1)?.extract()?;
            Form::Message(codecs.iter().map(|codec| codec.0.clone()).collect())
        }
        _ => return Err(unknown()),
    })
}

impl Form {
    fn read<'py>(&self, py: Python<'py>, reader: &mut Reader<'_>) -> FastResult<Bound<'py, PyAny>> {
        match self {
            Form::Text(rules) => {
                let text = reader.text()?;
                if rules.allow_text(text) {
                    Ok(PyString::new(py, text).into_any())
                } else {
                    Err(Abort::Fallback)
                }
            }
            Form::Bytes(rules) => {
                let bytes = reader.bytes()?;
                if rules.allow_bytes(bytes) {
                    Ok(PyBytes::new(py, bytes).into_any())
                } else {
                    Err(Abort::Fallback)
                }
            }
            Form::Int(rules) => match reader.head()? {
                (cbor::UNSIGNED, number) if rules.allow_unsigned(number) => Ok(int(py, number)),
                (cbor::NEGATIVE, number) if rules.allow_negative() => negative(py, number),
                _ => Err(Abort::Fallback),
            },
            Form::Bool => match reader.argument(cbor::SIMPLE)? {
                cbor::FALSE => Ok(bool(py, false)),
                cbor::TRUE => Ok(bool(py, true)),
                _ => Err(Abort::Fallback),
            },
            Form::Value => decode_value(py, reader, 0),
            Form::Optional(inner) => {
                if reader.peek() == Some(cbor::NULL_BYTE) {
                    reader.offset += 1;
                    return Ok(py.None().into_bound(py));
                }
                inner.read(py, reader)
            }
            Form::List(inner, rules) => {
                let count = reader.argument(cbor::LIST)?;
                let count = reader.open(count)?;
                if !rules.allow_items(count) {
                    return Err(Abort::Fallback);
                }
                let items = (0..count).map(|_| inner.read(py, reader)).collect::<FastResult<Vec<_>>>()?;
                reader.close();
                Ok(PyTuple::new(py, items)?.into_any())
            }
            Form::Message(schemas) => match schemas.as_slice() {
                [schema] => schema.read(py, reader, None),
                _ => {
                    let start = reader.offset;
                    reader.argument(cbor::LIST)?;
                    let number = reader.argument(cbor::UNSIGNED)?;
                    reader.offset = start;
                    let schema = schemas.iter().find(|schema| schema.number == number).ok_or(Abort::Fallback)?;
                    schema.read(py, reader, None)
                }
            },
        }
    }
}

impl Schema {
    /// Decodes one message. `source` is its encoding as a Python object, if there is one, which saves a copy.
    fn read<'py>(
        &self,
        py: Python<'py>,
        reader: &mut Reader<'_>,
        source: Option<&Bound<'py, PyBytes>>,
    ) -> FastResult<Bound<'py, PyAny>> {
        let start = reader.offset;
        let count = reader.argument(cbor::LIST)?;
        let count = reader.open(count)?;
        let required = self.fields.len() - self.appended.len();
        if count < 1 + required || count > 1 + self.fields.len() || reader.argument(cbor::UNSIGNED)? != self.number {
            return Err(Abort::Fallback);
        }
        let present = count - 1;
        let message = self.instances.allocate(py)?;
        for (index, field) in self.fields.iter().enumerate() {
            if index >= present {
                self.instances.set(&field.slot, &message, self.appended[index - required].bind(py))?;
                continue;
            }
            let item = field.form.read(py, reader)?;
            // The canonical encoding omits a trailing field that has its default value.
            if index + 1 == present && index >= required && item.eq(&self.appended[index - required])? {
                return Err(Abort::Fallback);
            }
            self.instances.set(&field.slot, &message, &item)?;
        }
        reader.close();
        if let Some(slot) = &self.encoding {
            let encoding = reader.since(start);
            let bytes = source.cloned().unwrap_or_else(|| PyBytes::new(py, encoding));
            self.instances.set(slot, &message, &bytes)?;
            if let Some(slot) = &self.content_id {
                self.instances.set(slot, &message, &PyString::new(py, &blake3::hash(encoding).to_hex()))?;
            }
        }
        Ok(message)
    }
}

pub fn decode_value<'py>(py: Python<'py>, reader: &mut Reader<'_>, depth: usize) -> FastResult<Bound<'py, PyAny>> {
    decode_with_texts(py, reader, depth, &mut NewTexts)
}

pub fn decode_with_texts<'py>(
    py: Python<'py>,
    reader: &mut Reader<'_>,
    depth: usize,
    texts: &mut impl Texts,
) -> FastResult<Bound<'py, PyAny>> {
    if depth > MAX_DEPTH {
        return Err(Abort::Fallback);
    }
    if reader.peek() == Some(cbor::FLOAT_BYTE) {
        return Ok(PyFloat::new(py, reader.float()?).into_any());
    }
    let (major, argument) = reader.head()?;
    match major {
        cbor::UNSIGNED => Ok(int(py, argument)),
        cbor::NEGATIVE => negative(py, argument),
        cbor::BYTES => Ok(PyBytes::new(py, reader.content(argument)?).into_any()),
        cbor::TEXT => Ok(texts.text(py, reader.content(argument)?, false)?.into_any()),
        cbor::LIST => {
            let count = reader.open(argument)?;
            let mut items = Vec::with_capacity(count.min(64)); // the count is only a claim so far
            for _ in 0..count {
                items.push(decode_with_texts(py, reader, depth + 1, texts)?);
            }
            reader.close();
            Ok(PyList::new(py, items)?.into_any())
        }
        cbor::MAP => {
            let count = reader.open(argument)?;
            let map = PyDict::new(py);
            let mut previous: &[u8] = &[];
            for index in 0..count {
                let length = reader.argument(cbor::TEXT)?;
                let key = reader.content(length)?;
                if index > 0 && (key.len(), key) <= (previous.len(), previous) {
                    return Err(Abort::Fallback); // the keys are not in canonical order, or one is duplicated
                }
                map.set_item(texts.text(py, key, true)?, decode_with_texts(py, reader, depth + 1, texts)?)?;
                previous = key;
            }
            reader.close();
            Ok(map.into_any())
        }
        cbor::SIMPLE => match argument {
            cbor::FALSE => Ok(bool(py, false)),
            cbor::TRUE => Ok(bool(py, true)),
            cbor::NULL => Ok(py.None().into_bound(py)),
            _ => Err(Abort::Fallback),
        },
        _ => Err(Abort::Fallback),
    }
}

fn int(py: Python<'_>, number: u64) -> Bound<'_, PyAny> {
    match number.into_pyobject(py) {
        Ok(object) => object.into_any(),
        Err(never) => match never {},
    }
}

/// Returns the negative integer `-1 - argument`. Falls back if it does not fit into 64 bits.
fn negative(py: Python<'_>, argument: u64) -> FastResult<Bound<'_, PyAny>> {
    let number = i64::try_from(argument).map_err(|_| Abort::Fallback)?;
    match (-1 - number).into_pyobject(py) {
        Ok(object) => Ok(object.into_any()),
        Err(never) => match never {},
    }
}

fn bool(py: Python<'_>, value: bool) -> Bound<'_, PyAny> {
    PyBool::new(py, value).to_owned().into_any()
}
