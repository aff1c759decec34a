// Ends the subprocesses of a stopped attempt, so that its retry does not run beside them.
//
// A `signal` ends only the direct child. With `exec`, that is a shell, whose programs then lose their
// parent and can no longer be traced. So an attempt's descendants are listed before its signal is aborted.
'use strict';

const { execFileSync } = require('node:child_process');
const { readdirSync, readFileSync } = require('node:fs');
const { setTimeout: sleep } = require('node:timers/promises');
const { now } = require('./clock.js');

/** @import { ChildProcess } from 'node:child_process' */
/** @typedef {{ pid: number, parent: number, started: string }} Process */

const GRACE_MS = 500; // from SIGTERM to SIGKILL; the retry, or the worker's exit, is waiting
const POLL_MS = 20;

class Subprocesses {
  /** A handler that still runs may then have only a part of their work. */
  wereSignalled = false;
  /** @type {Set<ChildProcess>} */
  #children = new Set();
  /** @type {Map<number, string>} The start time of each traced process, as its ID can be used again. */
  #traced = new Map();
  /** @type {Promise<void> | null} */
  #ending = null;

  /** @param {ChildProcess} child It has not started yet. */
  add(child) {
    this.#children.add(child);
    child.once('close', () => this.#children.delete(child));
    child.once('spawn', () => {
      if (this.#ending) this.#ending = Promise.all([this.#ending, this.#signalAll()]).then(() => {});
    });
  }

  /** Finds the running children and their descendants, and returns their IDs, with parents first. */
  trace() {
    const running = [...this.#children].filter((each) => each.exitCode === null && each.signalCode === null);
    if (!running.length && !this.#traced.size) return [];
    const all = processes();
    const children = new Set(running.map((each) => each.pid));
    const byParent = Map.groupBy(all, (each) => each.parent);
    const known = all.filter((each) => children.has(each.pid) || this.#traced.get(each.pid) === each.started);
    const knownIds = new Set(known.map((each) => each.pid));
    const found = known.filter((each) => !knownIds.has(each.parent));
    for (const { pid } of found) found.push(...(byParent.get(pid) ?? []));
    this.#traced = new Map(found.map((each) => [each.pid, each.started]));
    return [...this.#traced.keys()];
  }

  /** Ends them, and any that the attempt starts later. Never rejects. */
  end() {
    this.#ending ??= this.#signalAll();
    return this.#ending;
  }

  async #signalAll() {
    for (const signal of ['SIGTERM', 'SIGKILL']) {
      // A shell goes first, or it could run its next command when a child dies.
      for (const pid of this.trace()) {
        this.wereSignalled = true;
        send(pid, signal);
      }
      const deadline = now() + GRACE_MS;
      while (this.trace().length && now() < deadline) await sleep(POLL_MS);
    }
  }
}

/** @type {(pid: number, signal: string) => void} */
function send(pid, signal) {
  try {
    process.kill(pid, signal);
  } catch {
    // It has ended, or belongs to another user.
  }
}

/**
 * All visible processes, except zombies. It is empty on a system that cannot list them.
 * @returns {Process[]}
 */
function processes() {
  try {
    return process.platform === 'linux' ? readdirSync('/proc').flatMap(fromProc) : fromPs();
  } catch {
    return [];
  }
}

/** @type {(name: string) => Process[]} */
function fromProc(name) {
  if (!/^\d+$/.test(name)) return [];
  try {
    const stat = readFileSync(`/proc/${name}/stat`, 'latin1');
    const fields = stat.slice(stat.lastIndexOf(')') + 2).split(' ');
    return fields[0] === 'Z' ? [] : [{ pid: Number(name), parent: Number(fields[1]), started: fields[19] }];
  } catch {
    return []; // It has just ended.
  }
}

function fromPs() {
  const listing = execFileSync('/bin/ps', ['-A', '-opid=', '-oppid=', '-ostat=', '-olstart='], { encoding: 'utf8' });
  const rows = listing.matchAll(/^ *(\d+) +(\d+) +[^Z ]\S* +(.+)$/gm);
  return [...rows].map(([, pid, parent, started]) => ({ pid: Number(pid), parent: Number(parent), started }));
}

exports.Subprocesses = Subprocesses;
