// The JavaScript side of scripted_workers.py. It runs a worker for each `start` line of its input,
// and prints what the handlers see.
'use strict';

const readline = require('node:readline');
const { startWorker } = require('../../client/javascript');

const workers = new Map();

function start(id, { endpoints, slots }) {
  const print = (event, value) => console.log(JSON.stringify({ id, event, value }));
  const finishers = new Map();

  const announced = (handler) => (input, context) => {
    const { lease, idempotency_key: key, signal } = context;
    const name = `${lease.run} ${lease.fencing_token}`;
    signal.addEventListener('abort', () => print('stopped', name));
    const finished = new Promise((resolve) => finishers.set(name, resolve));
    print('started', [name, lease.attempt, key]);
    return handler(input, finished, context);
  };
  const aborted = (signal) => new Promise((_, reject) => signal.addEventListener('abort', () => reject(signal.reason)));
  const handlers = {
    echo: announced((input, _, context) => {
      const times = { time: () => context.nominal_time, period: () => context.covers_to_time };
      for (const name of input.reads ?? []) times[name]();
      return input;
    }),
    async total(_, context) {
      const upstream = await context.upstream();
      const parts = await Array.fromAsync(upstream.parts());
      const sum = parts.reduce((before, [, part]) => before + part.result, 0);
      return [upstream.state, upstream.args, parts.map(([name]) => name), sum, (await upstream.part('a')).result];
    },
    fail: announced(() => Promise.reject(new Error('broken'))),
    obey: announced((_, finished, { signal }) => Promise.race([finished, aborted(signal)])),
    linger: announced((_, finished, context) => finished.finally(context.finished)),
  };

  const worker = startWorker({ handlers, endpoints, slots, onEvent() {} });
  worker.done.then(
    () => print('ended', ''),
    (error) => print('ended', error.message),
  );
  workers.set(id, { worker, finishers });
}

const commands = {
  start,
  finish: (id, name) => workers.get(id).finishers.get(name)('finished'),
  drain: (id) => workers.get(id).worker.stop(),
  close(id) {
    const { worker, finishers } = workers.get(id);
    for (const finish of finishers.values()) finish();
    worker.stop({ drainTimeoutMs: 0 });
  },
};

const input = readline.createInterface({ input: process.stdin });
input.on('line', (line) => {
  const { command, id, value } = JSON.parse(line);
  commands[command](id, value);
});
input.on('close', () => process.exit());
