// The clock of all deadlines, and protobuf durations. Times are in milliseconds.
'use strict';

const os = require('node:os');

let uptimeAtStartMs = 0; // grows by the time for which the machine is suspended

/**
 * Keeps counting while the machine is suspended, as a lease does. Only the uptime does that on every
 * system, but on macOS it has whole seconds. So it only corrects the precise clock, and only forwards.
 */
function now() {
  const uptimeMs = os.uptime() * 1000;
  const elapsedMs = performance.now();
  uptimeAtStartMs = Math.max(uptimeAtStartMs, uptimeMs - elapsedMs);
  return uptimeAtStartMs + elapsedMs;
}

/** @param {{ seconds: string, nanos: number } | null} duration */
const toMillis = (duration) => (duration ? Number(duration.seconds) * 1000 + duration.nanos / 1e6 : 0);

/** @param {number} millis */
const toDuration = (millis) => ({ seconds: Math.floor(millis / 1000), nanos: Math.floor(millis % 1000) * 1e6 });

module.exports = { now, toDuration, toMillis };
