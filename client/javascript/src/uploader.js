// Uploads run logs in the background: on the session's connection first, and to a web port if that
// fails. A log has one chunk in transit at a time, and no report waits for it.
'use strict';

const { now } = require('./clock.js');
const { describe } = require('./outcomes.js');
const { RunLog } = require('./run-log.js');
const { WebPorts } = require('./web-ports.js');

/** @import { Chunk } from './run-log.js' */
/** @import { Config } from './options.js' */
/** @import { Connection } from './connection.js' */
/** @import { Lease__Output as Lease } from '#proto/Lease' */

const UPLOAD_EVERY_MS = 1000; // for running attempts with little output
const RETRY_MS = 1000;
const GIVE_UP_MS = 600_000; // after the attempt's end
const WARN_EVERY_MS = 60_000;
const ENDED_LOGS_MAX = 10_000;
const CHUNK_BYTES = 128 * 1024;
const WEB_CHUNK_BYTES = 512 * 1024;
const BATCH_BYTES = 192 * 1024; // of output and names, which leaves room for the other fields in 256 KiB
const BATCH_CHUNKS_MAX = 200;

class Uploader {
  /** @type {Map<RunLog, number>} The earliest time of each log's next upload, in the order of their turns. */
  #logs = new Map();
  /** @type {Set<RunLog>} Those that wait for a web port. */
  #forWeb = new Set();
  #usage = { blockCount: 0 };
  #isAppending = false;
  #isPosting = false;
  #nextRoundAt = 0;
  /** @type {Map<string, number>} */
  #warnedAt = new Map();
  #config;
  #web;

  /** @param {Config} config */
  constructor(config) {
    this.#config = config;
    this.#web = new WebPorts(config.credentials);
  }

  /** @param {Lease} lease */
  open(lease) {
    const log = new RunLog(lease, this.#usage);
    this.#logs.set(log, 0);
    return log;
  }

  isIdle() {
    return ![...this.#logs.keys()].some((log) => log.needsUpload);
  }

  /** @param {Connection} [connection] */
  tick(connection) {
    this.#prune();
    if (!connection) return;
    if (!this.#isAppending) this.#append(connection);
    if (!this.#isPosting && this.#forWeb.size) this.#post(connection);
  }

  /** @param {string} reason */
  dropAll(reason) {
    if (!this.isIdle()) this.#config.emit({ warning: `run logs were dropped: ${reason}` });
    for (const log of this.#logs.keys()) this.#drop(log);
  }

  close() {
    this.dropAll('the worker has stopped');
    this.#web.close();
  }

  #prune() {
    const oldestKept = now() - GIVE_UP_MS;
    const ended = [...this.#logs.keys()].filter((log) => log.hasEnded);
    for (const [index, log] of ended.entries()) {
      if (!log.needsUpload) {
        this.#drop(log);
      } else if (log.endedAt < oldestKept || index < ended.length - ENDED_LOGS_MAX) {
        this.#warn('run logs were dropped', 'they could not be stored in time');
        this.#drop(log);
      }
    }
  }

  /** @param {Connection} connection */
  async #append(connection) {
    const batch = this.#nextBatch();
    if (!batch.length) return;
    this.#isAppending = true;
    const stored = await connection.appendLogs(batch.map(({ chunk }) => chunk)).catch(() => []);
    this.#isAppending = false;
    for (const [index, { log, chunk }] of batch.entries()) {
      if (stored[index]) this.#onStored(log, chunk);
      else if (this.#logs.has(log)) this.#forWeb.add(log);
    }
  }

  #nextBatch() {
    const time = now();
    const isRound = time >= this.#nextRoundAt;
    if (isRound) this.#nextRoundAt = time + UPLOAD_EVERY_MS;
    const batch = [];
    let size = 0;
    for (const [log, notBefore] of this.#logs) {
      if (!log.needsUpload || time < notBefore || this.#forWeb.has(log)) continue;
      const isUrgent = log.hasEnded || log.unstoredSize >= CHUNK_BYTES;
      if (!isUrgent && !isRound) continue;
      const chunk = log.nextChunk(CHUNK_BYTES);
      size += chunk.data.length + Buffer.byteLength(chunk.run);
      if (size > BATCH_BYTES || batch.length === BATCH_CHUNKS_MAX) break;
      batch.push({ log, chunk });
    }
    return batch;
  }

  /** @param {Connection} connection */
  async #post(connection) {
    this.#isPosting = true;
    try {
      const urls = await connection.logStores();
      for (const log of this.#forWeb) {
        if (urls.length) await this.#postChunk(urls, log);
        else this.#drop(log); // This cluster stores no logs.
      }
    } catch (error) {
      if (this.#forWeb.size) this.#warn('run logs are delayed', describe(error).message);
      for (const log of this.#forWeb) this.#requeue(log, RETRY_MS);
    } finally {
      this.#isPosting = false;
    }
  }

  /**
   * @param {string[]} urls
   * @param {RunLog} log
   */
  async #postChunk(urls, log) {
    const chunk = log.nextChunk(WEB_CHUNK_BYTES);
    const refusal = await this.#web.append(urls, chunk);
    if (!refusal) {
      this.#onStored(log, chunk);
    } else if (refusal.reason === 'ARCHIVE_UNAVAILABLE') {
      this.#warn('run logs are delayed', refusal.message);
      this.#requeue(log, 5 * RETRY_MS);
    } else {
      this.#warn('a run log was refused', refusal.message);
      this.#drop(log);
    }
  }

  /** @type {(log: RunLog, chunk: Chunk) => void} */
  #onStored(log, chunk) {
    log.markStored(chunk.offset + chunk.data.length);
    if (chunk.last) this.#drop(log);
    else this.#requeue(log, 0);
  }

  /**
   * Moves a log behind the others, so that a large one does not hold them up.
   * @type {(log: RunLog, delayMs: number) => void}
   */
  #requeue(log, delayMs) {
    this.#forWeb.delete(log);
    if (this.#logs.delete(log)) this.#logs.set(log, now() + delayMs);
  }

  /** @param {RunLog} log */
  #drop(log) {
    log.discard();
    this.#logs.delete(log);
    this.#forWeb.delete(log);
  }

  /** @type {(problem: string, cause: string) => void} */
  #warn(problem, cause) {
    if (now() - (this.#warnedAt.get(problem) ?? -Infinity) < WARN_EVERY_MS) return;
    this.#warnedAt.set(problem, now());
    this.#config.emit({ warning: `${problem}: ${cause}` });
  }
}

module.exports = { Uploader };
