//! A state tree with uncommitted changes on top of it, from which modules read without entering Python.
//!
//! Editing the tree after each action would copy a leaf and its path for every changed key.

use std::collections::BTreeMap;
use std::ops::{Bound as Limit, ControlFlow};
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple};

use crate::edit::{edit, Change};
use crate::nodes::TreeNode;
use crate::records::RecordCodec;
use crate::tree::{Entry, KeyRange, Tree};

/// A walk that has stepped over more deleted keys moves the changes of its range into the tree. No fuel pays for those
/// steps, so later walks must not repeat them.
const MAX_SKIPPED_DELETIONS: usize = 16;

type Bytes = Arc<[u8]>;

#[pyclass]
#[derive(Clone)]
pub struct Overlay {
    tree: Tree,
    /// None for a deleted key.
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

#[pymethods]
impl Overlay {
    #[new]
    fn new(root: &TreeNode) -> Self {
        Overlay { tree: Some(root.0.clone()), changes: BTreeMap::new() }
    }

    /// Takes over the current values of some records of a `StateDraft`, which `ids` lists as (class, name, second).
    ///
    /// `changed` has the draft's changed records by id. `codecs` has the codec, or None, of each class that belongs
    /// into the overlay. For a record that is not handled here, `fallback(id)` returns the key and the encoding.
    fn update(
        &mut self,
        ids: &Bound<'_, PyList>,
        changed: &Bound<'_, PyDict>,
        codecs: &Bound<'_, PyDict>,
        fallback: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        for id in ids {
            let id = id.cast::<PyTuple>()?;
            let Some(codec) = codecs.get_item(id.get_borrowed_item(0)?)? else { continue };
            let entry = match (codec.cast_exact::<RecordCodec>(), changed.get_item(id)?) {
                (Ok(codec), Some(record)) => codec.get().entry(id, &record)?,
                _ => None,
            };
            let (key, value) = entry.map_or_else(|| fallback.call1((id,))?.extract(), Ok)?;
            self.set(&key, value.as_deref());
        }
        Ok(())
    }
}

impl Overlay {
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.changes.get(key).map_or_else(|| self.tree.as_ref()?.get(key), Option::as_deref)
    }

    /// Sets or deletes a key. The key and the value must be within the limits of the tree.
    pub fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.changes.insert(key.into(), value.map(Bytes::from));
    }

    /// Returns a copy for private changes. It has at most `max_changes` outside its tree, which bounds the cost.
    pub fn fork(&mut self, max_changes: usize) -> Self {
        if self.changes.len() > max_changes {
            self.move_into_tree((Limit::Unbounded, Limit::Unbounded));
        }
        self.clone()
    }

    /// Calls `visit` with each entry of a range until it breaks.
    pub fn walk(&mut self, range: &KeyRange, visit: &mut dyn FnMut(Entry) -> ControlFlow<()>) -> ControlFlow<()> {
        if range.start >= range.end {
            return ControlFlow::Continue(());
        }
        let (limits, mut skipped) = ((Limit::Included(range.start), Limit::Excluded(range.end)), 0);
        let mut changes = self.changes.range::<[u8], _>(limits);
        let mut next_change = || if range.reverse { changes.next_back() } else { changes.next() };
        let mut upcoming = next_change();
        // Visits the changes up to an entry of the tree, and then that entry unless a change has replaced it.
        let mut advance = |mut entry: Option<Entry>| {
            let limit = entry.map(|(key, _)| key);
            let is_due = |key: &[u8]| limit.is_none_or(|limit| if range.reverse { key >= limit } else { key <= limit });
            while let Some((key, value)) = upcoming.filter(|(key, _)| is_due(key)) {
                (upcoming, entry) = (next_change(), entry.filter(|entry| *entry.0 != **key));
                match value {
                    Some(value) => visit((key, value))?,
                    None => skipped += 1,
                }
            }
            entry.map_or(ControlFlow::Continue(()), &mut *visit)
        };
        let end = self.tree.iter().try_for_each(|root| root.walk(range, &mut |entry| advance(Some(entry))));
        let end = if end.is_break() { end } else { advance(None) };
        if skipped > MAX_SKIPPED_DELETIONS {
            self.move_into_tree(limits);
        }
        end
    }

    fn move_into_tree(&mut self, limits: (Limit<&[u8]>, Limit<&[u8]>)) {
        let moved: Vec<_> =
            self.changes.range::<[u8], _>(limits).map(|(key, value)| (key.clone(), value.clone())).collect();
        let changes: Vec<Change> = moved.iter().map(|(key, value)| (&**key, value.as_deref())).collect();
        self.tree = edit(self.tree.as_ref(), &changes);
        for (key, _) in changes {
            self.changes.remove(key);
        }
    }
}
