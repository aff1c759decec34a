// What graphile-worker does in a comparison: migrate, take jobs in bulk, or work.
//
//     node graphile.mjs migrate CONNECTION
//     node graphile.mjs enqueue CONNECTION COUNT DUE_MS   prints the seconds that it took
//     node graphile.mjs work    CONNECTION NOTES          until SIGTERM; notes each start at its end
//
// A worker uses the fast preset, or the default batching if PEER_SLOTS is above 0.
// With PEER_FAST as well, it uses the fast preset on that many slots.
// A further argument names a folder with the mixed workload: jobs.json and tasks.json.
import { readFileSync, writeFileSync } from "node:fs";
import { makeWorkerUtils, run, runMigrations } from "graphile-worker";

const [what, connectionString, ...rest] = process.argv.slice(2);
const BATCH = 1000;
const read = (folder, name) => JSON.parse(readFileSync(`${folder}/${name}.json`));

async function enqueue(count, dueMs, folder) {
  const mixed = folder && read(folder, "jobs");
  const utils = await makeWorkerUtils({ connectionString });
  const began = process.hrtime.bigint();
  const runAt = new Date(dueMs);
  for (let from = 0; from < count; from += BATCH) {
    const jobs = Array.from({ length: Math.min(BATCH, count - from) }, (_, at) => ({
      ...(mixed ? mixed[from + at] : { identifier: "noop", payload: { number: from + at } }),
      runAt,
    }));
    await utils.addJobs(jobs);
  }
  console.log(Number(process.hrtime.bigint() - began) / 1e9);
  await utils.release();
}

async function work(notes, folder) {
  const starts = [];
  const { names, failsEvery } = folder ? read(folder, "tasks") : { names: ["noop"] };
  const task = ({ number }, { job }) => {
    if (failsEvery && job.attempts === 1 && number % failsEvery === 0) throw new Error("a planned failure");
    starts.push([number, job.run_at.getTime(), Date.now()]);
  };
  const slots = Number(process.env.PEER_SLOTS);
  const fast = {
    concurrentJobs: 24,
    maxPoolSize: 25,
    localQueue: { size: 500 },
    completeJobBatchDelay: 0,
    failJobBatchDelay: 0,
    ...(folder && { pollInterval: 100 }),
  };
  const few = { ...(process.env.PEER_FAST && fast), concurrentJobs: slots, pollInterval: 100 };
  const runner = await run({
    connectionString,
    noHandleSignals: true,
    preset: { worker: slots ? few : fast },
    taskList: Object.fromEntries(names.map((name) => [name, task])),
  });
  console.log("ready");
  process.on("SIGTERM", async () => {
    await runner.stop();
    writeFileSync(notes, JSON.stringify(starts));
    process.exit(0);
  });
}

if (what === "migrate") await runMigrations({ connectionString });
else if (what === "enqueue") await enqueue(Number(rest[0]), Number(rest[1]), rest[2]);
else if (what === "work") await work(rest[0], rest[1]);
else throw new Error(`no such thing to do: ${what}`);
