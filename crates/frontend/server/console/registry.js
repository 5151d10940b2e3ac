// A live copy of the services of a keyspace. `layout.rs` and `records.rs` of the crate `discovery` define their keys and values.
//
// Any user of etcd's API may have written these keys. So this module checks each field that the page shows, and bounds what it reads.

import { call, watch } from './api.js';
import { fromText, fromWire, hex, spanRequest, toText } from './bytes.js';
import { size } from './format.js';

export const NODES = '/consul/nodes/';
export const SERVICES = '/consul/services/';
export const CHECKER = '/consul/checker';

/** From the best to the worst. */
export const STATUSES = ['passing', 'warning', 'critical'];

/** The size of the copy, in which each key counts with an overhead. */
const COPY_BYTES_MAX = 64e6;
const KEY_OVERHEAD_BYTES = 500;
const PAGE_KEYS_MAX = 1024;
/** A larger page is read again, beginning with a single key, whose size the node limits. */
const PAGE_BYTES_MAX = 4 << 20;
/** After this much data, the watch ends, and the page pauses. */
const WATCH_BYTES_MAX = 16 << 20;
/** The default limits of a node keep a record below these. */
const RECORD_BYTES_MAX = 1 << 20;
const CHECKS_MAX = 256;

const lowerCase = (name) => name.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
const keyPart = (name) => fromText(name).replace(/[^!-~]|[/%]/g, (byte) => `%${hex(byte).toUpperCase()}`);

function ensure(condition) {
  if (!condition) throw new Error('invalid record');
}

function text(value = '') {
  ensure(typeof value === 'string');
  return value;
}

function decodeCheck(recordKey, { ID, Kind = 'Manual', Status = 'critical', Output, Notes, IsExpired }) {
  ensure(ID && STATUSES.includes(Status));
  const check = { id: text(ID), status: Status, output: text(Output), notes: text(Notes) };
  if (Kind.TTL) return { ...check, definition: `TTL ${text(Kind.TTL)}`, heartbeat: !IsExpired && `${recordKey}/${keyPart(ID)}` };
  if (Kind.Active) {
    const { Protocol = 'http', Target, Interval } = Kind.Active;
    return { ...check, definition: `${text(Protocol).toUpperCase()} ${text(Target)} every ${text(Interval)}`, isActive: true };
  }
  ensure(['Manual', 'Maintenance'].includes(Kind));
  return { ...check, definition: Kind };
}

/** Throws unless the value is a record that belongs under this key. Otherwise the user of one service could pose as another. */
function decodeRecord(key, value) {
  ensure(value.length <= RECORD_BYTES_MAX);
  const { Node, Service, Checks = [] } = JSON.parse(toText(value));
  ensure(text(Node.Name) && Checks.length <= CHECKS_MAX);
  const nodePart = keyPart(lowerCase(Node.Name));
  const record = { key, node: Node.Name, nodeKey: NODES + nodePart, checks: Checks.map((check) => decodeCheck(key, check)) };
  if (!Service) {
    ensure(key === record.nodeKey);
    return { ...record, address: text(Node.Address) };
  }
  const { Name, ID, Address, Port = 0, Tags = [], Meta = {} } = Service;
  const service = lowerCase(text(Name));
  ensure(service && text(ID) && key === `${SERVICES}${keyPart(service)}/${nodePart}/${keyPart(ID)}`);
  ensure(Number.isInteger(Port) && Port >= 0 && Port <= 65535);
  const labels = Object.entries(Meta).map(([name, label]) => `${name}=${text(label)}`);
  return { ...record, service, id: ID, address: text(Address), port: Port, labels: [...Tags.map(text), ...labels].join(', ') };
}

function isRecord(key) {
  const parts = key.split('/').length;
  return (key.startsWith(NODES) && parts !== 5) || (key.startsWith(SERVICES) && parts !== 7);
}

/** Returns a check with the worst status. */
const worst = (checks) => checks.reduce((a, b) => (STATUSES.indexOf(b.status) > STATUSES.indexOf(a.status) ? b : a), { status: 'passing' });

export class Registry {
  /** For each key: `{ bytes, record, isInvalid }`. */
  #entries = new Map();
  #bytes = 0;
  #watches = [];
  #view = null;
  #keyspace;

  /** Reads spans of keys. The reads are serializable, so they need no quorum. */
  static async load(keyspace, spans, signal) {
    const registry = new Registry();
    registry.#keyspace = keyspace;
    for (const [start, end] of spans) await registry.#read(start, end, signal);
    return registry;
  }

  /** The pages may have different revisions. The watch begins at that of the first, and so corrects them. */
  async #read(start, end, signal) {
    let limit = 16;
    let from = start;
    for (;;) {
      let page;
      try {
        page = await call(this.#keyspace, 'kv/range', { ...spanRequest(from, end), limit, serializable: true }, signal, limit > 1 && PAGE_BYTES_MAX);
      } catch (error) {
        if (!error.isTooLarge) throw error;
        limit = 1;
        continue;
      }
      if (from === start) this.#watches.push({ ...spanRequest(start, end), start_revision: String(BigInt(page.header.revision) + 1n) });
      const before = this.#bytes;
      for (const kv of page.kvs ?? []) this.#apply({ kv });
      if (!page.more) return;
      from = `${fromWire(page.kvs.at(-1).key)}\0`;
      if (8 * (this.#bytes - before) < PAGE_BYTES_MAX) limit = Math.min(PAGE_KEYS_MAX, 4 * limit);
    }
  }

  /** Applies changes until the watch ends. It calls `onLive` with each response. */
  async follow(onLive, signal) {
    for await (const { events = [] } of watch(this.#keyspace, this.#watches, WATCH_BYTES_MAX, signal)) {
      for (const event of events) this.#apply(event);
      onLive();
    }
  }

  #apply({ type, kv }) {
    const key = fromWire(kv.key);
    this.#view = null;
    this.#bytes -= this.#entries.get(key)?.bytes ?? 0;
    this.#entries.delete(key);
    if (type === 'DELETE') return;
    const value = fromWire(kv.value);
    const entry = { bytes: KEY_OVERHEAD_BYTES + key.length + value.length };
    this.#bytes += entry.bytes;
    if (this.#bytes > COPY_BYTES_MAX) {
      throw new Error(`the services exceed the ${size(COPY_BYTES_MAX)} that this page can show: use \`quorate service show\``);
    }
    try {
      if (isRecord(key)) entry.record = decodeRecord(key, value);
    } catch {
      entry.isInvalid = true;
    }
    this.#entries.set(key, entry);
  }

  /** A TTL check without its heartbeat is critical, even if no node has written that result. */
  #withResults(record) {
    const isOverdue = (check) => check.heartbeat && !this.#entries.has(check.heartbeat);
    const checks = record.checks.map((check) => (isOverdue(check) ? { ...check, status: 'critical', output: 'TTL expired' } : check));
    return { ...record, checks, status: worst(checks).status };
  }

  /** Returns `{ instances, invalid, lacksChecker }`, and the same object until a key changes. The worst instances come first. */
  view() {
    if (this.#view) return this.#view;
    const records = new Map();
    const invalid = [];
    for (const key of [...this.#entries.keys()].sort()) {
      const { record, isInvalid } = this.#entries.get(key);
      if (record) records.set(key, this.#withResults(record));
      if (isInvalid) invalid.push(key);
    }
    const all = [...records.values()];
    const instances = all.filter((record) => record.service).map((own) => {
      const node = records.get(own.nodeKey) ?? { address: own.node, checks: [], status: 'passing' };
      return { ...own, address: own.address || node.address, nodeChecks: node.checks, status: worst([own, node]).status };
    });
    instances.sort((a, b) => STATUSES.indexOf(b.status) - STATUSES.indexOf(a.status));
    const lacksChecker = !this.#entries.has(CHECKER) && all.some(({ checks }) => checks.some((check) => check.isActive));
    this.#view = { instances, invalid, lacksChecker };
    return this.#view;
  }
}
