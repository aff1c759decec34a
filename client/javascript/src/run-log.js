// The part of an attempt's log that is not stored yet. If that grows too large, its middle is dropped.
// Offsets still count the dropped bytes, so readers see how many are missing.
'use strict';

const { now } = require('./clock.js');
const { StreamMasker } = require('./masking.js');

/** @import { Lease__Output as Lease } from '#proto/Lease' */
/** @typedef {ReturnType<RunLog['nextChunk']>} Chunk */

const BLOCK_BYTES = 4096;
const LOG_BLOCKS_MAX = 1024; // 4 MiB
const WORKER_BLOCKS_MAX = 16_384; // 64 MiB
const LOG_BLOCKS_MIN = 3; // even in a full worker, for a log's start and end

class RunLog {
  endedAt = Infinity;
  /** @type {{ start: number, end: number, bytes: Buffer }[]} */
  #blocks = [];
  #size = 0;
  #storedSize = 0;
  #failed = false;
  #lease;
  #usage;
  #masker = new StreamMasker();

  /**
   * @param {Lease} lease
   * @param {{ blockCount: number }} usage Shared by all logs of the worker.
   */
  constructor(lease, usage) {
    this.#lease = lease;
    this.#usage = usage;
  }

  get hasEnded() {
    return this.endedAt < Infinity;
  }

  /** The bytes that follow the stored part, including dropped ones. */
  get unstoredSize() {
    return this.#size - this.#storedSize;
  }

  /** Whether it has output or an end to upload. An attempt without output has no log. */
  get needsUpload() {
    return this.hasEnded ? this.#size > 0 : this.unstoredSize > 0;
  }

  /** @param {Buffer} output */
  write(output) {
    if (!this.hasEnded) this.#append(this.#masker.feed(output));
  }

  /** @param {{ failed: boolean }} outcome */
  end({ failed }) {
    if (this.hasEnded) return;
    this.#append(this.#masker.flush());
    this.endedAt = now();
    this.#failed = failed;
  }

  /**
   * Returns the oldest output, up to the next gap. The log keeps it until `markStored`.
   * @param {number} bytesMax
   */
  nextChunk(bytesMax) {
    const offset = Math.max(this.#storedSize, this.#blocks[0]?.start ?? 0);
    const parts = [];
    let end = offset;
    for (const block of this.#blocks) {
      if (block.start > end || block.end - offset > bytesMax) break;
      parts.push(block.bytes.subarray(end - block.start, block.end - block.start));
      end = block.end;
    }
    const { run, fencing_token } = this.#lease;
    const last = this.hasEnded && end === this.#size;
    return { run, fencing_token, offset, data: Buffer.concat(parts), last, failed: this.#failed };
  }

  /** @param {number} size */
  markStored(size) {
    const kept = this.#blocks.filter((block) => block.end > size);
    this.#usage.blockCount -= this.#blocks.length - kept.length;
    this.#blocks = kept;
    this.#storedSize = size;
  }

  /** Frees the output, and ignores later writes. */
  discard() {
    this.end({ failed: true });
    this.markStored(this.#size);
  }

  /** @param {Buffer} masked */
  #append(masked) {
    let rest = masked;
    while (rest.length) {
      const block = this.#blockWithRoom();
      const copied = rest.copy(block.bytes, block.end - block.start);
      block.end += copied;
      this.#size += copied;
      rest = rest.subarray(copied);
    }
  }

  #blockWithRoom() {
    const last = this.#blocks.at(-1);
    if (last && last.end - last.start < BLOCK_BYTES) return last;
    const countMax = this.#usage.blockCount < WORKER_BLOCKS_MAX ? LOG_BLOCKS_MAX : LOG_BLOCKS_MIN;
    if (this.#blocks.length < countMax) this.#usage.blockCount++;
    else this.#blocks.splice(Math.floor(this.#blocks.length / 2), 1);
    const block = { start: this.#size, end: this.#size, bytes: Buffer.alloc(BLOCK_BYTES) };
    this.#blocks.push(block);
    return block;
  }
}

exports.RunLog = RunLog;
