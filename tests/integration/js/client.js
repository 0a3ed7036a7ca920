// A client of a world's network on js-libp2p, written from docs/reference/wire-format.md and the schema in wire-vectors.json.
//
//   node client.js SCHEMA WORLD GENESIS_HASH MULTIADDRESS
//
// It trusts only the genesis hash, and prints one line of JSON for each of these: the head that it received by gossip
// and verified with the membership directories from the DHT, the block of that head fetched as a blob, the providers of
// that block, and the newest head in the DHT.

import { createHash, createPublicKey, verify } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { setTimeout } from 'node:timers/promises'
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import { gossipsub } from '@libp2p/gossipsub'
import { identify } from '@libp2p/identify'
import { kadDHT, passthroughMapper } from '@libp2p/kad-dht'
import { ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { multiaddr } from '@multiformats/multiaddr'
import { blake3 } from '@noble/hashes/blake3.js'
import { decode, encode } from 'cborg'
import { createLibp2p } from 'libp2p'
import { CID } from 'multiformats/cid'
import * as Digest from 'multiformats/hashes/digest'

// Polyfill: js-libp2p calls this function, which Node.js has only since version 22.
Promise.withResolvers ??= () => {
  const made = {}
  made.promise = new Promise((resolve, reject) => Object.assign(made, { resolve, reject }))
  return made
}

const text = (string) => Buffer.from(string, 'utf8')
const contentId = (bytes) => Buffer.from(blake3(bytes)).toString('hex')

function check(holds, says) {
  if (!holds) throw new Error(says)
}

// Messages: a list of the schema number and the fields in order. Trailing fields may be absent.

const { schema } = JSON.parse(readFileSync(process.argv[2]))
const messages = Object.fromEntries(schema.map((message) => [message.name, message]))

function toBytes(name, values) {
  const { number, fields } = messages[name]
  return encode([number, ...fields.map((field) => values[field.name])])
}

function fromBytes(name, bytes) {
  return fromList(name, decode(bytes, { strict: true, useMaps: true }))
}

function fromList(name, [number, ...values]) {
  const { number: expected, fields } = messages[name]
  const whole = fields.every((field, place) => place < values.length || 'absent' in field)
  check(number === expected && whole && values.length <= fields.length, `not the message ${name}`)
  const valueOf = (field, place) => place < values.length ? fromItem(field, values[place]) : field.absent
  return Object.fromEntries(fields.map((field, place) => [field.name, valueOf(field, place)]))
}

function fromItem(type, item) {
  if (item === null && type.optional) return null
  if (type.type === 'message') return fromList(type.of, item)
  return type.type === 'list' ? item.map((one) => fromItem(type.of, one)) : item
}

// Signatures: Ed25519 over the message kind, the world id, and the message with an empty signature.

function checkSignature(kind, world, unsigned, publicKey, signature) {
  const jwk = { kty: 'OKP', crv: 'Ed25519', x: Buffer.from(publicKey).toString('base64url') }
  const signed = Buffer.concat([text(`agentworld/v1/${kind}/${world}\0`), unsigned])
  check(verify(null, signed, createPublicKey({ key: jwk, format: 'jwk' }), signature), `a ${kind} does not verify`)
}

// Membership directories: the governance keys of each one sign the next, encoded without its signatures.

const place = 1 + messages.directory.fields.findIndex((field) => field.name === 'signatures')
const withoutSignatures = (bytes) => encode(decode(bytes).map((item, at) => at === place ? [] : item))

function nextDirectory(before, bytes) {
  const next = fromBytes('directory', bytes)
  const unsigned = withoutSignatures(bytes)
  check(next.epoch === before.epoch + 1 && next.previous_hash === before.hash, 'not the next directory')
  const signers = new Set()
  for (const { key_id, signature } of next.signatures) {
    const key = [...before.governance, ...next.governance].find((one) => one.key_id === key_id)
    check(key && !signers.has(key_id), `${key_id} has signed before, or is no key of governance`)
    checkSignature('directory', before.world_id, unsigned, key.public_key, signature)
    signers.add(key_id)
  }
  for (const { governance, governance_threshold } of [before, next]) {
    check(governance.filter((key) => signers.has(key.key_id)).length >= governance_threshold, 'too few signatures')
  }
  return { ...next, hash: contentId(unsigned) }
}

// Certificates: precommits of distinct members whose weights add up to a quorum.

function checkHead(head, directory) {
  const { votes, ...decided } = head.certificate
  for (const field of ['world_id', 'height', 'block_hash', 'directory_epoch']) {
    check(decided[field] === head[field], `the certificate has another ${field}`)
  }
  check(head.world_id === directory?.world_id, 'another world, or an unknown directory')
  const waiting = new Map(directory.members.map((member) => [member.member_id, member]))
  let weight = 0n
  for (const { validator_id, key_id, signature } of votes) {
    const key = waiting.get(validator_id)?.keys.find((one) => one.key_id === key_id)
    check(key, `${validator_id} has voted before, or has no such key`)
    const vote = toBytes('vote', { ...decided, phase: 2, validator_id, key_id, signature: new Uint8Array() })
    checkSignature('vote', head.world_id, vote, key.public_key, signature)
    weight += BigInt(waiting.get(validator_id).weight)
    waiting.delete(validator_id)
  }
  const all = directory.members.reduce((sum, member) => sum + BigInt(member.weight), 0n)
  check(directory.fault_model === 'Crash' ? 2n * weight > all : 3n * weight > 2n * all, 'the votes are no quorum')
}

// Requests: frames on a single stream that stays open for the lifetime of the connection.

class Requests {
  #stream
  #chunks
  #buffer = Buffer.alloc(0)
  #number = 0n

  constructor(stream) {
    this.#stream = stream
    this.#chunks = stream[Symbol.asyncIterator]()
  }

  async ask(protocol, payload) {
    const name = text(protocol)
    const body = Buffer.concat([Buffer.from([name.length >> 8, name.length & 255]), name, payload])
    const header = Buffer.alloc(13)
    header.writeUInt32BE(body.length)
    header[4] = 1
    header.writeBigUInt64BE(++this.#number, 5)
    this.#stream.send(Buffer.concat([header, body]))
    const pieces = []
    for (;;) {
      const answer = await this.#read(13)
      const piece = await this.#read(answer.readUInt32BE())
      check(answer.readBigUInt64BE(5) === this.#number, 'the answer to another question')
      pieces.push(piece)
      check((answer[4] & 0x7f) === 2, `refused: ${piece}`)
      if (answer[4] === 2) return Buffer.concat(pieces)
    }
  }

  async #read(size) {
    while (this.#buffer.length < size) {
      const { done, value } = await this.#chunks.next()
      check(!done, 'the stream has ended')
      this.#buffer = Buffer.concat([this.#buffer, value.subarray()])
    }
    const found = this.#buffer.subarray(0, size)
    this.#buffer = this.#buffer.subarray(size)
    return found
  }
}

async function fetchBlob(requests, world, id) {
  const question = toBytes('get_contents', { world_id: world, ids: [id], whole: null })
  const { data } = fromBytes('contents', await requests.ask('/aw/rr/1.0.0/get_content', question))
  check(contentId(data[0]) === id, `the peer has no blob ${id}, or sent another one`)
  return data[0]
}

// DHT lookups need retries: the DHT of a new world is empty, a new epoch reaches it later than gossip, and js-libp2p
// fails if a node whose stale value it tries to correct has learned a newer one in the meantime.
async function untilItWorks(look) {
  const deadline = Date.now() + 120_000
  for (;;) {
    try {
      return await look()
    } catch (error) {
      if (Date.now() > deadline) throw error
      await setTimeout(200)
    }
  }
}

async function findProviders(node, key) {
  const multihash = Buffer.concat([Buffer.from([0x12, 0x20]), createHash('sha256').update(key).digest()])
  const found = new Set()
  for await (const { id } of node.contentRouting.findProviders(CID.createV1(0x55, Digest.decode(multihash)))) {
    found.add(id.toString())
  }
  check(found.size > 0, `nobody provides ${key}`)
  return [...found].sort()
}

// `number` returns the version of a DHT value (higher is newer), and throws if the value is invalid.
function makeNode(number) {
  const numbers = (key, values) => values.map((value) => number(Buffer.from(key).toString(), value))
  return createLibp2p({
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()],
    services: {
      identify: identify(),
      ping: ping(),
      pubsub: gossipsub(),
      dht: kadDHT({
        protocol: '/ipfs/kad/1.0.0',
        clientMode: true,
        peerInfoMapper: passthroughMapper,
        validators: { aw: (key, value) => void numbers(key, [value]) },
        selectors: { aw: (key, values) => numbers(key, values).indexOf(Math.max(...numbers(key, values))) }
      })
    }
  })
}

async function main(world, genesisHash, address) {
  const directories = []
  const prove = (head) => checkHead(head, directories[head.directory_epoch - 1])
  const [headKey, membershipKey] = ['head', 'membership'].map((name) => `/aw/world/${world}/${name}`)
  const node = await makeNode((key, value) => {
    if (key === membershipKey) return fromBytes('log_start', value).directories.length
    const head = fromBytes('head', value)
    prove(head)
    return head.height
  })
  const find = (key) => node.contentRouting.get(text(key))
  const say = (what) => console.log(JSON.stringify(what))
  try {
    const connection = await node.dial(multiaddr(address))
    const requests = new Requests(await connection.newStream('/aw/rr/1.0.0'))
    const genesis = await fetchBlob(requests, world, genesisHash)
    const first = decode(genesis)[messages.genesis.fields.findIndex(({ name }) => name === 'directory') + 1]
    directories.push({ ...fromList('directory', first), hash: contentId(withoutSignatures(encode(first))) })

    const heard = new Promise((resolve) => {
      node.services.pubsub.addEventListener('message', ({ detail }) => resolve(detail.data))
    })
    node.services.pubsub.subscribe(`aw.${world}.head`)
    const head = fromBytes('head', await heard)
    const learnEpochs = async () => {
      const listed = fromBytes('log_start', await find(membershipKey)).directories
      for (const { content_hash } of listed.slice(directories.length - 1)) {
        directories.push(nextDirectory(directories.at(-1), await fetchBlob(requests, world, content_hash)))
      }
    }
    await untilItWorks(async () => {
      await learnEpochs()
      check(head.directory_epoch <= directories.length, `the DHT lacks epoch ${head.directory_epoch}`)
    })
    prove(head)
    say({ heard: head.height, epoch: head.directory_epoch, votes: head.certificate.votes.length })

    const block = fromBytes('block', await fetchBlob(requests, world, head.block_hash))
    say({ block: block.height, state_root: block.state_root })

    const blocksKey = `/aw/world/${world}/blocks/${head.height - (head.height % 256)}`
    say({ providers: await untilItWorks(() => findProviders(node, blocksKey)) })

    const newest = fromBytes('head', await untilItWorks(() => learnEpochs().then(() => find(headKey))))
    prove(newest)
    say({ found: newest.height, announcer: newest.announcer_id })
  } finally {
    // The promise of stop() sometimes never settles although everything is closed. Node.js would then exit with 13.
    await Promise.race([node.stop(), setTimeout(2000)])
  }
}

await main(...process.argv.slice(3))
