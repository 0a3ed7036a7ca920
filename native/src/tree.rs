//! The state tree: the Merkle search tree of `agentworld_core.world.tree`, with the same nodes and digests.
//!
//! Nodes are immutable and hold no Python objects. Versions of a tree therefore share them, a thread can read them
//! without the GIL, and the garbage collector does not visit them.

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Mutex, OnceLock};

use crate::cbor::{self, write_head};
use crate::writing::write_bytes;

// As in `agentworld_core.world.tree`.
pub const MAX_KEY_BYTES: usize = 112;
pub const MAX_VALUE_BYTES: usize = 64 * 1024;
pub const LEAF_LIMIT: usize = 4096;
const ENTRY_OVERHEAD: usize = 8;
pub const SLOTS: usize = 17;
const LEAF_SCHEMA: u64 = 40;
const INNER_SCHEMA: u64 = 41;

/// A key and its value.
pub type Entry<'a> = (&'a [u8], &'a [u8]);
/// The root of a tree or subtree, which is None if it has no entries.
pub type Tree = Option<Arc<Node>>;

pub struct Node {
    pub weight: usize,
    pub count: usize,
    pub body: Body,
    /// The content id and size of the snapshot chunk that holds exactly the entries of this node, if known.
    pub chunk: Mutex<Option<Box<(String, u64)>>>,
    digest: OnceLock<[u8; 32]>,
}

pub enum Body {
    Leaf(Leaf),
    Inner(Inner),
}

/// Sorted entries, at least one. `data` holds each key followed by its value, and `offsets` their boundaries.
pub struct Leaf {
    data: Box<[u8]>,
    offsets: Box<[u32]>,
}

/// A node with at least two children. All its keys share the first `depth` half-bytes, and the next selects the child.
pub struct Inner {
    pub depth: usize,
    first: Box<[u8]>,
    pub children: Box<[Tree; SLOTS]>,
}

/// The keys from `start` up to `end`, which is excluded, and the direction in which they are visited.
pub struct KeyRange<'a> {
    pub start: &'a [u8],
    pub end: &'a [u8],
    pub reverse: bool,
}

/// Returns the weight of entries: their approximate size in bytes, which decides whether they fit into one leaf.
pub fn weight_of(entries: &[Entry]) -> usize {
    entries.iter().map(|(key, value)| key.len() + value.len() + ENTRY_OVERHEAD).sum()
}

/// Returns the slot of a key at a depth: 0 if the key has no half-byte there, otherwise 1 + that half-byte.
pub fn slot_of(key: &[u8], depth: usize) -> usize {
    key.get(depth / 2).map_or(0, |byte| 1 + usize::from(if depth % 2 == 1 { byte & 15 } else { byte >> 4 }))
}

/// Returns the number of leading half-bytes that two keys share.
pub fn common_depth(a: &[u8], b: &[u8]) -> usize {
    match a.iter().zip(b).position(|(left, right)| left != right) {
        Some(index) => 2 * index + usize::from(a[index] ^ b[index] < 16),
        None => 2 * a.len().min(b.len()),
    }
}

impl Leaf {
    pub fn len(&self) -> usize {
        self.offsets.len() / 2
    }

    pub fn entry(&self, index: usize) -> Entry<'_> {
        let part = |index: usize| &self.data[self.offsets[index] as usize..self.offsets[index + 1] as usize];
        (part(2 * index), part(2 * index + 1))
    }

    pub fn entries(&self) -> impl ExactSizeIterator<Item = Entry<'_>> {
        (0..self.len()).map(|index| self.entry(index))
    }

    /// Returns the index of the first key that is not below this one.
    pub fn position(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = (low + high) / 2;
            if self.entry(middle).0 < key {
                low = middle + 1
            } else {
                high = middle
            }
        }
        low
    }
}

impl Inner {
    /// Returns whether a key has the common prefix of this node.
    pub fn covers(&self, key: &[u8]) -> bool {
        common_depth(&self.first, key) >= self.depth
    }

    /// Returns the slots that may hold keys from `start` up to `end`.
    pub fn slots_between(&self, start: &[u8], end: Option<&[u8]>) -> Range<usize> {
        // A bound without the common prefix lies before or after all keys of the node.
        let outside = |bound: &[u8]| if *bound < *self.first { 0 } else { SLOTS };
        let first = if self.covers(start) { slot_of(start, self.depth) } else { outside(start) };
        first..end.map_or(SLOTS, |end| if self.covers(end) { slot_of(end, self.depth) + 1 } else { outside(end) })
    }

    /// Returns the slot and the node of each child, in order.
    pub fn occupied(&self) -> impl Iterator<Item = (usize, &Arc<Node>)> {
        self.children.iter().enumerate().filter_map(|(slot, child)| Some((slot, child.as_ref()?)))
    }
}

impl Node {
    fn new(weight: usize, count: usize, body: Body) -> Arc<Node> {
        Arc::new(Node { weight, count, body, chunk: Mutex::new(None), digest: OnceLock::new() })
    }

    /// Creates a leaf. The entries must be sorted, and `weight` must be their weight.
    pub fn leaf(entries: &[Entry], weight: usize) -> Arc<Node> {
        let mut data = Vec::with_capacity(weight - ENTRY_OVERHEAD * entries.len());
        let mut offsets = Vec::with_capacity(2 * entries.len() + 1);
        offsets.push(0);
        for part in entries.iter().flat_map(|(key, value)| [key, value]) {
            data.extend_from_slice(part);
            offsets.push(data.len() as u32);
        }
        Node::new(weight, entries.len(), Body::Leaf(Leaf { data: data.into(), offsets: offsets.into() }))
    }

    /// Creates an inner node. There must be at least two children, each in the slot of its keys at `depth`.
    pub fn inner(depth: usize, children: Box<[Tree; SLOTS]>) -> Arc<Node> {
        let nodes = || children.iter().flatten();
        let (weight, count) = (nodes().map(|node| node.weight).sum(), nodes().map(|node| node.count).sum());
        let first = nodes().next().map(|node| node.first().into()).unwrap_or_default();
        Node::new(weight, count, Body::Inner(Inner { depth, first, children }))
    }

    /// Returns the lowest key.
    pub fn first(&self) -> &[u8] {
        match &self.body {
            Body::Leaf(leaf) => leaf.entry(0).0,
            Body::Inner(inner) => &inner.first,
        }
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        // The prefixes on the way need no check, because the leaf compares the whole key.
        let mut node = self;
        loop {
            match &node.body {
                Body::Inner(inner) => node = inner.children[slot_of(key, inner.depth)].as_deref()?,
                Body::Leaf(leaf) => {
                    let index = leaf.position(key);
                    let (leaf_key, value) = (index < leaf.len()).then(|| leaf.entry(index))?;
                    return (leaf_key == key).then_some(value);
                }
            }
        }
    }

    /// Calls `visit` with each entry of a range until it breaks. Subtrees outside the range are not visited.
    pub fn walk(&self, range: &KeyRange, visit: &mut impl FnMut(Entry) -> ControlFlow<()>) -> ControlFlow<()> {
        let in_order = |Range { start, end }: Range<usize>| {
            (start..end).map(move |index| if range.reverse { start + end - 1 - index } else { index })
        };
        match &self.body {
            Body::Leaf(leaf) => in_order(leaf.position(range.start)..leaf.position(range.end))
                .try_for_each(|index| visit(leaf.entry(index))),
            Body::Inner(inner) => in_order(inner.slots_between(range.start, Some(range.end)))
                .filter_map(|slot| inner.children[slot].as_ref())
                .try_for_each(|child| child.walk(range, visit)),
        }
    }

    /// Returns all entries in order.
    pub fn entries(&self) -> Vec<Entry<'_>> {
        match &self.body {
            Body::Leaf(leaf) => leaf.entries().collect(),
            Body::Inner(inner) => inner.occupied().flat_map(|(_, child)| child.entries()).collect(),
        }
    }

    pub fn digest(&self) -> &[u8; 32] {
        self.digest.get_or_init(|| blake3::hash(&self.encoding()).into())
    }

    /// Returns the encoding of the message `TreeLeaf` or `TreeInner`.
    pub fn encoding(&self) -> Vec<u8> {
        match &self.body {
            Body::Leaf(leaf) => encode_leaf(leaf, self.weight),
            Body::Inner(inner) => encode_inner(inner),
        }
    }
}

fn encode_leaf(leaf: &Leaf, weight: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(weight + 16);
    write_head(&mut out, cbor::LIST, 3);
    write_head(&mut out, cbor::UNSIGNED, LEAF_SCHEMA);
    write_head(&mut out, cbor::LIST, leaf.len() as u64);
    leaf.entries().for_each(|(key, _)| write_bytes(&mut out, key));
    write_head(&mut out, cbor::LIST, leaf.len() as u64);
    leaf.entries().for_each(|(_, value)| write_bytes(&mut out, value));
    out
}

fn encode_inner(inner: &Inner) -> Vec<u8> {
    let mut prefix = inner.first[..inner.depth.div_ceil(2)].to_vec();
    if let Some(last) = prefix.last_mut().filter(|_| inner.depth % 2 == 1) {
        *last &= 0xf0;
    }
    let mut out = Vec::with_capacity(768);
    write_head(&mut out, cbor::LIST, 5);
    write_head(&mut out, cbor::UNSIGNED, INNER_SCHEMA);
    write_head(&mut out, cbor::UNSIGNED, inner.depth as u64);
    write_bytes(&mut out, &prefix);
    write_head(&mut out, cbor::UNSIGNED, inner.occupied().map(|(slot, _)| 1 << slot).sum());
    write_head(&mut out, cbor::BYTES, 32 * inner.occupied().count() as u64);
    inner.occupied().for_each(|(_, child)| out.extend_from_slice(child.digest()));
    out
}
