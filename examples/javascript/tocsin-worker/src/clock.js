// The clock of all deadlines, and protobuf durations. Times are in milliseconds.
'use strict';

const os = require('node:os');

/** Keeps counting while the machine is suspended, as a lease does. */
const now = () => os.uptime() * 1000;

/** @param {{ seconds: string, nanos: number } | null} duration */
const toMillis = (duration) => (duration ? Number(duration.seconds) * 1000 + duration.nanos / 1e6 : 0);

/** @param {number} millis */
const toDuration = (millis) => ({ seconds: Math.floor(millis / 1000), nanos: Math.floor(millis % 1000) * 1e6 });

module.exports = { now, toDuration, toMillis };
