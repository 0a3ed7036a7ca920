//! Edits of the state tree. As in the Python code, the shape of a tree depends only on its entries, not on its history.
//!
//! Entries and changes must be sorted by key and distinct. The length of the keys bounds the depth of the recursion.

use std::sync::Arc;

use crate::tree::{common_depth, slot_of, weight_of, Body, Entry, Inner, Leaf, Node, Tree, LEAF_LIMIT, SLOTS};

/// A key and its new value, which is None for a deletion.
pub type Change<'a> = (&'a [u8], Option<&'a [u8]>);

/// Builds the tree that holds exactly these entries.
pub fn build(entries: &[Entry]) -> Tree {
    let (first, last, weight) = (entries.first()?, entries.last()?, weight_of(entries));
    if weight <= LEAF_LIMIT || entries.len() == 1 {
        return Some(Node::leaf(entries, weight));
    }
    let depth = common_depth(first.0, last.0);
    let mut children: Box<[Tree; SLOTS]> = Box::default();
    for (slot, group) in by_slot(entries, depth) {
        children[slot] = build(group);
    }
    Some(Node::inner(depth, children))
}

/// Returns the tree after the changes. It shares all unchanged nodes, and is the same node if nothing changes.
pub fn edit(tree: Option<&Arc<Node>>, changes: &[Change]) -> Tree {
    let Some(node) = tree else { return build(&insertions(changes)) };
    match &node.body {
        Body::Leaf(leaf) => edit_leaf(node, leaf, changes),
        Body::Inner(inner) => {
            // The keys that have the node's prefix are adjacent, so all other keys lie at the two ends.
            let start = changes.iter().position(|(key, _)| inner.covers(key)).unwrap_or(0);
            let end = changes.iter().rposition(|(key, _)| inner.covers(key)).map_or(0, |last| last + 1);
            let mut outside = insertions(&changes[..start]);
            outside.extend(insertions(&changes[end..]));
            join(edit_inner(node, inner, &changes[start..end]), &outside)
        }
    }
}

/// Returns whether two trees are the same node in memory, or both empty.
pub fn is_same(a: Option<&Arc<Node>>, b: Option<&Arc<Node>>) -> bool {
    a.map(Arc::as_ptr) == b.map(Arc::as_ptr)
}

fn insertions<'a>(changes: &[Change<'a>]) -> Vec<Entry<'a>> {
    changes.iter().filter_map(|&(key, value)| Some((key, value?))).collect()
}

/// Groups sorted items by the child slot of their keys at a depth.
fn by_slot<'a, 'k, T>(items: &'a [(&'k [u8], T)], depth: usize) -> impl Iterator<Item = (usize, &'a [(&'k [u8], T)])> {
    items
        .chunk_by(move |a, b| slot_of(a.0, depth) == slot_of(b.0, depth))
        .map(move |group| (slot_of(group[0].0, depth), group))
}

fn edit_leaf(node: &Arc<Node>, leaf: &Leaf, changes: &[Change]) -> Tree {
    let mut entries = Vec::with_capacity(leaf.len() + changes.len());
    let (mut next, mut is_changed) = (0, false);
    for &(key, value) in changes {
        let position = leaf.position(key);
        entries.extend((next..position).map(|index| leaf.entry(index)));
        let before = (position < leaf.len()).then(|| leaf.entry(position)).filter(|entry| entry.0 == key);
        next = if before.is_some() { position + 1 } else { position };
        is_changed |= before.map(|entry| entry.1) != value;
        entries.extend(value.map(|value| (key, value)));
    }
    entries.extend((next..leaf.len()).map(|index| leaf.entry(index)));
    if is_changed {
        build(&entries)
    } else {
        Some(node.clone())
    }
}

/// Applies changes to an inner node. All keys of the changes must have the common prefix of the node.
fn edit_inner(node: &Arc<Node>, inner: &Inner, changes: &[Change]) -> Tree {
    let mut changed_children = None;
    for (slot, group) in by_slot(changes, inner.depth) {
        let before = inner.children[slot].as_ref();
        let after = edit(before, group);
        if !is_same(before, after.as_ref()) {
            changed_children.get_or_insert_with(|| inner.children.clone())[slot] = after;
        }
    }
    let Some(children) = changed_children else { return Some(node.clone()) };
    if children.iter().flatten().count() < 2 {
        return children.iter().flatten().next().cloned();
    }
    let edited = Node::inner(inner.depth, children);
    if edited.weight <= LEAF_LIMIT {
        build(&edited.entries())
    } else {
        Some(edited)
    }
}

/// Returns the union of a tree and of entries that all lie outside its common prefix.
fn join(tree: Tree, entries: &[Entry]) -> Tree {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return tree };
    let Some(node) = tree else { return build(entries) };
    if node.weight + weight_of(entries) <= LEAF_LIMIT {
        let mut all = [&node.entries(), entries].concat();
        all.sort_unstable();
        return build(&all);
    }
    let depth = common_depth(node.first(), first.0).min(common_depth(node.first(), last.0));
    let mut children: Box<[Tree; SLOTS]> = Box::default();
    let node_slot = slot_of(node.first(), depth);
    children[node_slot] = Some(node);
    for (slot, group) in by_slot(entries, depth) {
        children[slot] = join(children[slot].take(), group);
    }
    Some(Node::inner(depth, children))
}
