//! Python bindings for the state tree.

use std::sync::{Arc, PoisonError};

use pyo3::exceptions::{PyAttributeError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyDict, PyTuple};

use crate::edit::{build, edit, is_same, Change};
use crate::reading::page_of;
use crate::tree::{Body, Entry, Inner, KeyRange, Leaf, Node, MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// A tree node with the attributes of `Leaf` or `Inner` in `agentworld_core.world.tree`, depending on `is_leaf`.
#[pyclass(frozen)]
pub struct TreeNode(pub Arc<Node>);

impl TreeNode {
    fn leaf(&self) -> PyResult<&Leaf> {
        match &self.0.body {
            Body::Leaf(leaf) => Ok(leaf),
            Body::Inner(_) => Err(PyAttributeError::new_err("only a leaf has this attribute")),
        }
    }

    fn inner(&self) -> PyResult<&Inner> {
        match &self.0.body {
            Body::Inner(inner) => Ok(inner),
            Body::Leaf(_) => Err(PyAttributeError::new_err("only an inner node has this attribute")),
        }
    }
}

#[pymethods]
impl TreeNode {
    #[getter]
    fn is_leaf(&self) -> bool {
        matches!(self.0.body, Body::Leaf(_))
    }

    #[getter]
    fn weight(&self) -> usize {
        self.0.weight
    }

    #[getter]
    fn count(&self) -> usize {
        self.0.count
    }

    #[getter]
    fn first(&self) -> &[u8] {
        self.0.first()
    }

    #[getter]
    fn digest(&self) -> &[u8] {
        self.0.digest()
    }

    #[getter]
    fn chunk(&self) -> Option<(String, u64)> {
        self.0.chunk.lock().unwrap_or_else(PoisonError::into_inner).as_deref().cloned()
    }

    #[setter]
    fn set_chunk(&self, chunk: Option<(String, u64)>) {
        *self.0.chunk.lock().unwrap_or_else(PoisonError::into_inner) = chunk.map(Box::new);
    }

    #[getter]
    fn keys<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        PyTuple::new(py, self.leaf()?.entries().map(|(key, _)| key))
    }

    #[getter]
    fn values<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        PyTuple::new(py, self.leaf()?.entries().map(|(_, value)| value))
    }

    #[getter]
    fn depth(&self) -> PyResult<usize> {
        Ok(self.inner()?.depth)
    }

    #[getter]
    fn children<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let children = PyDict::new(py);
        for (slot, child) in self.inner()?.occupied() {
            children.set_item(slot, TreeNode(child.clone()))?;
        }
        Ok(children)
    }

    fn encoding(&self) -> Vec<u8> {
        self.0.encoding()
    }

    fn entries_between(&self, start: &[u8], end: Option<&[u8]>) -> PyResult<Vec<Entry<'_>>> {
        let leaf = self.leaf()?;
        let indexes = leaf.position(start)..end.map_or(leaf.len(), |end| leaf.position(end));
        Ok(indexes.map(|index| leaf.entry(index)).collect())
    }

    fn children_between(&self, start: &[u8], end: Option<&[u8]>) -> PyResult<Vec<TreeNode>> {
        let inner = self.inner()?;
        Ok(inner.slots_between(start, end).filter_map(|slot| inner.children[slot].clone()).map(TreeNode).collect())
    }

    /// Returns the value of a key below this node, or None.
    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.0.get(key)
    }

    /// Returns the encoded result page of a module's scan and its number of entries, or None if a key is not UTF-8.
    fn page(&self, start: &[u8], end: &[u8], reverse: bool, room: usize) -> Option<(Vec<u8>, u64)> {
        page_of(|mut visit| self.0.walk(&KeyRange { start, end, reverse }, &mut visit), room)
    }
}

/// Builds a tree from sorted, distinct entries and computes its digests. Returns None if there are no entries.
///
/// A whole state takes long enough to stall other threads, so this releases the GIL.
#[pyfunction]
pub fn build_tree(py: Python<'_>, entries: Vec<(PyBackedBytes, PyBackedBytes)>) -> PyResult<Option<TreeNode>> {
    let entries: Vec<Entry> = entries.iter().map(|(key, value)| (&**key, &**value)).collect();
    let is_within_limits = |(key, value): &Entry| key.len() <= MAX_KEY_BYTES && value.len() <= MAX_VALUE_BYTES;
    if !entries.iter().all(is_within_limits) || !entries.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(PyValueError::new_err("the entries must be in ascending order and within the limits of the tree"));
    }
    Ok(py.detach(|| build(&entries).inspect(|root| _ = root.digest())).map(TreeNode))
}

/// Applies changes to a tree, and returns whether they modified it and the new root.
///
/// Returns None if a key or a value is invalid, so that Python raises the error.
#[pyfunction]
pub fn edit_tree(root: Option<&TreeNode>, changes: &Bound<'_, PyDict>) -> Option<(bool, Option<TreeNode>)> {
    let items: Vec<_> = changes.iter().collect();
    let mut sorted = items.iter().map(|(key, value)| valid_change(key, value)).collect::<Option<Vec<_>>>()?;
    sorted.sort_unstable_by_key(|change| change.0);
    let before = root.map(|root| &root.0);
    let after = edit(before, &sorted);
    Some((!is_same(before, after.as_ref()), after.map(TreeNode)))
}

fn valid_change<'a>(key: &'a Bound<'_, PyAny>, value: &'a Bound<'_, PyAny>) -> Option<Change<'a>> {
    let key = key.cast_exact::<PyBytes>().ok()?.as_bytes();
    let value = if value.is_none() { None } else { Some(value.cast_exact::<PyBytes>().ok()?.as_bytes()) };
    let is_valid = (1..=MAX_KEY_BYTES).contains(&key.len()) && value.is_none_or(|value| value.len() <= MAX_VALUE_BYTES);
    is_valid.then_some((key, value))
}
