//! Serves modules' state reads and scans from an overlay, with the same results as `StateReader` in Python.

use std::ops::ControlFlow;

use pyo3::prelude::*;

use crate::cbor::{self, write_head, Abort, FastResult};
use crate::overlay::Overlay;
use crate::tree::{Entry, KeyRange};
use crate::writing::write_bytes;

/// The overhead in bytes that a page counts for its list head and end marker, and for the two heads of each entry.
const LIST_BYTES: usize = 4;
const ENTRY_BYTES: usize = 9;

/// Returns the first segment of a key and the number of names after it, or None if modules may not read this kind.
fn readable_kind(key: &[u8]) -> Option<(&[u8], usize)> {
    match key.split(|byte| *byte == b'/').next()? {
        kind @ (b"agent" | b"object") => Some((kind, 1)),
        kind @ (b"row" | b"rows" | b"resource" | b"near") => Some((kind, 2)),
        _ => None,
    }
}

/// Returns the value of a key, or None if it does not exist or modules may not read it.
pub fn read<'a>(world: &'a Overlay, key: &[u8]) -> Option<&'a [u8]> {
    let (_, name_count) = readable_kind(key)?;
    let parts = std::str::from_utf8(key).ok()?.splitn(3, '/').count();
    if parts == 1 + name_count {
        world.get(key)
    } else {
        None
    }
}

/// Returns the result page of a scan and its number of entries, or None if a key is not UTF-8.
///
/// The scan runs in descending order if `start > end`. It never leaves the kind of key of its lower bound.
pub fn scan(world: &mut Overlay, start: &[u8], end: &[u8], capacity: u32) -> Option<(Vec<u8>, u64)> {
    let (reverse, start, end) = (start > end, start.min(end), start.max(end));
    let Some((kind, _)) = readable_kind(start) else { return Some((vec![cbor::LIST << 5], 0)) };
    let end_of_kind = [kind, b"0"].concat(); // "0" is the character after "/"
    page_of(|visit| world.walk(&KeyRange { start, end: end.min(&end_of_kind), reverse }, visit), capacity as usize)
}

/// Encodes as many entries of a walk as fit into `capacity` bytes, and returns the page and its number of entries.
///
/// A page is a CBOR list of alternating keys and values, which ends with `true` if the range has further entries. The
/// first entry is included whatever its size. Returns None if a key is not UTF-8.
pub fn page_of(
    walk: impl FnOnce(&mut dyn FnMut(Entry) -> ControlFlow<()>) -> ControlFlow<()>,
    capacity: usize,
) -> Option<(Vec<u8>, u64)> {
    let (mut items, mut size, mut count, mut is_text) = (Vec::with_capacity(1024), LIST_BYTES, 0, true);
    let end = walk(&mut |(key, value)| {
        size += key.len() + value.len() + ENTRY_BYTES;
        if size > capacity && count > 0 {
            return ControlFlow::Break(());
        }
        count += 1;
        is_text &= std::str::from_utf8(key).is_ok();
        write_head(&mut items, cbor::TEXT, key.len() as u64);
        items.extend_from_slice(key);
        write_bytes(&mut items, value);
        ControlFlow::Continue(())
    });
    let mut page = Vec::with_capacity(items.len() + 10);
    write_head(&mut page, cbor::LIST, 2 * count + u64::from(end.is_break()));
    page.extend_from_slice(&items);
    if end.is_break() {
        write_head(&mut page, cbor::SIMPLE, cbor::TRUE);
    }
    is_text.then_some((page, count))
}

/// The arguments and the result page of a recorded scan.
pub struct Scan {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
    pub room: u32,
    pub page: Vec<u8>,
}

/// The reads and scans of one speculative call, with their results.
#[pyclass(frozen)]
pub struct ReadSet {
    reads: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    scans: Vec<Scan>,
    /// The bytes of keys and results that may still be recorded.
    pub bytes_left: usize,
}

impl ReadSet {
    pub fn new(max_bytes: usize) -> Self {
        ReadSet { reads: Vec::new(), scans: Vec::new(), bytes_left: max_bytes }
    }

    pub fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.scans.is_empty()
    }

    pub fn add_read(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) -> FastResult<()> {
        self.reserve(key.len() + value.as_ref().map_or(0, Vec::len)).map(|()| self.reads.push((key, value)))
    }

    pub fn add_scan(&mut self, scan: Scan) -> FastResult<()> {
        self.reserve(scan.start.len() + scan.end.len() + scan.page.len()).map(|()| self.scans.push(scan))
    }

    fn reserve(&mut self, bytes: usize) -> FastResult<()> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(Abort::Fallback)?;
        Ok(())
    }
}

#[pymethods]
impl ReadSet {
    /// Returns whether every recorded read and scan has the same result in this state.
    fn matches(&self, world: &mut Overlay) -> bool {
        self.reads.iter().all(|(key, value)| read(world, key) == value.as_deref())
            && self
                .scans
                .iter()
                .all(|old| scan(world, &old.start, &old.end, old.room).is_some_and(|new| new.0 == old.page))
    }
}
