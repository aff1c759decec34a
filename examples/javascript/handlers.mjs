// Each exported function is a handler. It gets the run's arguments and parameters, and its assignment
// with a signal that is aborted when the attempt must stop.
import { setTimeout as sleep } from 'node:timers/promises';

export const greet = async ({ name, wait_ms: waitMs = 0 }, { signal }) => {
  if (!name) throw new TypeError('name is required');
  await sleep(waitMs, null, { signal });
  return { greeting: `Hello, ${name}` };
};

// A return is a success, so a loop must throw to stop early.
export const greetAll = async ({ names, wait_ms: waitMs = 0 }, { signal, log }) => {
  for (const name of names) {
    signal.throwIfAborted();
    log(`Hello, ${name}`);
    await sleep(waitMs);
  }
};
