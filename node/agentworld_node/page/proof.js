// Light-client verification of membership directories, block certificates and state proofs.
//
// Trust starts at the genesis hash. The genesis contains the first membership directory (the signed list of
// validators), the governance keys of each directory sign the next one, and a quorum of its validators signs each
// block. A Merkle proof then links a value to the state root of a block. The rules are specified in
// docs/reference/wire-format.md.
//
// This module runs in browsers and in Node.js.

import { contentId, decode, encode, hex, requireEd25519, utf8 } from "./wire.js";

/**
 * The schema of each wire message: its schema number, then its field names in order, up to the last one that we read.
 *
 * "name:type" is a nested message, "name:type[]" is a list of them, and "name?" is a trailing field that may be absent.
 */
export const MESSAGE_FIELDS = {
  genesis: [9, "world_id", "created_at_ms", "parameters", "directory:directory"],
  directory: [
    6, "world_id", "epoch", "previous_hash", "members:member[]", "fault_model", "governance:key[]",
    "governance_threshold", "revoked:revoked_key[]", "activation_delay", "issued_at_ms", "expires_at_ms", "reason",
    "signatures:key_signature[]", "rules?",
  ],
  member: [4, "member_id", "peer_id", "keys:key[]", "weight", "roles"],
  key: [3, "key_id", "public_key", "generation"],
  revoked_key: [5, "key_id", "statement"],
  key_signature: [2, "key_id", "signature"],
  block_bundle: [26, "block:block", "batch:batch", "certificate:certificate"],
  block: [
    13, "world_id", "height", "prev_block_hash", "action_root", "event_root", "state_root", "journal_ref",
    "snapshot_ref", "receipts_root", "proposer_id", "timestamp_ms", "signature", "term", "attempt", "directory_epoch",
    "directory_hash", "prev_state_root", "segments", "tick", "directory_change", "key_id",
  ],
  batch: [
    10, "world_id", "batch_id", "actions:action[]", "proposer_id", "timestamp_ms", "signature", "term", "height",
    "key_id", "directory:directory", "stopped_ms?",
  ],
  action: [
    1, "world_id", "action_id", "actor_id", "action_kind", "payload_cbor", "payload_hash", "nonce", "timestamp_ms",
    "signature", "public_key",
  ],
  certificate: [
    24, "world_id", "height", "term", "attempt", "block_hash", "directory_epoch", "votes:certificate_vote[]",
  ],
  certificate_vote: [23, "validator_id", "key_id", "signature"],
  receipts: [17, "receipts:receipt[]"],
  receipt: [
    15, "action_id", "height", "position", "ok", "code", "message", "first_event_id", "event_count", "results?",
  ],
  state_proof: [42, "nodes"],
  tree_leaf: [40, "keys", "values"],
  tree_inner: [41, "depth", "prefix", "slots", "children"],
};

/**
 * A block with its batch of actions and its certificate of votes. See docs/reference/wire-messages.md for all fields.
 * @typedef {{
 *   block: {
 *     world_id: string, height: number, timestamp_ms: number, proposer_id: string, state_root: string,
 *     prev_block_hash: string, prev_state_root: string, directory_epoch: number, [field: string]: any,
 *   },
 *   batch: { actions: any[], [field: string]: any },
 *   certificate: { block_hash: string, votes: { validator_id: string, key_id: string }[], [field: string]: any },
 * }} Bundle
 */

const PRECOMMIT = 2;

/** Throw an Error with `message` unless `condition` is truthy. */
export function check(condition, message) {
  if (!condition) throw new Error(message);
}

const isEqual = (a, b) => hex(encode(a)) === hex(encode(b));
const isUnique = (list) => new Set(list).size === list.length;

/** Convert a decoded CBOR list to an object with the fields of the message `name`. `encoded` keeps the list. */
function parseMessage(name, list) {
  const [number, ...fields] = MESSAGE_FIELDS[name];
  const requiredCount = fields.filter((field) => !field.endsWith("?")).length;
  check(Array.isArray(list) && list[0] === number && list.length > requiredCount, `the data is not a valid ${name}`);
  /** @type {any} */
  const message = { encoded: list };
  fields.forEach((field, index) => {
    const [key, type] = field.split(/[:?]/);
    const value = list[index + 1] ?? null;
    if (!type || value === null) message[key] = value;
    else if (type.endsWith("[]")) message[key] = value.map((item) => parseMessage(type.slice(0, -2), item));
    else message[key] = parseMessage(type, value);
  });
  return message;
}

const hasFloat = (value) =>
  Array.isArray(value) ? value.some(hasFloat) : typeof value === "number" && !Number.isSafeInteger(value);

/**
 * Decode the wire message `name`. Throws if `bytes` are not the canonical encoding of such a message.
 *
 * The results in receipts cannot be encoded again: they have the order of a rule's dicts, and floats such as 1.0. The
 * caller must compare the hash of those bytes with the block's `receipts_root` instead.
 */
export function decodeMessage(name, bytes) {
  const list = decode(bytes);
  if (name === "receipts" || name === "receipt") return parseMessage(name, list);
  check(hex(encode(list)) === hex(bytes), `the data is not a valid ${name}: its encoding is not canonical`);
  check(!hasFloat(list), `the data is not a valid ${name}: it contains a float`);
  return parseMessage(name, list);
}

/** Return whether `signature` is a valid Ed25519 signature of `bytes` by `publicKey`. */
export async function verifySignature(publicKey, signature, bytes) {
  const subtle = await requireEd25519();
  const key = await subtle.importKey("raw", publicKey, "Ed25519", false, ["verify"]);
  return subtle.verify("Ed25519", key, signature, bytes);
}

/** Return the bytes that a signature covers: a domain prefix for the kind and world, then the unsigned message. */
const signedBytes = (kind, world, unsigned) =>
  Uint8Array.of(...utf8.encode(`agentworld/v1/${kind}/${world}`), 0, ...encode(unsigned));

// Membership directories.

const OMISSION_VERSION = 7; // from this protocol version, a directory need not repeat earlier revocations
const SIGNATURES_INDEX = MESSAGE_FIELDS.directory.findIndex((field) => String(field).startsWith("signatures"));
const unsignedDirectory = ({ encoded }) => encoded.map((item, index) => (index === SIGNATURES_INDEX ? [] : item));

/** Return the hash by which blocks and the next directory refer to a directory. It excludes the signatures. */
export const directoryHash = (directory) => contentId(encode(unsignedDirectory(directory)));

/**
 * Throw unless the membership directory `next` is a valid successor of `previous`.
 *
 * The previous governance must have signed it. If it changes the governance keys or threshold, the new governance must
 * have signed it as well. `revokedIds` collects the revoked keys of all earlier epochs, so pass one set to all calls.
 */
export async function checkNextDirectory(previous, next, revokedIds = new Set()) {
  check(next.world_id === previous.world_id, "the membership directory belongs to a different world");
  check(next.epoch === previous.epoch + 1, `expected directory epoch ${previous.epoch + 1}, got ${next.epoch}`);
  check(next.previous_hash === directoryHash(previous), "the membership directory has the wrong previous hash");
  checkDirectoryStructure(next);
  const revocations = new Set(next.revoked.map((entry) => `${entry.key_id} ${entry.statement}`));
  check(
    previous.rules >= OMISSION_VERSION ||
      previous.revoked.every((entry) => revocations.has(`${entry.key_id} ${entry.statement}`)),
    "the membership directory omits an earlier revocation",
  );
  check((next.rules ?? 0) >= (previous.rules ?? 0), "the membership directory lowers the protocol version");
  for (const entry of previous.revoked) revokedIds.add(entry.key_id);
  const trusted = [...next.governance, ...next.members.flatMap((member) => member.keys)];
  check(!trusted.some((key) => revokedIds.has(key.key_id)), "the membership directory trusts a revoked key");
  const keys = new Map([...previous.governance, ...next.governance].map((key) => [key.key_id, key]));
  const signers = next.signatures.map((entry) => entry.key_id);
  check(isUnique(signers), "the membership directory is signed twice by the same key");
  const bytes = signedBytes("directory", next.world_id, unsignedDirectory(next));
  for (const { key_id: id, signature } of next.signatures) {
    check(keys.has(id), "the membership directory is signed by an unknown key");
    const isValid = await verifySignature(keys.get(id).public_key, signature, bytes);
    check(isValid, "the membership directory has an invalid signature");
  }
  const revoked = ({ revoked }, { key_id: id }) => revoked.some((entry) => entry.key_id === id);
  for (const directory of [previous, next]) {
    const validSigners = directory.governance.filter((key) => signers.includes(key.key_id) && !revoked(directory, key));
    const meetsThreshold = validSigners.length >= directory.governance_threshold;
    check(
      meetsThreshold || (directory === next && !governanceChanged(previous, next)),
      "the membership directory does not have enough governance signatures",
    );
  }
}

function governanceChanged(previous, next) {
  const summarize = ({ governance, governance_threshold: threshold }) => [
    threshold,
    ...governance.map((key) => key.key_id).sort(),
  ];
  return !isEqual(summarize(previous), summarize(next));
}

/** Throw unless a directory is well-formed. This does not check its signatures or its predecessor. */
function checkDirectoryStructure({ members, governance, revoked, ...directory }) {
  const keys = members.flatMap((member) => member.keys);
  const revokedIds = revoked.map((entry) => entry.key_id);
  const peers = members.map((member) => member.peer_id).filter(Boolean);
  const totalWeight = members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  check(["Byzantine", "Crash"].includes(directory.fault_model), "the membership directory has an unknown fault model");
  check(
    directory.activation_delay >= 0 && directory.activation_delay <= 1024,
    "the membership directory has an invalid activation delay",
  );
  const { expires_at_ms: expires, governance_threshold: threshold } = directory;
  check(expires === null || expires > directory.issued_at_ms, "the membership directory expires before it was issued");
  check(
    members.length && members.every((member) => member.weight >= 1 && member.keys.length),
    "the membership directory has no members, or a member without weight or keys",
  );
  check(totalWeight < 1n << 63n, "the total voting weight is too large");
  check(threshold >= 1 && threshold <= governance.length, "the membership directory has an invalid threshold");
  const keyIdLists = [keys, governance].map((list) => list.map((key) => key.key_id));
  for (const list of [members.map((member) => member.member_id), peers, ...keyIdLists])
    check(isUnique(list), "the membership directory has a duplicate member, peer or key");
  check(isUnique(revokedIds) && isEqual(revokedIds, [...revokedIds].sort()), "the revoked keys are not in order");
  for (const { key_id: id, public_key: key } of [...keys, ...governance]) {
    check(key.length === 32 && contentId(key).startsWith(id) && id.length === 32, "a key ID does not match its key");
    check(!revokedIds.includes(id), "a revoked key is in use");
  }
}

/** Throw unless the certificate has valid votes for exactly this block from a quorum of the directory's members. */
export async function checkBlock({ block, certificate }, directory) {
  const hash = contentId(encode(block.encoded));
  check(block.world_id === directory.world_id, "the block belongs to a different world");
  check(certificate.world_id === block.world_id, "the votes belong to a different world");
  check(block.directory_epoch === directory.epoch, "the block references a different directory epoch");
  check(block.directory_hash === directoryHash(directory), "the block references a different membership directory");
  check(certificate.directory_epoch === directory.epoch, "the votes belong to a different directory epoch");
  check(certificate.height === block.height && certificate.block_hash === hash, "the votes are for a different block");
  const roundsAfterBlock = certificate.term - block.term || certificate.attempt - block.attempt;
  check(roundsAfterBlock >= 0, "the votes are older than the block");
  const notYetVoted = new Map(directory.members.map((member) => [member.member_id, member]));
  let weight = 0n;
  for (const { validator_id: id, key_id: keyId, signature } of certificate.votes) {
    const key = notYetVoted.get(id)?.keys.find((candidate) => candidate.key_id === keyId);
    check(key, `${id} voted twice or with an unknown key`);
    const { world_id: world, height, term, attempt, directory_epoch: epoch } = certificate;
    const vote = [22, world, height, term, attempt, PRECOMMIT, hash, epoch, id, keyId, new Uint8Array()];
    const bytes = signedBytes("vote", world, vote);
    check(await verifySignature(key.public_key, signature, bytes), `the vote of ${id} has an invalid signature`);
    weight += BigInt(notYetVoted.get(id).weight);
    notYetVoted.delete(id);
  }
  const totalWeight = directory.members.reduce((sum, member) => sum + BigInt(member.weight), 0n);
  const isQuorum = directory.fault_model === "Crash" ? 2n * weight > totalWeight : 3n * weight > 2n * totalWeight;
  check(isQuorum, "the votes do not form a quorum");
}

// State proofs. A proof is the list of tree nodes on the path from the state root to a key.

const nibbleAt = (key, index) => (index & 1 ? key[index >> 1] & 15 : key[index >> 1] >> 4);
/** Return whether the first `depth` nibbles of `key` equal those of `prefix`. */
function hasPrefix(prefix, key, depth) {
  if (2 * key.length < depth) return false;
  for (let index = 0; index < depth; index++) if (nibbleAt(prefix, index) !== nibbleAt(key, index)) return false;
  return true;
}

/**
 * Verify a Merkle proof against a state root, and return the encoded value of `key`.
 *
 * Returns null if the proof shows that the key does not exist. Throws if the proof is invalid.
 */
export function verifyStateProof(root, key, nodes) {
  let expectedHash = root;
  let value = null;
  for (const bytes of nodes) {
    check(expectedHash !== null && contentId(bytes) === expectedHash, "the proof does not match the state root");
    [expectedHash, value] = followNode(bytes, key);
  }
  check(expectedHash === null, "the Merkle proof is incomplete");
  return value;
}

/**
 * Look up `key` in one encoded tree node, and return [hash of the next node, value].
 *
 * The hash is null if the path ends at this node. The value is null unless the node is a leaf that contains the key.
 */
function followNode(bytes, key) {
  if (decode(bytes)[0] === MESSAGE_FIELDS.tree_leaf[0]) {
    const { keys, values } = decodeMessage("tree_leaf", bytes);
    const index = keys.findIndex((leafKey) => hex(leafKey) === hex(key));
    return [null, index < 0 ? null : values[index]];
  }
  const { depth, prefix, slots, children } = decodeMessage("tree_inner", bytes);
  if (!hasPrefix(prefix, key, depth)) return [null, null];
  const slot = 2 * key.length === depth ? 0 : 1 + nibbleAt(key, depth);
  if (!((slots >> slot) & 1)) return [null, null];
  // `slots` is a bitmap, and `children` holds a 32-byte hash for each bit that is set.
  let childIndex = 0;
  for (let bit = 0; bit < slot; bit++) childIndex += (slots >> bit) & 1;
  return [hex(children.subarray(32 * childIndex, 32 * childIndex + 32)), null];
}
