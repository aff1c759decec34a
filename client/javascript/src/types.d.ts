/**
 * Starts a worker in this process. It installs no signal handler, and never exits the process.
 *
 * @throws If an option or the credential file is invalid.
 */
export function startWorker(options: WorkerOptions): RunningWorker;

export interface WorkerOptions {
  /** The functions that jobs can name, 1 to 1,000. Values that are not functions are ignored. */
  // biome-ignore lint/suspicious/noExplicitAny: each handler declares its own input
  handlers: Record<string, Handler<any> | object | string | number | boolean | null | undefined>;
  /** API addresses as `host:port`. Default: `$TOCSIN_ENDPOINTS`, or those of the credential file. */
  endpoints?: string[];
  /** The path of a credential file, which may be replaced at any time. Default: `$TOCSIN_CREDENTIALS`. */
  credentials?: string;
  /** The queues to serve, 1 to 1,000. Default: `['default']`, or the only queue that the credential may serve. */
  queues?: string[];
  /** Attempts to run at once, 1 to 10,000. Default: 4. */
  slots?: number;
  /** The worker drains and fails when this many slots are stuck. Default: all. */
  maxStuck?: number | 'never';
  /** How long `stop` lets handlers run, up to 30 days. Default: `$TOCSIN_DRAIN_TIMEOUT`, or no limit. */
  drainTimeoutMs?: number;
  /** Wraps `process.stdout` and `process.stderr`, to copy what a handler prints to its run's log. Default: false. */
  captureOutput?: boolean;
  /** Gets the events that the command prints. Default: warnings and errors go to `process.emitWarning`. */
  onEvent?: (event: WorkerEvent) => void;
}

export interface RunningWorker {
  /** Resolves after a drain. Rejects if the cluster refuses the worker, or `maxStuck` slots are stuck. */
  readonly done: Promise<void>;
  /** Takes no more runs, and resolves when the worker has ended for any reason. */
  stop(options?: { drainTimeoutMs?: number }): Promise<void>;
}

/** Its first key is its kind, such as `leader`, `started`, `succeeded`, `failed`, `warning` or `error`. */
export type WorkerEvent = Record<string, string | number | null | undefined>;

/**
 * `input` holds the run's arguments and parameters. An integer that a `number` would change is a `bigint`.
 * The result is stored as JSON, and may contain a `bigint`.
 */
export type Handler<Input = Record<string, unknown>> = (input: Input, context: Context) => unknown;

/** The main fields of `Assignments.Item` in worker.proto, and the attempt's controls. 64-bit integers are strings. */
export interface Context {
  /**
   * Aborted by a cancellation, a timeout, a lost lease or a drain's deadline. A handler that sees
   * the abort fails even if it returns, unless it calls `finished`. It sees the abort by reading this
   * signal, by listening to it, or through a call that was given it.
   *
   * @example
   * for (const item of items) {
   *   signal.throwIfAborted();
   *   await send(item);
   * }
   */
  signal: AbortSignal;
  /** Says that all the work is done, so that a return succeeds even though the handler saw `signal` aborted. */
  finished: () => void;
  /** Adds a line to the run's log, formatted as by `console.log`. */
  log: (...values: unknown[]) => void;
  /** `attempt` counts from 1. A later attempt has a higher token; compare tokens with `BigInt`. */
  lease: { run: string; attempt: number; fencing_token: string };
  /** The same for all attempts of the run. */
  idempotency_key: string;
  handler: string;
  queue: string;
  max_attempts: number;
  /** The instant that the schedule names, or null for a triggered run. */
  nominal_time: Timestamp | null;
  due_time: Timestamp;
  /** The first and last nominal times that the run covers, or null for a triggered run. */
  covers_from_time: Timestamp | null;
  covers_to_time: Timestamp | null;
  /** The run that started this one through `after`, or empty. */
  upstream_run: string;
  /**
   * Reads that run. Whatever is missing, here or later, throws an error named `ResultUnavailable`.
   *
   * @example
   * let total = 0;
   * for await (const [, part] of (await upstream()).parts()) total += part.result;
   */
  upstream: () => Promise<Upstream>;
  /** W3C trace context of the run's trigger, or empty. */
  traceparent: string;
  tracestate: string;
}

/** How an upstream run, or one of its parts, ended. */
export interface UpstreamOutcome {
  readonly run: string;
  /** Such as `SUCCEEDED`, `FAILED` or `CANCELLED`. A part that is being repaired has not ended. */
  readonly state: string;
  /** Why it has not succeeded, or null. */
  readonly error: { kind: string; message: string } | null;
  /** What its handler returned. Reading it throws unless it has succeeded, and its result is stored. */
  // biome-ignore lint/suspicious/noExplicitAny: it is what JSON.parse returns
  readonly result: any;
}

export interface Upstream extends UpstreamOutcome {
  /** The arguments and parameters that its handler received. A command or HTTP job passes only its parameters. */
  readonly args: Record<string, unknown>;
  /** Reads one part or host, even if others are missing. */
  part(name: string | number): Promise<UpstreamOutcome>;
  /** Reads all parts in pages, in the order of their names as text. If one is missing, it throws instead of ending. */
  parts(): AsyncIterable<[name: string, part: UpstreamOutcome]>;
}

/** The time since the Unix epoch. */
export interface Timestamp {
  seconds: string;
  nanos: number;
}
